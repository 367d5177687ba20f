//! The ancestry of a group's config, which shows whether one copy includes the changes of another.
//!
//! Revision numbers and log indexes cannot show this, because a group that was restored from a backup uses
//! them again for other changes.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{RequestId, Revision};

/// How many versions a group's state remembers.
const MAX_VERSIONS: usize = 256;
/// How many versions snapshots and checkpoints list.
pub const MAX_REPORTED_VERSIONS: usize = 32;

/// Identifies one change to a group's config, secrets or member settings. The default is the empty config.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub struct ConfigVersion {
    /// Greater than the number of every change that came before.
    pub number: u64,
    /// Tells changes with the same number apart. The upper half is a hash of the request and the revision
    /// that it produced. The lower half is a hash of the earlier versions, because a retried request can be
    /// applied in two diverged histories.
    pub stamp: u64,
}

/// The latest changes that a config includes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigLineage {
    /// Versions up to this number are no longer listed, and are assumed to be included.
    pub forgotten: u64,
    /// Oldest first.
    pub versions: VecDeque<ConfigVersion>,
}

impl ConfigLineage {
    pub fn latest(&self) -> ConfigVersion {
        self.versions.back().copied().unwrap_or_default()
    }

    /// Returns whether the config includes the change `version`, or a later change that replaced it.
    pub fn includes(&self, version: ConfigVersion) -> bool {
        version.number <= self.forgotten || self.versions.contains(&version)
    }

    /// Returns whether the config includes the change by which `request` produced `revision`, some time after
    /// version number `after`.
    pub fn includes_request(&self, request: RequestId, revision: Revision, after: u64) -> bool {
        let hash = request_hash(request, revision);
        self.forgotten > after || self.versions.iter().any(|version| version.stamp >> 32 == hash)
    }

    /// Returns the latest [`MAX_REPORTED_VERSIONS`] versions.
    #[must_use]
    pub fn recent(&self) -> Self {
        let mut recent = self.clone();
        recent.keep_latest(MAX_REPORTED_VERSIONS);
        recent
    }

    /// Records the change by which `request` produces `revision`, and returns its version.
    pub fn record(&mut self, request: RequestId, revision: Revision) -> ConfigVersion {
        let ancestry = hash32(self.versions.iter().map(|version| version.stamp));
        let stamp = request_hash(request, revision) << 32 | ancestry;
        let version = ConfigVersion { number: self.latest().number.saturating_add(1), stamp };
        self.versions.push_back(version);
        self.keep_latest(MAX_VERSIONS);
        version
    }

    /// Returns the lineage that includes everything that either one does.
    pub(super) fn union(&self, other: &Self) -> Self {
        let mut versions: Vec<_> = self.versions.iter().chain(&other.versions).copied().collect();
        versions.sort_unstable();
        versions.dedup();
        let mut union = Self { forgotten: self.forgotten.max(other.forgotten), versions: versions.into() };
        union.keep_latest(MAX_VERSIONS);
        union
    }

    fn keep_latest(&mut self, count: usize) {
        let excess = self.versions.len().saturating_sub(count);
        self.forgotten = self.versions.drain(..excess).map(|old| old.number).fold(self.forgotten, u64::max);
    }
}

fn request_hash(request: RequestId, revision: Revision) -> u64 {
    hash32([(request.0 >> 64) as u64, request.0 as u64, revision])
}

/// Returns a 32-bit multiplicative hash (Knuth, TAOCP volume 3, section 6.4). It is part of the replicated
/// state, so it must be the same in every build, which the standard library's hashers do not promise.
fn hash32(words: impl IntoIterator<Item = u64>) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    words
        .into_iter()
        .fold(GOLDEN_RATIO, |hash, word| (hash.rotate_left(29) ^ word).wrapping_mul(GOLDEN_RATIO))
        >> 32
}

impl From<(u64, u64)> for ConfigVersion {
    fn from((number, stamp): (u64, u64)) -> Self {
        Self { number, stamp }
    }
}

impl From<ConfigVersion> for (u64, u64) {
    fn from(version: ConfigVersion) -> Self {
        (version.number, version.stamp)
    }
}
