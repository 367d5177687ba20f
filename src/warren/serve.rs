//! Runs a gateway or an agent as a process, with its configuration, logging, metrics, ready file
//! and signal handling.

use std::{net::SocketAddr, path::Path};

use tokio::sync::watch;
use warren_core::{net::trusted_proxies::TrustedProxies, status::ConditionSet};

use crate::{
    exit::CliError,
    ready_file,
    telemetry::{
        Telemetry,
        metrics_server::{MetricsServer, MetricsServerGuard},
        status_page::StatusSource,
    },
};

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
use hot_restart::RestartStatus;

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

/// Starts the metrics server if `address` is set. Returns the bound address and a guard that stops
/// the server.
fn start_metrics_server(
    address: Option<SocketAddr>,
    telemetry: &Telemetry,
    conditions: watch::Receiver<ConditionSet>,
    site: Option<StatusSource>,
    trusted_proxies: Option<TrustedProxies>,
    restart: RestartStatus,
) -> Result<(Option<SocketAddr>, Option<MetricsServerGuard>), CliError> {
    let Some(address) = address else {
        return Ok((None, None));
    };
    let mut server = MetricsServer::bind(address)?;
    server.trusted_proxies = trusted_proxies;
    server.restart = restart;
    Ok((
        Some(server.address),
        Some(server.serve(telemetry.clone(), conditions, site)),
    ))
}

/// Reads an environment variable, treating an empty value as unset.
pub(crate) fn nonempty_env_var(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}
