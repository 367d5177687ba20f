//! Keeps the history of each gateway process from one of an agent's bundles to the next.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use warren_net::handover::Generation;

use crate::machine::PeerHistory;

/// The minimum time for which a history is kept after the peer's last bundle. It must exceed the longest
/// time that a gateway waits for the response to an open, which the agent's config does not give.
const RETENTION: Duration = Duration::from_mins(10);

/// The [`PeerHistory`] of each peer process that has a bundle, or recently had one.
#[derive(Debug, Default)]
pub(super) struct PeerHistories {
    peers: HashMap<(u64, Generation), Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    history: PeerHistory,
    /// When the peer was first found to have no bundle.
    unused_since: Option<Instant>,
}

impl PeerHistories {
    /// Returns the history for a new bundle of this process, and forgets the peers that are long gone.
    pub(super) fn share(&mut self, peer_id: u64, process: Generation, now: Instant) -> PeerHistory {
        self.peers.retain(|_, entry| {
            let has_bundle = entry.history.is_shared();
            has_bundle || now < *entry.unused_since.get_or_insert(now) + RETENTION
        });

        let entry = self.peers.entry((peer_id, process)).or_default();
        entry.unused_since = None;
        entry.history.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_forgotten_only_long_after_the_last_bundle() {
        let mut peers = PeerHistories::default();
        let process = Generation::default();
        let start = Instant::now();
        let after = |periods| start + RETENTION * periods;
        let is_remembered = |history: PeerHistory| history.offered().may_include(7);

        let bundle = peers.share(1, process, start);
        bundle.record_offered(7);
        assert!(!is_remembered(peers.share(2, process, after(2))));
        drop(bundle);
        assert!(is_remembered(peers.share(1, process, after(4))));
        assert!(is_remembered(peers.share(1, process, after(6))));

        peers.share(3, process, after(7));
        peers.share(3, process, after(8));
        assert_eq!(peers.peers.len(), 1);
    }
}
