//! Tunnels and their messages.

use std::sync::Arc;

use warren_core::{
    group::state::{GroupState, Revision},
    id::Name,
    status::host_usage::HostUsage,
};

/// A connection between two processes. Each new process and each new dial has another tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TunnelId {
    pub(crate) agent: usize,
    pub(crate) boot: u32,
    pub(crate) epoch: u64,
    pub(crate) slot: usize,
    pub(crate) gateway: usize,
    pub(crate) gateway_boot: u32,
}

/// The receiver of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    Agent,
    Gateway,
}

/// What a member reports about its group and itself.
#[derive(Debug, Clone)]
pub(crate) struct SimSnapshot {
    pub(crate) state: Arc<GroupState>,
    pub(crate) usage: HostUsage,
}

/// The result of an open, as the agent reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenResult {
    Ok,
    Refused,
    Internal,
    Draining,
}

#[derive(Debug, Clone)]
pub(crate) enum TunnelMessage {
    /// The gateway accepted the connection.
    Welcome,
    /// The gateway tests the tunnel with an echo.
    Echo,
    EchoReply,
    /// The gateway uses the tunnel: it is verified.
    Verified,
    Ping,
    Snapshot(Box<SimSnapshot>),
    AgentDrains,
    GatewayDrains,
    Open {
        session: u64,
        attempt: usize,
        resource: Name,
        revision: Revision,
    },
    OpenResponse {
        session: u64,
        attempt: usize,
        result: OpenResult,
    },
    /// The agent no longer needs this tunnel: its sessions continue on another one.
    Migrate,
    /// The connection is gone.
    Reset,
}
