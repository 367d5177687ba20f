//! The registry's record of one agent tunnel.

use std::{
    net::IpAddr,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Instant,
};

use thiserror::Error;
use tokio::sync::watch;
use warren_core::id::{AgentId, GroupId};
use warren_identity::PeerIdentity;
use warren_net::handover::MAX_PREDECESSORS;
use warren_tunnel::{CloseReason, Hello, Liveness, TunnelHandle, TunnelStatus};

use super::TunnelObservation;

/// Maximum number of tunnels from one agent to one gateway. An agent has up to 8, and one more
/// while it replaces one.
pub(crate) const MAX_TUNNELS_PER_AGENT: usize = 9;
/// Maximum number of those tunnels that are lingering.
pub(super) const MAX_LINGERING_TUNNELS_PER_AGENT: usize =
    MAX_TUNNELS_PER_AGENT * (MAX_PREDECESSORS + 1);

/// An agent's tunnel that has passed the echo check.
#[derive(Debug)]
pub struct AgentTunnel {
    /// Unique within this process.
    pub id: u64,
    pub group: GroupId,
    pub agent: AgentId,
    pub hello: Hello,
    pub handle: TunnelHandle,
    /// The address that the agent connects from. Unset for a tunnel that has no socket.
    pub(crate) remote_ip: OnceLock<IpAddr>,
    since: Instant,
    status: watch::Receiver<TunnelStatus>,
    /// Number of sessions on the tunnel, including those being opened.
    pub(super) sessions: AtomicU32,
}

/// Why the registry rejected a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TunnelAdmissionError {
    #[error("the agent has been revoked")]
    Revoked,
    #[error("the agent already has a newer connection to this gateway")]
    #[strum(serialize = "fenced")]
    Stale,
    #[error("the agent already has the maximum of {MAX_TUNNELS_PER_AGENT} tunnels to this gateway")]
    #[strum(serialize = "too_many_tunnels")]
    TooMany,
}

impl TunnelAdmissionError {
    pub(crate) const fn close_reason(self) -> CloseReason {
        match self {
            Self::Revoked => CloseReason::Revoked,
            Self::Stale => CloseReason::Fenced,
            Self::TooMany => CloseReason::Duplicate,
        }
    }
}

impl AgentTunnel {
    pub(super) fn new(
        id: u64,
        identity: &PeerIdentity,
        hello: Hello,
        handle: TunnelHandle,
    ) -> Self {
        let status = handle.status();
        Self {
            id,
            group: identity.group,
            agent: identity.agent,
            hello,
            handle,
            remote_ip: OnceLock::new(),
            since: Instant::now(),
            status,
            sessions: AtomicU32::new(0),
        }
    }

    pub fn observe(&self) -> TunnelObservation {
        let (liveness, draining) = self.liveness_and_draining();
        let rtt = self.handle.stats().rtt;
        TunnelObservation {
            since: self.since,
            liveness,
            rtt,
            draining,
        }
    }

    /// Returns the tunnel's liveness, and whether the agent is draining it.
    pub(super) fn liveness_and_draining(&self) -> (Liveness, bool) {
        let status = self.status.borrow();
        let liveness = if status.closed.is_some() {
            Liveness::Dead
        } else {
            status.liveness
        };
        (liveness, status.peer_drain.is_some())
    }

    /// Returns whether the agent announced a drain or a shutdown.
    pub(super) fn announced_shutdown(&self) -> bool {
        let status = self.status.borrow();
        status.peer_drain.is_some()
            || status
                .closed
                .as_ref()
                .is_some_and(|closed| closed.by_peer && closed.reason == CloseReason::Shutdown)
    }

    pub(super) fn session_count(&self) -> u32 {
        self.sessions.load(Relaxed)
    }
}
