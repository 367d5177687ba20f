//! Keeps the config that a member serves from in a file of its own, with the keys that verify it.
//!
//! The Raft log is disposable, and may be replaced by one with an older config. This copy may then
//! be the last one of a change, so it stays until the log has a config that includes it. A member
//! that has lost its log needs the keys to accept a config from its peers.

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::spawn_blocking, time::sleep};
use tokio_util::sync::CancellationToken;
use warren_core::{group::signed_config::SignedConfig, id::AgentId};
use warren_identity::owner_only_file::write_private;

use crate::{
    metrics::count_repair,
    trust::{peer_trust::PeerTrust, persisted_gateway_trust::GatewayPublicKey},
};

/// The file holds the agent's ID, a newline, and a [`SavedConfig`] as JSON.
pub(crate) const CONFIG_FILE: &str = "group.config";
/// Minimum time between two writes. A change is in the Raft log before it is written here.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedConfig {
    pub(crate) gateway_keys: Vec<GatewayPublicKey>,
    pub(crate) config: Arc<SignedConfig>,
}

/// Returns the saved config, or the empty one if there is none, it is unreadable, or another agent
/// saved it.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub(crate) fn read(dir: &Path, me: AgentId) -> SavedConfig {
    let read = fs::read_to_string(dir.join(CONFIG_FILE)).and_then(|text| {
        let json = text
            .strip_prefix(&format!("{me}\n"))
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(serde_json::from_str(json)?)
    });
    read.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            count_repair("unreadable_config");
            tracing::warn!(error = &error as &dyn Error, "ignoring the saved config");
        }
        SavedConfig::default()
    })
}

/// Writes the file after each change of `configs`, until `stop` is canceled.
#[allow(clippy::disallowed_methods, reason = "runs off the runtime")]
pub(crate) async fn write_on_change(
    dir: PathBuf,
    me: AgentId,
    mut configs: watch::Receiver<Arc<SignedConfig>>,
    trust: Arc<PeerTrust>,
    stop: CancellationToken,
) {
    while let Some(Ok(())) = stop.run_until_cancelled(configs.changed()).await {
        let config = configs.borrow_and_update().clone();
        let saved = SavedConfig {
            gateway_keys: trust.signers(),
            config,
        };
        let path = dir.join(CONFIG_FILE);
        let write = move || {
            let mut bytes = format!("{me}\n").into_bytes();
            serde_json::to_writer(&mut bytes, &saved)?;
            write_private(&path, &bytes).map_err(io::Error::other)
        };

        // A hung disk must not hold up a shutdown.
        let pause = match stop.run_until_cancelled(spawn_blocking(write)).await {
            Some(Ok(Err(error))) => {
                count_repair("unsaved_config");
                tracing::warn!(
                    error = &error as &dyn Error,
                    "failed to save the config, retrying"
                );
                configs.mark_changed();
                RETRY_INTERVAL
            }
            _ => WRITE_INTERVAL,
        };
        stop.run_until_cancelled(sleep(pause)).await;
    }
}
