//! Bounded in-memory history of ended sessions, with separate buffers for closed, failed and rejected ones.

use std::collections::VecDeque;

use super::{CLOSED_MAX, FAILED_MAX, REJECTED_MAX, SessionRecord};

#[derive(Debug, Default)]
pub(super) struct Ended {
    closed: Part,
    failed: Part,
    rejected: Part,
}

/// A ring buffer of records, oldest first.
#[derive(Debug, Default)]
struct Part {
    records: VecDeque<Box<SessionRecord>>,
    /// Number of evicted records, which is also the absolute index of the oldest remaining one.
    forgotten: usize,
}

/// A position in the history. It stays valid while records are added and evicted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    closed: usize,
    failed: usize,
    rejected: usize,
}

impl Place {
    /// Returns this position with the normally closed sessions skipped.
    pub(super) const fn among_failed(self) -> Self {
        Self { closed: 0, ..self }
    }
}

impl Ended {
    /// Adds a record, and returns the one that it evicts.
    pub(super) fn add(&mut self, record: Box<SessionRecord>) -> Option<Box<SessionRecord>> {
        match record.outcome.is_failure() {
            true if record.outcome.is_rejection() => self.rejected.add(record, REJECTED_MAX),
            true => self.failed.add(record, FAILED_MAX),
            false => self.closed.add(record, CLOSED_MAX),
        }
    }

    /// Returns a cursor positioned after the newest record.
    pub(super) fn newest(&self) -> Place {
        Place { closed: self.closed.end(), failed: self.failed.end(), rejected: self.rejected.end() }
    }

    /// Returns the newest record before the cursor, and moves the cursor past it.
    pub(super) fn older(&self, place: &mut Place) -> Option<&SessionRecord> {
        let parts = [
            (&self.rejected, &mut place.rejected),
            (&self.failed, &mut place.failed),
            (&self.closed, &mut place.closed),
        ];
        let candidates = parts.into_iter().filter_map(|(part, at)| Some((part.before(*at)?, at)));
        let (found, at) = candidates.max_by_key(|(record, _)| record.closed)?;
        *at -= 1;
        Some(found)
    }
}

impl Part {
    fn add(&mut self, record: Box<SessionRecord>, most: usize) -> Option<Box<SessionRecord>> {
        let oldest = if self.records.len() == most { self.records.pop_front() } else { None };
        self.forgotten += usize::from(oldest.is_some());
        self.records.push_back(record);
        oldest
    }

    fn end(&self) -> usize {
        self.forgotten + self.records.len()
    }

    /// Returns the record just before this absolute index, unless it has been evicted.
    fn before(&self, number: usize) -> Option<&SessionRecord> {
        let index = number.checked_sub(self.forgotten + 1)?;
        self.records.get(index).map(|record| &**record)
    }
}
