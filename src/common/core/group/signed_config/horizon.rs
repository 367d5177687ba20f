//! Bounds the tombstones of a config, which are the entries of deleted resources and secrets.
//!
//! A config that has forgotten some takes an older entry in another config for one of them. That is
//! wrong only for a change that a restored store has missed for so long that the later deletions
//! alone exceed the limit.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Entry, Setting, SettingKey};
use crate::group::state::Revision;

/// Maximum size of a config's tombstones, in bytes. That is about 15,000 of them.
pub(super) const MAX_TOMBSTONE_BYTES: usize = 4 << 20;

type Entries = BTreeMap<SettingKey, Arc<Entry>>;

/// The latest revision and the latest time of any forgotten tombstone. Neither is enough alone,
/// because a restored store uses revisions again, and a clock may be wrong.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Horizon {
    pub(super) revision: Revision,
    pub(super) at_ms: u64,
}

impl Horizon {
    pub(super) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether a forgotten tombstone may have replaced `entry`.
    pub(super) fn covers(self, entry: &Entry) -> bool {
        matches!(entry.setting, Setting::Resource(..) | Setting::Secret(..))
            && entry.revision <= self.revision
            && entry.stamp.at_ms <= self.at_ms
    }

    pub(super) fn join(self, other: Self) -> Self {
        Self {
            revision: self.revision.max(other.revision),
            at_ms: self.at_ms.max(other.at_ms),
        }
    }

    /// Returns the horizon that also covers the oldest tombstones of `entries`, as far as they
    /// exceed the limit.
    pub(super) fn advanced_for(self, entries: &Entries) -> Self {
        let mut tombstones: Vec<_> = entries
            .values()
            .filter(|entry| is_tombstone(entry))
            .collect();
        if tombstones
            .iter()
            .map(|entry| entry.size_bytes())
            .sum::<usize>()
            <= MAX_TOMBSTONE_BYTES
        {
            return self;
        }
        tombstones.sort_unstable_by_key(|entry| Reverse(entry.stamp));
        let mut bytes = 0;
        let excess = tombstones.into_iter().skip_while(|entry| {
            bytes += entry.size_bytes();
            bytes <= MAX_TOMBSTONE_BYTES
        });
        excess
            .map(|entry| Self {
                revision: entry.revision,
                at_ms: entry.stamp.at_ms,
            })
            .fold(self, Self::join)
    }

    /// Removes the tombstones that this horizon covers.
    pub(super) fn prune(self, entries: &mut Entries) {
        if !self.is_unset() {
            entries.retain(|_, entry| !(is_tombstone(entry) && self.covers(entry)));
        }
    }
}

fn is_tombstone(entry: &Entry) -> bool {
    matches!(
        entry.setting,
        Setting::Resource(_, None) | Setting::Secret(_, None)
    )
}
