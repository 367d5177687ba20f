//! Runs a gateway or an agent as a process, with its configuration, logging, metrics, ready file
//! and signal handling.

use std::path::Path;

use crate::ready_file;

mod agent;
mod data_dir_lock;
mod flags;
mod gateway;
#[cfg_attr(not(unix), path = "serve/no_hot_restart.rs")]
pub(crate) mod hot_restart;
mod process_limits;

pub(crate) use agent::{overrides_from_site_and_env, run as agent};
pub(crate) use flags::{AgentArgs, GatewayArgs, GatewaySettings, SiteArgs};
#[cfg(unix)]
pub(crate) use gateway::overrides as gateway_overrides;
pub(crate) use gateway::run as gateway;

#[allow(clippy::disallowed_methods, reason = "runs before serving")]
fn remove_ready_file(path: Option<&Path>) -> anyhow::Result<()> {
    match path.map_or(Ok(()), ready_file::remove) {
        Err(error) if ready_file::is_unwritable(&error) => {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to update the ready file"
            );
            Ok(())
        }
        result => result,
    }
}

/// Reads an environment variable, treating an empty value as unset.
pub(crate) fn nonempty_env_var(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}
