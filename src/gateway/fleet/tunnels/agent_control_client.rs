//! The gateway's client for an agent's control service: gRPC over a session in the agent's tunnel.
//!
//! One tunnel per agent carries the control session, and another takes over if it fails. The agent
//! streams snapshots of its group to the registry, and the group's controller uses the same channel
//! to install configs. The gateway sends back trust updates, so that members can reject revoked
//! agents on their own.

use std::{error::Error, io, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};
use tracing::debug;
use warren_api::{
    convert::ConvertError,
    v1::{self, control_client::ControlClient},
};
use warren_core::{
    condition::ConditionKind, id::AgentId, limits::quota::QuotaExceeded,
    message_formatting::truncate,
};
use warren_store::{AgentRecord, Store, clock::now_s};
use warren_tunnel::{OpenError, OpenRequest, SessionStream};

use crate::{
    metrics::{count_exceeded_quota, count_rejected_request},
    registry::{AgentTunnel, ConditionSubject, GroupEntry, Registry},
};

mod busy_target_sender;
mod member_trust_update;
mod revocation_proofs;
mod snapshot_reader;
mod snapshot_stream;

use snapshot_reader::SnapshotReader;

/// An error can quote what the agent has sent.
const MAX_DETAIL_BYTES: usize = 200;
/// Maximum size of a response from an agent, in bytes, unless the request raises it.
const MAX_RESPONSE_BYTES: usize = 512 << 10;
/// Maximum size of a snapshot, a config or a log from an agent, in bytes.
pub const MAX_AGENT_MESSAGE_BYTES: usize = 16 << 20;

#[derive(Debug, Error)]
enum ControlError {
    #[error("failed to open control session")]
    Open(#[from] OpenError),
    #[error("gRPC handshake failed on control session")]
    Connect(#[from] tonic::transport::Error),
    #[error("no response from the agent within {}s", .0.as_secs())]
    Timeout(Duration),
    #[error("failed to read from the control session")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Snapshot(#[from] ConvertError),
    #[error("{}", .0.message())]
    Decode(Box<tonic::Status>),
    #[error(transparent)]
    Quota(#[from] QuotaExceeded),
    #[error("the agent sent a snapshot that belongs to another agent ({0})")]
    WrongAgent(AgentId),
}

/// Runs the agent's control session on `tunnel`, and restarts it when it ends. Waits while another
/// of the agent's tunnels carries the control session. The caller drops this future when the tunnel
/// closes.
pub(crate) async fn run_control_sessions(
    registry: Registry,
    store: Store,
    tunnel: Arc<AgentTunnel>,
) {
    let group = registry.get_or_create_group(tunnel.group);
    loop {
        let Some(control_lock) = group.control_session_lock(tunnel.agent) else {
            return;
        };
        // The semaphore is never closed.
        let Ok(_permit) = control_lock.acquire().await else {
            return;
        };

        let result = watch_group(&registry, &store, &tunnel).await;
        group.clear_control_client(&tunnel);

        match result {
            Ok(()) => debug!(agent = %tunnel.agent, "control session closed"),
            Err(
                error @ (ControlError::Snapshot(_)
                | ControlError::Decode(_)
                | ControlError::Quota(_)),
            ) => {
                report_rejected_snapshot(&registry, &tunnel, &error);
            }
            Err(error) => {
                debug!(agent = %tunnel.agent, error = &error as &dyn Error, "control session failed")
            }
        }

        sleep(registry.control_timeouts().retry_interval).await;
    }
}

/// Counts and logs a snapshot that was invalid or over a quota, and raises the agent's condition.
fn report_rejected_snapshot(registry: &Registry, tunnel: &AgentTunnel, error: &ControlError) {
    match error {
        ControlError::Quota(exceeded) => count_exceeded_quota(exceeded.quota),
        _ => count_rejected_request("invalid_snapshot"),
    }

    let detail = truncate(&error.to_string(), MAX_DETAIL_BYTES).into_owned();
    warren_net::sampled!(warn, agent = %tunnel.agent, error = detail, "rejected an agent's snapshot of the group's state");

    let subject = ConditionSubject::Agent(tunnel.agent);
    registry.health().set_condition(
        tunnel.group,
        &subject,
        ConditionKind::ReportRejected,
        Some(&detail),
    );
}

async fn watch_group(
    registry: &Registry,
    store: &Store,
    tunnel: &AgentTunnel,
) -> Result<(), ControlError> {
    let session = tunnel.handle.open(OpenRequest::control()).await?;
    let meter = session.meter();
    let channel = connect(session).await?;

    let start = async {
        let mut reader = SnapshotReader::start(channel.clone(), registry, tunnel.group).await?;
        Ok::<_, ControlError>(reader.read_latest().await?.map(|first| (first, reader)))
    };
    let stall_timeout = registry.control_timeouts().first_snapshot;
    let started = tunnel
        .handle
        .run_until_stalled(stall_timeout, || meter.received(), start)
        .await
        .ok_or(ControlError::Timeout(stall_timeout))??;
    let Some((first, reader)) = started else {
        return Ok(());
    };

    let client = ControlClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let group = registry.get_or_create_group(tunnel.group);
    group.set_control_client(tunnel, client.clone());

    let (details_tx, details_rx) = watch::channel(None);
    tokio::select! {
        result = snapshot_stream::apply_snapshots(registry, tunnel, first, reader, details_tx) => result,
        // Ends only after `apply_snapshots`, which holds the sender.
        () = snapshot_stream::persist_agent_details(store, &group, tunnel, details_rx) => Ok(()),
        () = busy_target_sender::send_busy_targets(registry, store, tunnel, client.clone()) => Ok(()),
        () = send_trust_updates(registry, store, tunnel, client) => Ok(()),
    }
}

/// Sends a trust update to the agent, and another after each change. Never returns.
async fn send_trust_updates(
    registry: &Registry,
    store: &Store,
    tunnel: &AgentTunnel,
    client: ControlClient<Channel>,
) {
    let group = registry.get_or_create_group(tunnel.group);
    let mut changes = group.watch();
    let mut sender = TrustSender {
        registry,
        store,
        tunnel,
        client,
        revocations_read: None,
        revoked: Vec::new(),
        proofs: Vec::new(),
        last_sent: None,
    };

    loop {
        changes.mark_unchanged();

        let is_current = sender.refresh_revocations(&group).await;
        let (update, recheck_after) =
            current_trust_update(registry, &group, tunnel, &sender.revoked, &sender.proofs);
        let is_sent = sender.send_if_changed(update).await;

        let delay = if is_current && is_sent {
            recheck_after
        } else {
            Some(registry.control_timeouts().trust_retry_interval)
        };
        match delay {
            Some(delay) => _ = timeout(delay, changes.changed()).await,
            None => _ = changes.changed().await,
        }
    }
}

/// What [`send_trust_updates`] remembers between updates.
struct TrustSender<'a> {
    registry: &'a Registry,
    store: &'a Store,
    tunnel: &'a AgentTunnel,
    client: ControlClient<Channel>,
    /// The group's revocation count when `revoked` was read.
    revocations_read: Option<u64>,
    revoked: Vec<AgentRecord>,
    proofs: Vec<Bytes>,
    /// The update that the agent is known to have.
    last_sent: Option<v1::UpdateTrustRequest>,
}

impl TrustSender<'_> {
    /// Reads the revoked agents again if there are new ones. Returns `false` if that fails.
    async fn refresh_revocations(&mut self, group: &GroupEntry) -> bool {
        let revocations = group.revocation_count();
        if self.revocations_read == Some(revocations) {
            return true;
        }

        match self.store.read_agents_of(self.tunnel.group).await {
            Ok(agents) => {
                self.revocations_read = Some(revocations);
                self.revoked = agents;
                self.revoked.retain(AgentRecord::is_revoked);
                self.proofs = revocation_proofs::sign(self.registry, &self.revoked, &self.proofs);
                true
            }
            Err(error) => {
                log_update_failure_and_wait(self.registry, self.tunnel, &error).await;
                false
            }
        }
    }

    /// Sends `update` unless the agent has it. Returns `false` if that fails.
    async fn send_if_changed(&mut self, update: v1::UpdateTrustRequest) -> bool {
        if self
            .last_sent
            .as_ref()
            .is_some_and(|last| is_same_update(last, &update))
        {
            return true;
        }

        // A failed update may have been applied all the same.
        self.last_sent = None;

        let limit = self.registry.control_timeouts().trust_update;
        let sent = timeout(limit, self.client.update_trust(update.clone())).await;
        match sent {
            Ok(Ok(response)) => {
                self.last_sent = Some(update);
                let returned = response.into_inner().revocation_proofs;
                revocation_proofs::relearn(self.registry, self.store, self.tunnel.group, &returned)
                    .await;
                return true;
            }
            Ok(Err(status)) => {
                log_update_failure_and_wait(self.registry, self.tunnel, &status).await
            }
            Err(elapsed) => log_update_failure_and_wait(self.registry, self.tunnel, &elapsed).await,
        }
        false
    }
}

/// Builds the trust update for the agent of `tunnel`. Also returns the time until a delayed
/// revocation must be announced.
fn current_trust_update(
    registry: &Registry,
    group: &GroupEntry,
    tunnel: &AgentTunnel,
    revoked: &[AgentRecord],
    proofs: &[Bytes],
) -> (v1::UpdateTrustRequest, Option<Duration>) {
    let view = group.view();
    let inputs = group.routing_inputs();
    let (mut update, recheck_after) = member_trust_update::build_trust_update(
        revoked,
        view.as_deref(),
        &inputs.voters,
        registry.signer_public_keys(),
        now_s(),
    );
    update.revocation_proofs = proofs.to_vec();
    update.expected_agents = registry.health().expected_agents(tunnel.group);
    update.gateway_urls = registry.advertised_urls();

    let policy = group.policy();
    update.group_locked = policy
        .locks
        .covering(tunnel.group, policy.customer)
        .is_some();
    update.locked_resources = policy
        .locks
        .resources_of(tunnel.group)
        .map(ToString::to_string)
        .collect();

    if let Some(voters) = &inputs.signed_voters {
        update.signed_voters = voters.to_string();
    }
    if let Some(grant) = &inputs.grant
        && grant.seed == tunnel.agent
    {
        update.grant = grant.to_string();
    }
    (update, recheck_after)
}

/// Compares two updates without their log index, which changes with every entry. An agent needs it
/// only to check its log when it connects.
fn is_same_update(last: &v1::UpdateTrustRequest, next: &v1::UpdateTrustRequest) -> bool {
    let next = v1::UpdateTrustRequest {
        committed_index: last.committed_index,
        ..next.clone()
    };
    *last == next
}

async fn log_update_failure_and_wait(
    registry: &Registry,
    tunnel: &AgentTunnel,
    error: &(dyn Error + Send + Sync + 'static),
) {
    // An agent with an unwritable disk applies each update, but rejects it until it can be saved.
    warren_net::sampled!(warn, agent = %tunnel.agent, error = error as &dyn Error, "failed to send trust update to agent, retrying");
    sleep(registry.control_timeouts().retry_interval).await;
}

async fn connect(session: SessionStream) -> Result<Channel, ControlError> {
    // The channel uses only this session, and cannot reconnect.
    let session = Mutex::new(Some(session));
    let connector = tower::service_fn(move |_| {
        std::future::ready(match session.lock().take() {
            Some(session) => Ok(TokioIo::new(session)),
            None => Err(io::Error::new(
                io::ErrorKind::NotConnected,
                "the control session is closed",
            )),
        })
    });

    let endpoint = Endpoint::from_static("http://control.warren.internal");
    Ok(endpoint.connect_with_connector(connector).await?)
}
