//! The gateway's client for an agent's control service: gRPC over a session in the agent's tunnel.
//!
//! One tunnel per agent carries the control session, and another takes over if it fails. The agent streams
//! snapshots of its group to the registry, and the registry uses the same channel to propose changes. The
//! gateway sends back trust updates, so that members can reject revoked agents on their own.

use std::{error::Error, io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};
use tracing::{debug, warn};
use warren_api::{
    convert::ConvertError,
    v1::{self, control_client::ControlClient},
};
use warren_core::id::AgentId;
use warren_store::{Store, clock::now_s};
use warren_tunnel::{OpenError, OpenRequest};

use crate::registry::{Registry, Tunnel};

mod listen;
mod notice;

use listen::{Facts, Words};

/// Timeout for starting the watch and receiving the first snapshot.
const FIRST_WORD_WITHIN: Duration = Duration::from_secs(10);
/// Delay before a failed control session or request is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Timeout for a trust update, which the agent writes to disk.
const INFORM_WITHIN: Duration = Duration::from_secs(10);
/// Maximum size of a snapshot message, in bytes. Enough for a thousand resources and their health on many
/// members.
const SNAPSHOT_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Error)]
enum ControlError {
    #[error("failed to open control session")]
    Open(#[from] OpenError),
    #[error("gRPC handshake failed on control session")]
    Connect(#[from] tonic::transport::Error),
    #[error("control request to the agent failed")]
    Call(#[source] Box<tonic::Status>),
    #[error("no response from the agent within {}s", FIRST_WORD_WITHIN.as_secs())]
    Silent,
    #[error("invalid group snapshot")]
    Snapshot(#[from] ConvertError),
    #[error("the agent sent a snapshot that belongs to another agent ({0})")]
    Impostor(AgentId),
}

impl From<tonic::Status> for ControlError {
    fn from(status: tonic::Status) -> Self {
        Self::Call(Box::new(status))
    }
}

/// Runs the agent's control session on `tunnel` whenever no other tunnel of the agent does. The caller drops
/// this future when the tunnel closes.
pub(crate) async fn keep(registry: Registry, store: Store, tunnel: Arc<Tunnel>) {
    let group = registry.entry(tunnel.group);
    loop {
        let Some(turn) = group.control_turn(tunnel.agent) else { return };
        // The semaphore is never closed.
        let Ok(_turn) = turn.acquire().await else { return };
        let ended = watch(&registry, &store, &tunnel).await;
        group.clear_control(&tunnel);
        match ended {
            Ok(()) => debug!(agent = %tunnel.agent, "control session closed"),
            Err(ControlError::Snapshot(error)) => {
                warn!(agent = %tunnel.agent, error = %error, "agent sent an invalid snapshot of the group's state");
            }
            Err(error) => {
                debug!(agent = %tunnel.agent, error = &error as &dyn Error, "control session failed")
            }
        }
        sleep(RETRY_AFTER).await;
    }
}

async fn watch(registry: &Registry, store: &Store, tunnel: &Tunnel) -> Result<(), ControlError> {
    let mut client = connect(tunnel).await?;
    let first = async {
        Words::begin(client.watch(v1::WatchRequest { accept_deltas: true }).await?.into_inner()).await
    };
    let words = timeout(FIRST_WORD_WITHIN, first).await.map_err(|_| ControlError::Silent)??;
    let group = registry.entry(tunnel.group);
    group.set_control(tunnel, client.clone());
    let (tell, told) = watch::channel(Facts::default());
    tokio::select! {
        ended = listen::listen(registry, tunnel, words, tell) => ended,
        // Ends after `listen`.
        () = listen::keep_facts(store, &group, tunnel, told) => Ok(()),
        () = inform(registry, store, tunnel, client) => Ok(()),
    }
}

/// Sends a trust update to the agent, and another after each change. Never returns.
async fn inform(registry: &Registry, store: &Store, tunnel: &Tunnel, mut client: ControlClient<Channel>) {
    let group = registry.entry(tunnel.group);
    let mut changes = group.changes();
    let (mut read, mut agents, mut told) = (None, Vec::new(), None);
    loop {
        changes.mark_unchanged();
        let revocations = group.revocations();
        if read != Some(revocations) {
            match store.agents().list_in_group(tunnel.group).await {
                Ok(found) => {
                    (read, agents) = (Some(revocations), found);
                    agents.retain(|agent| agent.revoked_s.is_some());
                }
                Err(error) => not_informed(tunnel, &error).await,
            }
        }
        let (notice, again) =
            notice::notice(&agents, group.view().as_deref(), &group.electorate(), registry.signer(), now_s());
        if told.as_ref() != Some(&notice) {
            match timeout(INFORM_WITHIN, client.update_trust(notice.clone())).await {
                Ok(Ok(_)) => told = Some(notice),
                Ok(Err(status)) => not_informed(tunnel, &status).await,
                Err(late) => not_informed(tunnel, &late).await,
            }
        }
        let due = async {
            match again {
                Some(again) => sleep(again).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // Agents report every few seconds, so a failed update is retried soon.
            _ = changes.changed() => {}
            () = due => {}
        }
    }
}

async fn not_informed(tunnel: &Tunnel, error: &(dyn Error + Send + Sync + 'static)) {
    warn!(agent = %tunnel.agent, error = error as &dyn Error, "failed to send revocation list to agent, retrying");
    sleep(RETRY_AFTER).await;
}

async fn connect(tunnel: &Tunnel) -> Result<ControlClient<Channel>, ControlError> {
    let session = tunnel.handle.open(OpenRequest::control()).await?;
    // The channel uses only this session, and cannot reconnect.
    let session = Mutex::new(Some(session));
    let connector = tower::service_fn(move |_| {
        let session = session.lock().take();
        std::future::ready(session.map(TokioIo::new).ok_or_else(gone))
    });
    let endpoint = Endpoint::from_static("http://control.warren.internal");
    let channel = endpoint.connect_with_connector(connector).await?;
    Ok(ControlClient::new(channel).max_decoding_message_size(SNAPSHOT_BYTES_MAX))
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the control session is closed")
}
