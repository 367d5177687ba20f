//! Tracks abandoned tunnels, and whether the peer has been told about each.
//!
//! Before a session resumes, the peer must know that all of its earlier tunnels are abandoned. Otherwise, a
//! late frame on one of them could move the session back. An announcement is lost if the tunnel that carries
//! it fails too, so the next tunnel repeats it.

use std::collections::{BTreeMap, BTreeSet};

use super::TunnelKey;

/// Maximum size of each set. The peer has noticed by itself that older tunnels have ended.
const REMEMBERED: usize = 32;

/// Sets of tunnels, identified by `connection_seq`.
#[derive(Debug, Default)]
pub(super) struct News {
    /// Ended locally, and not yet announced on a live tunnel.
    untold: BTreeSet<u64>,
    /// Announced, keyed by the tunnel that carried the announcement.
    told: BTreeMap<TunnelKey, BTreeSet<u64>>,
    /// Abandoned by the peer, possibly before they joined this bundle.
    forsaken: BTreeSet<u64>,
}

impl News {
    /// Records that a tunnel has ended. Announcements that were sent on it must be repeated.
    pub(super) fn ended(&mut self, key: TunnelKey, epoch: u64) {
        self.untold.extend(self.told.remove(&key).unwrap_or_default());
        self.untold.insert(epoch);
        trim(&mut self.untold);
    }

    /// Returns the abandoned tunnels to announce on tunnel `key`, and marks them as announced there.
    pub(super) fn tell(&mut self, key: TunnelKey) -> BTreeSet<u64> {
        let epochs = std::mem::take(&mut self.untold);
        if !epochs.is_empty() {
            let told = self.told.entry(key).or_default();
            told.extend(&epochs);
            trim(told);
        }
        epochs
    }

    /// Records an `Abandon` frame from the peer.
    pub(super) fn heard(&mut self, epoch: u64) {
        self.forsaken.insert(epoch);
        trim(&mut self.forsaken);
    }

    pub(super) fn is_forsaken(&self, epoch: u64) -> bool {
        self.forsaken.contains(&epoch)
    }
}

fn trim(epochs: &mut BTreeSet<u64>) {
    while epochs.len() > REMEMBERED {
        epochs.pop_first();
    }
}
