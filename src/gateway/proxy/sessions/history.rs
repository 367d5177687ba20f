//! Bounded in-memory history of ended sessions, with separate buffers for closed, failed and rejected ones.

use std::collections::VecDeque;

use super::{MAX_CLOSED, MAX_FAILED, MAX_REJECTED, SessionRecord};

#[derive(Debug, Default)]
pub(super) struct SessionHistory {
    closed: RecordRing,
    failed: RecordRing,
    rejected: RecordRing,
}

/// A ring buffer of records, oldest first.
#[derive(Debug, Default)]
struct RecordRing {
    records: VecDeque<Box<SessionRecord>>,
    /// Number of evicted records, which is also the absolute index of the oldest remaining one.
    evicted: usize,
}

/// A position in the history. It stays valid while records are added and evicted.
#[derive(Debug, Clone, Copy)]
pub(super) struct HistoryCursor {
    closed: usize,
    failed: usize,
    rejected: usize,
}

impl HistoryCursor {
    /// Returns this position with the normally closed sessions skipped.
    pub(super) const fn failures_only(self) -> Self {
        Self { closed: 0, ..self }
    }
}

impl SessionHistory {
    /// Adds a record, and returns the one that it evicts.
    pub(super) fn add(&mut self, record: Box<SessionRecord>) -> Option<Box<SessionRecord>> {
        match record.outcome.is_failure() {
            true if record.outcome.is_rejection() => self.rejected.add(record, MAX_REJECTED),
            true => self.failed.add(record, MAX_FAILED),
            false => self.closed.add(record, MAX_CLOSED),
        }
    }

    /// Returns a cursor positioned after the newest record.
    pub(super) fn end_cursor(&self) -> HistoryCursor {
        HistoryCursor {
            closed: self.closed.end_index(),
            failed: self.failed.end_index(),
            rejected: self.rejected.end_index(),
        }
    }

    /// Returns the newest record before the cursor, and moves the cursor past it.
    pub(super) fn next_older(&self, cursor: &mut HistoryCursor) -> Option<&SessionRecord> {
        let rings = [
            (&self.rejected, &mut cursor.rejected),
            (&self.failed, &mut cursor.failed),
            (&self.closed, &mut cursor.closed),
        ];
        let candidates = rings.into_iter().filter_map(|(ring, at)| Some((ring.record_before(*at)?, at)));
        let (found, at) = candidates.max_by_key(|(record, _)| record.closed)?;
        *at -= 1;
        Some(found)
    }
}

impl RecordRing {
    fn add(&mut self, record: Box<SessionRecord>, capacity: usize) -> Option<Box<SessionRecord>> {
        let oldest = if self.records.len() == capacity { self.records.pop_front() } else { None };
        self.evicted += usize::from(oldest.is_some());
        self.records.push_back(record);
        oldest
    }

    fn end_index(&self) -> usize {
        self.evicted + self.records.len()
    }

    /// Returns the record just before this absolute index, unless it has been evicted.
    fn record_before(&self, position: usize) -> Option<&SessionRecord> {
        let index = position.checked_sub(self.evicted + 1)?;
        self.records.get(index).map(|record| &**record)
    }
}
