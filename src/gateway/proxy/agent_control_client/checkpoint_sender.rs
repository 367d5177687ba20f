//! Sends each new config checkpoint to a member, which saves it outside its Raft log.

use std::{error::Error, time::Duration};

use thiserror::Error;
use tokio::time::{Instant, error::Elapsed, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tracing::warn;
use warren_api::{
    convert::DecodedCheckpoint,
    v1::{SaveCheckpointRequest, control_client::ControlClient},
};
use warren_identity::checkpoint_signing::content_digest;
use warren_store::{Store, StoreError};

use crate::{
    metrics::count_checkpoint_failure,
    registry::{AgentTunnel, Registry, encode_listeners},
};

const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time before the same checkpoint is sent again. An agent that keeps reporting that it lacks the
/// checkpoint must not cause a stream of store reads.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Error)]
enum SendError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{}", .0.message())]
    Rejected(Box<tonic::Status>),
    #[error("the agent did not respond")]
    Timeout(#[from] Elapsed),
}

/// Sends the group's checkpoint whenever the agent lacks it. Never returns.
pub(super) async fn send_checkpoints(
    registry: &Registry,
    store: &Store,
    tunnel: &AgentTunnel,
    mut client: ControlClient<Channel>,
) {
    let group = registry.get_or_create_group(tunnel.group);
    let mut changes = group.watch();
    let mut last_sent: Option<((u64, bool), Instant)> = None;
    loop {
        changes.mark_unchanged();
        let Some((checkpoint, needs_config)) = registry.checkpoint_to_send(tunnel.group, tunnel.agent) else {
            // The sender lives as long as `group`.
            let _ = changes.changed().await;
            continue;
        };
        let issued_at_ms = checkpoint.checkpoint.issued_at_ms;
        let repeat = last_sent.filter(|((sent_ms, had_config), at)| {
            *sent_ms == issued_at_ms && (*had_config || !needs_config) && at.elapsed() < RETRY_INTERVAL
        });
        if let Some((_, sent_at)) = repeat {
            let _ = timeout_at(sent_at + RETRY_INTERVAL, changes.changed()).await;
            continue;
        }
        last_sent = Some(((issued_at_ms, needs_config), Instant::now()));
        match send(store, &mut client, &checkpoint, needs_config).await {
            Ok(true) => registry.record_checkpoint_saved(tunnel.group, tunnel.agent, issued_at_ms),
            Ok(false) => {}
            Err(error) => {
                registry.record_checkpoint_missed(tunnel.group, tunnel.agent, issued_at_ms);
                count_checkpoint_failure("send");
                warn!(agent = %tunnel.agent, error = &error as &dyn Error, "failed to send config checkpoint to agent, retrying");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns `false` without sending anything if a newer checkpoint is on its way.
async fn send(
    store: &Store,
    client: &mut ControlClient<Channel>,
    stored: &DecodedCheckpoint,
    needs_config: bool,
) -> Result<bool, SendError> {
    let checkpoint = &stored.checkpoint;
    let mut listeners = encode_listeners(&store.listeners().list_in_group(checkpoint.group).await?);
    let mut config = Vec::new();
    // The record is read only if necessary, because it has the whole config.
    if needs_config || content_digest(&listeners) != checkpoint.listeners_digest {
        let record = store.checkpoints().get(checkpoint.group).await?;
        let Some(record) = record.filter(|record| record.issued_at_ms == checkpoint.issued_at_ms) else {
            return Ok(false);
        };
        listeners = record.listeners;
        if needs_config {
            config = record.config;
        }
    }
    let request = SaveCheckpointRequest {
        checkpoint: Some(stored.signed.clone()),
        listeners: listeners.into(),
        config: config.into(),
    };
    let response = timeout(SEND_TIMEOUT, client.save_checkpoint(request)).await?;
    response.map(|_| true).map_err(|status| SendError::Rejected(Box::new(status)))
}
