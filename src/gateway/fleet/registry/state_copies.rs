//! Point-in-time copies of the registry's state, for the admin API, metrics and health evaluation.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use warren_api::convert::Snapshot;
use warren_core::id::{AgentId, GroupId};
use warren_tunnel::Liveness;

use super::RoutingTable;

/// How long an agent must have been connected before its lost peers count.
const MIN_WITNESS_UPTIME: Duration = Duration::from_secs(6);

/// A group as this gateway sees it.
#[derive(Debug, Clone)]
pub struct GroupObservation {
    pub group: GroupId,
    /// The group's display name, also used as a metric label.
    pub label: Arc<str>,
    /// `None` if the group has never had members.
    pub view: Option<Arc<RoutingTable>>,
    /// The agents that have, or recently had, a tunnel to this gateway.
    pub members: BTreeMap<AgentId, AgentObservation>,
}

/// One agent as this gateway sees it.
#[derive(Debug, Clone, Default)]
pub struct AgentObservation {
    /// The agent's tunnels that have passed verification.
    pub tunnels: Vec<TunnelObservation>,
    /// Number of sessions that this gateway has routed to the agent, including those being opened.
    pub sessions: u32,
    /// Increases each time that the agent connects after it had no tunnel, or after a restart.
    pub arrival: u64,
    /// The agent's latest snapshot.
    pub snapshot: Option<Arc<Snapshot>>,
    /// The agent announced a shutdown before its last tunnel closed, as it does for an upgrade.
    pub stopped: bool,
}

/// One verified tunnel.
#[derive(Debug, Clone)]
pub struct TunnelObservation {
    pub since: Instant,
    pub liveness: Liveness,
    pub rtt: Option<Duration>,
    /// The agent accepts no new sessions on this tunnel.
    pub draining: bool,
}

impl GroupObservation {
    /// Returns whether the agent has a tunnel to this gateway.
    pub fn is_connected(&self, agent: &AgentId) -> bool {
        self.members
            .get(agent)
            .is_some_and(|seen| !seen.tunnels.is_empty())
    }
}

impl TunnelObservation {
    /// Returns whether new sessions may be opened on the tunnel.
    pub fn accepts_sessions(&self) -> bool {
        self.liveness == Liveness::Alive && !self.draining
    }
}

impl AgentObservation {
    /// Returns the peers whose process or host this agent has lost.
    pub(super) fn dead_peers(&self) -> BTreeSet<AgentId> {
        let Some(report) = &self.snapshot else {
            return BTreeSet::new();
        };
        // An agent that was cut off itself has lost all of its peers, and needs time to find them again.
        let was_online = self.tunnels.iter().any(|tunnel| {
            tunnel.liveness == Liveness::Alive && tunnel.since.elapsed() >= MIN_WITNESS_UPTIME
        });

        let mut dead = BTreeSet::new();
        if was_online {
            dead.extend(&report.lost_peers);
        }
        dead.extend(&report.exited_peers);
        dead
    }

    /// Returns the number of tunnels that accept new sessions.
    pub fn serving_tunnels(&self) -> u32 {
        count_u32(
            self.tunnels
                .iter()
                .filter(|tunnel| tunnel.accepts_sessions()),
        )
    }

    /// Returns the lowest RTT among the agent's tunnels.
    pub fn rtt(&self) -> Option<Duration> {
        self.tunnels.iter().filter_map(|tunnel| tunnel.rtt).min()
    }
}

pub(super) fn count_u32(items: impl Iterator) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
