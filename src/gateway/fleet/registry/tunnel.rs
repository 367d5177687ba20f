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
use warren_core::{
    group::instance::MAX_BOOT_ID,
    id::{AgentId, GroupId},
};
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

/// The part of a tunnel's status that decides whether it gets new sessions.
#[derive(Debug, Clone, Copy)]
pub(super) struct TunnelCondition {
    /// `Dead` once the tunnel has closed.
    pub(super) liveness: Liveness,
    /// Whether the agent is draining the tunnel.
    pub(super) draining: bool,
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

    /// Returns the ID of the agent's process, within the range that the store can hold.
    pub(crate) const fn boot_id(&self) -> u64 {
        self.hello.boot_id & MAX_BOOT_ID
    }

    pub fn observe(&self) -> TunnelObservation {
        let TunnelCondition { liveness, draining } = self.condition();
        let rtt = self.handle.stats().rtt;
        TunnelObservation {
            since: self.since,
            liveness,
            rtt,
            draining,
        }
    }

    pub(super) fn condition(&self) -> TunnelCondition {
        let status = self.status.borrow();
        let liveness = if status.closed.is_some() {
            Liveness::Dead
        } else {
            status.liveness
        };
        TunnelCondition {
            liveness,
            draining: status.peer_drain.is_some(),
        }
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
