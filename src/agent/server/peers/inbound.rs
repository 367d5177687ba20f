//! Counts the connections that each peer has to this agent.

use warren_core::id::AgentId;
use warren_net::keyed_limiter::{KeyedLimiter, Permit};

use super::path_selector::PeerPath;

/// Maximum number of connections from one peer over one path. It normally has one, or two while it
/// reconnects.
const MAX_CONNECTIONS: usize = 8;

/// The authenticated connections from peers, by path. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct InboundConnections {
    direct: KeyedLimiter<AgentId>,
    relayed: KeyedLimiter<AgentId>,
}

impl InboundConnections {
    /// Counts a connection until the permit is dropped. Returns `None` if `peer` has too many.
    pub(super) fn admit(&self, peer: AgentId, path: PeerPath) -> Option<Permit<AgentId>> {
        let limiter = match path {
            PeerPath::Direct => &self.direct,
            PeerPath::Relay => &self.relayed,
        };
        limiter.try_acquire_up_to(peer, MAX_CONNECTIONS).ok()
    }

    /// Returns whether `peer` cannot reach this agent's port. A peer also uses the relay for a while
    /// after a mere stall, but it then still has its direct connection.
    pub(crate) fn is_only_relayed(&self, peer: AgentId) -> bool {
        self.relayed.is_held_by(&peer) && !self.direct.is_held_by(&peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_counts_as_blocked_only_while_the_relay_is_the_sole_path() {
        let connections = InboundConnections::default();
        let peer = AgentId::from_random(1);
        assert!(!connections.is_only_relayed(peer));

        let direct = connections.admit(peer, PeerPath::Direct);
        let relayed = connections.admit(peer, PeerPath::Relay);
        assert!(!connections.is_only_relayed(peer));

        drop(direct);
        assert!(connections.is_only_relayed(peer));
        drop(relayed);
        assert!(!connections.is_only_relayed(peer));
    }
}
