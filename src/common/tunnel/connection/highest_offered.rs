//! Keeps the highest session ID that each gateway process has offered, across an agent's bundles.
//!
//! A bundle is dropped with its last tunnel and session. The gateway may then still be waiting for a
//! response that was lost, and will try to resume that session in the next bundle. If that bundle
//! responded with `NotReceived`, the gateway would send the caller's data to a target a second time.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use warren_net::handover::Generation;

/// The minimum time for which an ID is kept after the peer's last bundle. It must exceed the longest
/// time that a gateway waits for the response to an open, which the agent's config does not give.
const RETENTION: Duration = Duration::from_mins(10);

/// The highest session ID that a peer process has offered, or 0. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(super) struct HighestOffered(Arc<AtomicU64>);

impl HighestOffered {
    /// For a peer that may have offered any ID.
    pub(super) fn unknown() -> Self {
        Self(Arc::new(AtomicU64::new(u64::MAX)))
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(SeqCst)
    }

    pub(super) fn record(&self, session: u64) {
        self.0.fetch_max(session, SeqCst);
    }
}

/// The [`HighestOffered`] of each peer process that has a bundle, or recently had one.
#[derive(Debug, Default)]
pub(super) struct HighestOfferedByPeer {
    peers: HashMap<(u64, Generation), Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    highest: HighestOffered,
    /// When the peer was first found to have no bundle.
    unused_since: Option<Instant>,
}

impl HighestOfferedByPeer {
    /// Returns the value for a new bundle of this process, and forgets the peers that are long gone.
    pub(super) fn share(
        &mut self,
        peer_id: u64,
        process: Generation,
        now: Instant,
    ) -> HighestOffered {
        self.peers.retain(|_, entry| {
            let has_bundle = Arc::strong_count(&entry.highest.0) > 1;
            has_bundle || now < *entry.unused_since.get_or_insert(now) + RETENTION
        });

        let entry = self.peers.entry((peer_id, process)).or_default();
        entry.unused_since = None;
        entry.highest.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_forgotten_only_long_after_the_last_bundle() {
        let mut peers = HighestOfferedByPeer::default();
        let process = Generation::default();
        let start = Instant::now();
        let after = |periods| start + RETENTION * periods;

        let bundle = peers.share(1, process, start);
        bundle.record(7);
        assert_eq!(peers.share(2, process, after(2)).get(), 0);
        drop(bundle);
        assert_eq!(peers.share(1, process, after(4)).get(), 7);
        assert_eq!(peers.share(1, process, after(6)).get(), 7);

        peers.share(3, process, after(7));
        peers.share(3, process, after(8));
        assert_eq!(peers.peers.len(), 1);
    }
}
