//! Which tunnels are given up, and on which tunnel the peer learned it.
//!
//! Before a session continues, the peer must know that each former tunnel of the session is given up.
//! Otherwise a late frame on a former tunnel could move the session back. A tunnel that ends may have lost
//! such a message, so the next tunnel repeats it.

use std::collections::{BTreeMap, BTreeSet};

use super::TunnelKey;

/// Epochs remembered in each set. The peer knows by itself that older tunnels have ended.
const REMEMBERED: usize = 32;

/// Tunnels by epoch.
#[derive(Debug, Default)]
pub(super) struct News {
    /// Ended here, and not sent on any tunnel that is alive.
    untold: BTreeSet<u64>,
    /// Sent on that tunnel.
    told: BTreeMap<TunnelKey, BTreeSet<u64>>,
    /// Given up by the peer, perhaps before they joined here.
    forsaken: BTreeSet<u64>,
}

impl News {
    /// A tunnel has ended. The peer may have missed what was sent on it.
    pub(super) fn ended(&mut self, key: TunnelKey, epoch: u64) {
        self.untold.extend(self.told.remove(&key).unwrap_or_default());
        self.untold.insert(epoch);
        trim(&mut self.untold);
    }

    /// The epochs to send on that tunnel now.
    pub(super) fn tell(&mut self, key: TunnelKey) -> BTreeSet<u64> {
        let epochs = std::mem::take(&mut self.untold);
        if !epochs.is_empty() {
            let told = self.told.entry(key).or_default();
            told.extend(&epochs);
            trim(told);
        }
        epochs
    }

    /// The peer has given that tunnel up.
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
