//! Sends each new config checkpoint to a member, which saves it outside its Raft log.

use std::{error::Error, time::Duration};

use thiserror::Error;
use tokio::time::{Instant, error::Elapsed, sleep, timeout};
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

/// Minimum time between two checkpoints for one agent, which syncs each to disk.
const SEND_INTERVAL: Duration = Duration::from_millis(200);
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
        if let Some((checkpoint, needs_config)) = registry.checkpoint_to_send(tunnel.group, tunnel.agent) {
            let issued_at_ms = checkpoint.checkpoint.issued_at_ms;
            let is_repeat = last_sent.is_some_and(|((sent_ms, had_config), at)| {
                sent_ms == issued_at_ms && (had_config || !needs_config) && at.elapsed() < RETRY_INTERVAL
            });
            if !is_repeat {
                last_sent = Some(((issued_at_ms, needs_config), Instant::now()));
                if let Err(error) = send(store, &mut client, &checkpoint, needs_config).await {
                    count_checkpoint_failure("send");
                    warn!(agent = %tunnel.agent, error = &error as &dyn Error, "failed to send config checkpoint to agent, retrying");
                    sleep(RETRY_INTERVAL).await;
                }
            }
            sleep(SEND_INTERVAL).await;
        } else {
            // The sender lives as long as `group`.
            let _ = changes.changed().await;
        }
    }
}

async fn send(
    store: &Store,
    client: &mut ControlClient<Channel>,
    stored: &DecodedCheckpoint,
    needs_config: bool,
) -> Result<(), SendError> {
    let checkpoint = &stored.checkpoint;
    let listeners = encode_listeners(&store.listeners().list_in_group(checkpoint.group).await?);
    let record = if needs_config { store.checkpoints().get(checkpoint.group).await? } else { None };
    let is_replaced = record.as_ref().is_some_and(|record| record.issued_at_ms != checkpoint.issued_at_ms);
    if is_replaced || content_digest(&listeners) != checkpoint.listeners_digest {
        // A newer checkpoint is on its way.
        return Ok(());
    }
    let request = SaveCheckpointRequest {
        checkpoint: Some(stored.signed.clone()),
        listeners: listeners.into(),
        config: record.map(|record| record.config).unwrap_or_default().into(),
    };
    let response = timeout(SEND_TIMEOUT, client.save_checkpoint(request)).await?;
    response.map(drop).map_err(|status| SendError::Rejected(Box::new(status)))
}
