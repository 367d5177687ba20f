//! Tracks abandoned tunnels, and whether the peer has been told about each.
//!
//! Before a session resumes, the peer must know that all of its earlier tunnels are abandoned.
//! Otherwise, a late frame on one of them could move the session back. An announcement is lost if
//! the tunnel that carries it fails too, so the next tunnel repeats it.

use std::collections::{BTreeMap, BTreeSet};

use super::TunnelKey;

/// Maximum number of abandoned tunnels that each set remembers. Older ones are forgotten, since the
/// peer has detected their failure by then.
const MAX_TRACKED: usize = 32;

/// Tracks which tunnels either side has abandoned, and whether the peer has been notified. Tunnels
/// are identified by their `connection_seq`.
#[derive(Debug, Default)]
pub(super) struct AbandonedTunnels {
    /// Tunnels that have ended on this side, and for which no `Abandon` frame has been sent on a
    /// live tunnel.
    unannounced: BTreeSet<u64>,
    /// Tunnels for which an `Abandon` frame was sent, keyed by the tunnel that carried the frame.
    announced: BTreeMap<TunnelKey, BTreeSet<u64>>,
    /// Tunnels that the peer has abandoned. Some may not have joined this bundle yet.
    abandoned_by_peer: BTreeSet<u64>,
}

impl AbandonedTunnels {
    /// Records that a tunnel has ended. Any `Abandon` frames that it carried may be lost, so they
    /// will be sent again.
    pub(super) fn record_ended(&mut self, key: TunnelKey, connection_seq: u64) {
        self.unannounced
            .extend(self.announced.remove(&key).unwrap_or_default());
        self.unannounced.insert(connection_seq);
        drop_oldest_over_limit(&mut self.unannounced);
    }

    /// Returns the abandoned tunnels to announce on tunnel `key`, and marks them as announced
    /// there.
    pub(super) fn take_announcements(&mut self, key: TunnelKey) -> BTreeSet<u64> {
        let connection_seqs = std::mem::take(&mut self.unannounced);
        if !connection_seqs.is_empty() {
            let announced = self.announced.entry(key).or_default();
            announced.extend(&connection_seqs);
            drop_oldest_over_limit(announced);
        }
        connection_seqs
    }

    /// Records an `Abandon` frame from the peer.
    pub(super) fn record_peer_abandoned(&mut self, connection_seq: u64) {
        self.abandoned_by_peer.insert(connection_seq);
        drop_oldest_over_limit(&mut self.abandoned_by_peer);
    }

    /// Whether the tunnel has ended in this bundle.
    pub(super) fn has_ended(&self, connection_seq: u64) -> bool {
        let mut sets = self.announced.values().chain([&self.unannounced]);
        sets.any(|set| set.contains(&connection_seq))
    }

    pub(super) fn is_abandoned_by_peer(&self, connection_seq: u64) -> bool {
        self.abandoned_by_peer.contains(&connection_seq)
    }
}

fn drop_oldest_over_limit(connection_seqs: &mut BTreeSet<u64>) {
    while connection_seqs.len() > MAX_TRACKED {
        connection_seqs.pop_first();
    }
}
