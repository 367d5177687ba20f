//! Runs a gateway or an agent as a process, with its configuration, logging, metrics, ready file and signal
//! handling.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    exit::Failure,
    observe::{Observer, Readiness, Serving},
    ready,
    status_page::Site,
    telemetry::Telemetry,
};

mod agent;
mod flags;
mod gateway;

pub(crate) use agent::{overrides_beside, run as agent};
pub(crate) use flags::{AgentArgs, GatewayArgs, GatewaySettings, SiteArgs};
#[cfg(unix)]
pub(crate) use gateway::overrides as gateway_overrides;
pub(crate) use gateway::run as gateway;

fn clear_ready(path: Option<&Path>) -> anyhow::Result<()> {
    path.map_or(Ok(()), ready::clear)
}

fn not_ready_yet(why: &str) -> Readiness {
    Readiness { against: vec![why.to_owned()] }
}

/// Makes a path absolute, for readers with a different working directory.
fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// Starts the metrics server if `address` is set. Returns the bound address and a guard that stops the
/// server.
async fn observer(
    address: Option<SocketAddr>,
    telemetry: &Telemetry,
    readiness: watch::Receiver<Readiness>,
    site: Option<Site>,
) -> Result<(Option<SocketAddr>, Option<Serving>), Failure> {
    let Some(address) = address else { return Ok((None, None)) };
    let observer = Observer::bind(address).await?;
    Ok((Some(observer.address), Some(observer.serve(telemetry.clone(), readiness, site))))
}

/// Spawns a task that converts each value of `from` into a report for `/readyz`.
fn follow<T: Clone + Send + Sync + 'static>(
    mut from: watch::Receiver<T>,
    to: watch::Sender<Readiness>,
    read: impl Fn(&T) -> Readiness + Send + 'static,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            let readiness = read(&from.borrow_and_update());
            to.send_replace(readiness);
            if from.changed().await.is_err() {
                break;
            }
        }
    }))
}

/// Reads an environment variable, treating an empty value as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}
