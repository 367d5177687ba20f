//! Runs a gateway or an agent as a process, with its configuration, logging, metrics, ready file
//! and signal handling.

use std::path::Path;

use warren_terminal::ready_file;

mod agent;
mod data_dir_lock;
mod flags;
mod gateway;
#[cfg_attr(not(unix), path = "serve/no_hot_restart.rs")]
pub mod hot_restart;
pub mod metrics_server;
mod process_limits;
pub(crate) mod status_page;
#[cfg(target_os = "linux")]
mod systemd_status;

pub use agent::{overrides_from_site_and_env, run as agent};
pub use flags::{AgentArgs, GatewayArgs, GatewaySettings, SiteArgs};
pub use gateway::run as gateway;

pub use gateway::overrides as gateway_overrides;

/// Where packages install the binary, and where the packaged unit expects it.
pub const PACKAGED_BINARY_PATH: &str = "/usr/bin/warren";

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
