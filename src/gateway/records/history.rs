//! Bounded in-memory history of ended sessions, with separate buffers for closed, failed and
//! rejected ones.
//!
//! A full buffer evicts from the tenant that has the most records in it, so no tenant can erase the
//! history of another.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_core::id::Tenant;

use super::{MAX_CLOSED, MAX_FAILED, MAX_REJECTED, SessionRecord};

#[derive(Debug, Default)]
pub(super) struct SessionHistory {
    closed: RecordBuffer,
    failed: RecordBuffer,
    rejected: RecordBuffer,
}

#[derive(Debug, Default)]
struct RecordBuffer {
    /// By position, which increases with each record.
    records: BTreeMap<usize, Box<SessionRecord>>,
    next_position: usize,
    /// The positions of each tenant's records, oldest first.
    positions: BTreeMap<Tenant, VecDeque<usize>>,
    /// The tenants, by how many records they have.
    by_count: BTreeSet<(usize, Tenant)>,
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
    pub(super) fn add(
        &mut self,
        tenant: Tenant,
        record: Box<SessionRecord>,
    ) -> Option<Box<SessionRecord>> {
        match record.is_failure() {
            true if record.outcome.is_rejection() => {
                self.rejected.add(tenant, record, MAX_REJECTED)
            }
            true => self.failed.add(tenant, record, MAX_FAILED),
            false => self.closed.add(tenant, record, MAX_CLOSED),
        }
    }

    /// Returns a cursor positioned after the newest record.
    pub(super) fn end_cursor(&self) -> HistoryCursor {
        HistoryCursor {
            closed: self.closed.next_position,
            failed: self.failed.next_position,
            rejected: self.rejected.next_position,
        }
    }

    /// Returns the newest record before the cursor, and moves the cursor past it.
    pub(super) fn next_older(&self, cursor: &mut HistoryCursor) -> Option<&SessionRecord> {
        let buffers = [
            (&self.rejected, &mut cursor.rejected),
            (&self.failed, &mut cursor.failed),
            (&self.closed, &mut cursor.closed),
        ];
        let candidates = buffers
            .into_iter()
            .filter_map(|(buffer, at)| Some((buffer.record_before(*at)?, at)));
        let ((position, found), at) = candidates.max_by_key(|((_, record), _)| record.closed)?;
        *at = position;
        Some(found)
    }
}

impl RecordBuffer {
    fn add(
        &mut self,
        tenant: Tenant,
        record: Box<SessionRecord>,
        capacity: usize,
    ) -> Option<Box<SessionRecord>> {
        let position = self.next_position;
        self.next_position += 1;
        self.records.insert(position, record);
        self.update_positions(tenant, |positions| positions.push_back(position));
        if self.records.len() <= capacity {
            return None;
        }

        let &(_, largest) = self.by_count.last()?;
        let oldest = self.update_positions(largest, VecDeque::pop_front)?;
        self.records.remove(&oldest)
    }

    fn update_positions<T>(
        &mut self,
        tenant: Tenant,
        change: impl FnOnce(&mut VecDeque<usize>) -> T,
    ) -> T {
        let positions = self.positions.entry(tenant).or_default();
        self.by_count.remove(&(positions.len(), tenant));
        let result = change(positions);
        if positions.is_empty() {
            self.positions.remove(&tenant);
        } else {
            self.by_count.insert((positions.len(), tenant));
        }
        result
    }

    /// Returns the newest record before this position, and its own position.
    fn record_before(&self, position: usize) -> Option<(usize, &SessionRecord)> {
        self.records
            .range(..position)
            .next_back()
            .map(|(position, record)| (*position, &**record))
    }
}
