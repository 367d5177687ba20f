//! Bounds the tombstones of a config, which are the entries of deleted resources and secrets.
//!
//! The *horizon* is the revision up to which they are pruned. A config that has one may have deleted
//! any name that it lacks.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{Entry, Setting, SettingKey};
use crate::group::state::Revision;

/// Maximum size of a config's tombstones, in bytes. That is about 15,000 of them.
pub(super) const MAX_TOMBSTONE_BYTES: usize = 4 << 20;

type Entries = BTreeMap<SettingKey, Arc<Entry>>;

/// Returns the horizon that keeps the tombstones of `entries` within the limit, or 0 if they are.
pub(super) fn required_for(entries: &Entries) -> Revision {
    let mut tombstones: Vec<_> = entries
        .values()
        .filter(|entry| is_prunable(entry))
        .collect();
    tombstones.sort_unstable_by_key(|entry| Reverse(entry.revision));
    let mut bytes = 0;
    let newest_excess = tombstones.into_iter().find(|entry| {
        bytes += entry.size_bytes();
        bytes > MAX_TOMBSTONE_BYTES
    });
    newest_excess.map_or(0, |entry| entry.revision)
}

pub(super) fn prune(entries: &mut Entries, horizon: Revision) {
    entries.retain(|_, entry| entry.revision > horizon || !is_prunable(entry));
}

fn is_prunable(entry: &Entry) -> bool {
    let is_tombstone = matches!(
        entry.setting,
        Setting::Resource(_, None) | Setting::Secret(_, None)
    );
    is_tombstone && !entry.is_in_conflict
}
