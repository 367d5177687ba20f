//! The sessions that have ended, as far as they are remembered.

use std::collections::VecDeque;

use super::{CLOSED_MAX, FAILED_MAX, REJECTED_MAX, SessionRecord};

#[derive(Debug, Default)]
pub(super) struct Ended {
    closed: Part,
    failed: Part,
    rejected: Part,
}

/// The oldest first.
#[derive(Debug, Default)]
struct Part {
    records: VecDeque<Box<SessionRecord>>,
    /// How many have been forgotten: the number of the first one that is left.
    forgotten: usize,
}

/// Between two ended sessions. Stays there while others end and are forgotten.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    closed: usize,
    failed: usize,
    rejected: usize,
}

impl Place {
    /// The same place, with no session left that has closed normally.
    pub(super) const fn among_failed(self) -> Self {
        Self { closed: 0, ..self }
    }
}

impl Ended {
    /// Returns the record that is forgotten for it.
    pub(super) fn add(&mut self, record: Box<SessionRecord>) -> Option<Box<SessionRecord>> {
        match record.outcome.is_failure() {
            true if record.outcome.is_rejection() => self.rejected.add(record, REJECTED_MAX),
            true => self.failed.add(record, FAILED_MAX),
            false => self.closed.add(record, CLOSED_MAX),
        }
    }

    /// Behind the newest.
    pub(super) fn newest(&self) -> Place {
        Place { closed: self.closed.end(), failed: self.failed.end(), rejected: self.rejected.end() }
    }

    /// The newest session before `place`, which moves in front of it.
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

    /// The one before the one with this number.
    fn before(&self, number: usize) -> Option<&SessionRecord> {
        let index = number.checked_sub(self.forgotten + 1)?;
        self.records.get(index).map(|record| &**record)
    }
}
