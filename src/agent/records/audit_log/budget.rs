//! Decides which entries a file of the audit log has room for. Performs no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime},
};

use warren_core::{limits::keyed_rate_limit::RateLimit, message_formatting::truncate};

use super::AuditEntry;

/// Entries are charged in units of this size.
const UNIT_BYTES: usize = 256;
/// How much a source may write at once while space is scarce, in units.
const SOURCE_BURST: u32 = 2_048;
/// Maximum number of sources that a gap names, and the maximum length of each name.
const MAX_SOURCES: usize = 16;
const MAX_SOURCE_BYTES: usize = 128;
/// Minimum time between two gap entries, which bounds the space that they take.
const GAP_INTERVAL: Duration = Duration::from_secs(60);

/// How much of a file's capacity holds entries that are too young to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogSpace {
    Ample,
    /// More than half. Each source is limited, so that one cannot take the rest.
    Scarce,
    Full,
}

#[derive(Debug)]
pub(super) struct EntryBudget {
    pub(super) space: LogSpace,
    shares: RateLimit<String>,
    /// The number of entries that were left out since the last gap entry, by source.
    omitted: BTreeMap<String, u64>,
    /// The times of the first and the last of them.
    period: Option<(SystemTime, SystemTime)>,
    next_gap_at: Option<Instant>,
}

impl EntryBudget {
    /// While space is scarce, each source may write `share_bytes` per `min_age`.
    pub(super) fn new(share_bytes: u32, min_age: Duration) -> Self {
        Self {
            space: LogSpace::Ample,
            shares: RateLimit::new(min_age / (share_bytes / UNIT_BYTES as u32), SOURCE_BURST),
            omitted: BTreeMap::new(),
            period: None,
            next_gap_at: None,
        }
    }

    pub(super) fn has_room_for(&self, source: &str, now: Instant) -> bool {
        match self.space {
            LogSpace::Ample => true,
            LogSpace::Scarce => !self.shares.is_exhausted(&source_key(source), now),
            LogSpace::Full => false,
        }
    }

    /// Charges an entry to `source`, and returns whether it fits.
    pub(super) fn charge(&mut self, source: &str, bytes: usize, now: Instant) -> bool {
        match self.space {
            LogSpace::Ample => true,
            LogSpace::Scarce => {
                (0..bytes.div_ceil(UNIT_BYTES)).all(|_| self.shares.admit(source_key(source), now))
            }
            LogSpace::Full => false,
        }
    }

    pub(super) fn record_omitted(&mut self, source: &str, time: SystemTime) {
        let mut source = source_key(source);
        if self.omitted.len() >= MAX_SOURCES && !self.omitted.contains_key(&source) {
            source = "(others)".to_owned();
        }
        *self.omitted.entry(source).or_default() += 1;
        self.period.get_or_insert((time, time)).1 = time;
    }

    /// Returns whether the file is full, or has recently left out an entry.
    pub(super) fn is_exceeded(&self, now: Instant) -> bool {
        self.space == LogSpace::Full || self.period.is_some() || !self.may_write_gap(now)
    }

    pub(super) fn may_write_gap(&self, now: Instant) -> bool {
        self.next_gap_at.is_none_or(|at| at <= now)
    }

    /// Returns the entry that counts the omitted ones, if there are any.
    pub(super) fn take_gap(&mut self, now: Instant) -> Option<AuditEntry> {
        let (first, last) = self.period.take()?;
        self.next_gap_at = Some(now + GAP_INTERVAL);
        Some(AuditEntry::Gap {
            lost_entries: self.omitted.values().sum(),
            first,
            last,
            cause: "over budget".to_owned(),
            sources: std::mem::take(&mut self.omitted),
        })
    }
}

fn source_key(source: &str) -> String {
    truncate(source, MAX_SOURCE_BYTES).into_owned()
}
