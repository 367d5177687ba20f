//! Searches the session log in batches. Opening or ending any session needs the log's lock, so a
//! search must not hold it for long.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::UNIX_EPOCH,
};

use parking_lot::MutexGuard;

use super::{
    SessionFilter, SessionListPosition, SessionLog, SessionLogState, SessionRecord,
    history::HistoryCursor,
};

/// Number of records examined each time the lock is taken.
pub(super) const BATCH_SIZE: usize = 50;

/// The number of sessions by the start of their interval, in Unix seconds, and their outcome code.
pub type SessionCounts = BTreeMap<(u64, &'static str), u32>;

/// The result of a [`SessionSearch`].
#[derive(Debug)]
pub struct SearchResult {
    pub sessions: Vec<SessionRecord>,
    /// The number of open sessions of local callers in the filter's scope.
    pub open_local: usize,
}

/// An incremental search that advances with each [`step`](Self::step). Finds open sessions first,
/// then ended ones, newest first.
#[derive(Debug)]
pub struct SessionSearch<'a> {
    log: &'a SessionLog,
    filter: &'a SessionFilter,
    phase: SearchPhase,
    found: Vec<SessionRecord>,
    counts: SessionCounts,
    /// IDs of the open sessions found so far, so that one that ends during the search is not found
    /// twice.
    open: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy)]
enum SearchPhase {
    /// Scanning the open sessions with IDs below this bound.
    Open {
        before: Bound<u64>,
    },
    /// Looking for the ended session at which the previous page stopped. If that session has been
    /// evicted, the search continues from `by_time`, the position found by its end time.
    Seeking {
        page_end: SessionListPosition,
        cursor: HistoryCursor,
        by_time: HistoryCursor,
    },
    Ended(HistoryCursor),
    Done,
}

impl<'a> SessionSearch<'a> {
    pub(super) fn new(log: &'a SessionLog, filter: &'a SessionFilter) -> Self {
        let is_past_open = filter
            .after
            .is_some_and(SessionListPosition::is_at_ended_session);
        let state = log.state.lock();

        // Open sessions never match a filter for failed ones.
        let wants_open = !is_past_open && !filter.failed && !filter.omit_open;
        let phase = if wants_open
            && state
                .counts
                .keys()
                .any(|group| filter.matches_group(*group))
        {
            let before = match filter.after {
                Some(page_end) => Bound::Excluded(page_end.id),
                None => Bound::Unbounded,
            };
            SearchPhase::Open { before }
        } else {
            SearchPhase::after_open_sessions(&state, filter)
        };

        Self {
            log,
            filter,
            phase,
            found: Vec::new(),
            counts: BTreeMap::new(),
            open: BTreeSet::new(),
        }
    }

    /// Examines the next batch of sessions. Returns false once the search is complete.
    pub fn step(&mut self) -> bool {
        let state = self.log.state.lock();
        self.phase = match self.phase {
            SearchPhase::Open { before } => self.scan_open(&state, before),
            SearchPhase::Ended(cursor) => self.scan_ended(&state, cursor),
            SearchPhase::Seeking {
                page_end,
                cursor,
                by_time,
            } => SearchPhase::seek_page_end(&state, page_end, cursor, by_time),
            SearchPhase::Done => SearchPhase::Done,
        };

        // Otherwise, the next step would take the lock again before a waiting session has woken up.
        MutexGuard::unlock_fair(state);
        !matches!(self.phase, SearchPhase::Done)
    }

    /// Completes the search.
    pub fn finish(mut self) -> SearchResult {
        while self.step() {}

        let log = self.log.state.lock();
        let in_scope = log
            .counts
            .iter()
            .filter(|(group, _)| self.filter.is_in_scope(**group));
        let open_local = in_scope.map(|(_, open)| open.local).sum();
        SearchResult {
            sessions: self.found,
            open_local,
        }
    }

    /// Completes a search whose filter has a `count_interval_s`.
    pub fn into_counts(mut self) -> SessionCounts {
        while self.step() {}
        self.counts
    }

    /// Counts a matching session, or adds the result of `copy` to the sessions found.
    fn add_match(
        &mut self,
        record: &SessionRecord,
        is_counted_by_peer: bool,
        copy: impl FnOnce() -> SessionRecord,
    ) {
        let Some(interval_s) = self.filter.count_interval_s else {
            self.found.push(copy());
            return;
        };
        if is_counted_by_peer {
            return;
        }

        let opened_s = record
            .opened
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        *self
            .counts
            .entry((opened_s - opened_s % interval_s, record.outcome.as_str()))
            .or_default() += 1;
    }

    fn scan_open(&mut self, log: &SessionLogState, before: Bound<u64>) -> SearchPhase {
        let mut next = None;
        let remaining = log.open.range((Bound::Unbounded, before));
        for (id, active) in remaining.rev().take(BATCH_SIZE) {
            if self.has_enough() {
                return SearchPhase::Done;
            }

            next = Some(*id);
            if self.filter.matches_group(active.group) && self.filter.matches(&active.record) {
                self.add_match(&active.record, active.is_counted_by_peer(), || {
                    active.current_record()
                });
                self.open.insert(*id);
            }
        }

        match next {
            Some(id) => SearchPhase::Open {
                before: Bound::Excluded(id),
            },
            None => SearchPhase::after_open_sessions(log, self.filter),
        }
    }

    fn scan_ended(&mut self, log: &SessionLogState, mut cursor: HistoryCursor) -> SearchPhase {
        if self.filter.failed {
            cursor = cursor.failures_only();
        }
        for _ in 0..BATCH_SIZE {
            let Some(record) = log.history.next_older(&mut cursor) else {
                return SearchPhase::Done;
            };
            if self.has_enough() {
                return SearchPhase::Done;
            }

            if self.filter.matches(record) && !self.open.contains(&record.id) {
                self.add_match(record, record.is_counted_by_peer, || record.clone());
            }
        }
        SearchPhase::Ended(cursor)
    }

    fn has_enough(&self) -> bool {
        self.filter.count_interval_s.is_none() && self.found.len() >= self.filter.limit
    }
}

impl SearchPhase {
    /// Finds the previous page's last session by ID and time. The time alone is unreliable if the
    /// clock was set back.
    fn seek_page_end(
        log: &SessionLogState,
        page_end: SessionListPosition,
        mut cursor: HistoryCursor,
        mut by_time: HistoryCursor,
    ) -> Self {
        for _ in 0..BATCH_SIZE {
            let Some(record) = log.history.next_older(&mut cursor) else {
                return Self::Ended(by_time);
            };

            let closed = record
                .closed
                .and_then(|closed| closed.duration_since(UNIX_EPOCH).ok());
            let order = closed
                .unwrap_or_default()
                .as_millis()
                .cmp(&page_end.closed_ms.into());

            if order.is_eq() && record.id == page_end.id {
                return Self::Ended(cursor);
            }
            if order.is_gt() {
                by_time = cursor;
            }
        }

        Self::Seeking {
            page_end,
            cursor,
            by_time,
        }
    }

    fn after_open_sessions(log: &SessionLogState, filter: &SessionFilter) -> Self {
        match filter.after {
            _ if !filter.ended => Self::Done,
            Some(page_end) if page_end.is_at_ended_session() => Self::Seeking {
                page_end,
                cursor: log.history.end_cursor(),
                by_time: log.history.end_cursor(),
            },
            _ => Self::Ended(log.history.end_cursor()),
        }
    }
}
