//! The registry's record of one agent tunnel.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Instant,
};

use thiserror::Error;
use tokio::sync::watch;
use warren_core::id::{AgentId, GroupId};
use warren_identity::PeerIdentity;
use warren_tunnel::{CloseReason, Closed, Handle, Hello, Liveness, Status};

use super::TunnelObserved;

/// Maximum number of tunnels from one agent to one gateway.
pub(crate) const SLOTS_MAX: usize = 8;

/// An agent's tunnel that has passed the echo check.
#[derive(Debug)]
pub struct Tunnel {
    /// Unique within this process.
    pub(crate) number: u64,
    pub(crate) group: GroupId,
    pub(crate) agent: AgentId,
    pub(crate) hello: Hello,
    pub(crate) handle: Handle,
    since: Instant,
    status: watch::Receiver<Status>,
    /// Number of sessions on the tunnel, including those being opened.
    pub(super) sessions: AtomicU32,
}

/// Why the registry rejected a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NotAdmitted {
    #[error("the agent has been revoked")]
    Revoked,
    #[error("the agent already has a newer connection to this gateway")]
    Stale,
    #[error("the agent already has the maximum of {SLOTS_MAX} tunnels to this gateway")]
    TooMany,
    #[error("the agent is out of service for a drill")]
    Drill,
}

impl NotAdmitted {
    pub(crate) const fn close_reason(self) -> CloseReason {
        match self {
            Self::Revoked => CloseReason::Revoked,
            Self::Stale => CloseReason::Fenced,
            Self::TooMany => CloseReason::Duplicate,
            Self::Drill => CloseReason::NotAlive,
        }
    }

    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Revoked => "revoked",
            Self::Stale => "fenced",
            Self::TooMany => "too_many_tunnels",
            Self::Drill => "drill",
        }
    }
}

impl Tunnel {
    pub(super) fn new(number: u64, identity: &PeerIdentity, hello: Hello, handle: Handle) -> Self {
        let status = handle.status();
        Self {
            number,
            group: identity.group,
            agent: identity.agent,
            hello,
            handle,
            since: Instant::now(),
            status,
            sessions: AtomicU32::new(0),
        }
    }

    pub(crate) fn observe(&self) -> TunnelObserved {
        let (liveness, draining) = self.state();
        let rtt = self.handle.stats().rtt;
        TunnelObserved { slot: self.hello.slot, since: self.since, liveness, rtt, draining }
    }

    /// Returns the tunnel's liveness, and whether the agent is draining it.
    pub(super) fn state(&self) -> (Liveness, bool) {
        let status = self.status.borrow();
        let liveness = if status.closed.is_some() { Liveness::Dead } else { status.liveness };
        (liveness, status.peer_drain.is_some())
    }

    /// Returns whether the agent announced a drain or a shutdown.
    pub(super) fn said_goodbye(&self) -> bool {
        let status = self.status.borrow();
        let closed = |closed: &Closed| closed.by_peer && closed.reason == CloseReason::Shutdown;
        status.peer_drain.is_some() || status.closed.as_ref().is_some_and(closed)
    }

    pub(super) fn sessions(&self) -> u32 {
        self.sessions.load(Relaxed)
    }
}
