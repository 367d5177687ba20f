//! Searches the session log in batches. Opening or ending any session needs the log's lock, so a search must
//! not hold it for long.

use std::{collections::BTreeSet, time::UNIX_EPOCH};

use super::{Log, Mark, SessionFilter, SessionLog, SessionRecord, ended::Place};

/// Number of records examined each time the lock is taken.
pub(super) const PIECE: usize = 1_000;

/// An incremental search that advances with each [`step`](Self::step). Finds open sessions first, then ended
/// ones, newest first.
#[derive(Debug)]
pub struct Search<'a> {
    log: &'a SessionLog,
    filter: &'a SessionFilter,
    at: At,
    found: Vec<SessionRecord>,
    /// IDs of the open sessions found so far, so that one that ends during the search is not found twice.
    open: BTreeSet<u64>,
}

#[derive(Debug, Clone, Copy)]
enum At {
    /// Scanning the open sessions with IDs below this one.
    Open(u64),
    /// Looking for the ended session at which the previous page stopped. `by_time` is the fallback position
    /// if it has been evicted.
    Seeking {
        mark: Mark,
        place: Place,
        by_time: Place,
    },
    Ended(Place),
    Done,
}

impl<'a> Search<'a> {
    pub(super) fn new(log: &'a SessionLog, filter: &'a SessionFilter) -> Self {
        let is_behind_open = filter.after.is_some_and(|mark| mark.closed_ms > 0);
        let now = log.state.lock();
        // Open sessions never match a filter for failed ones.
        let at = if !is_behind_open
            && !filter.failed
            && now.counts.keys().any(|group| filter.takes_from(*group))
        {
            At::Open(filter.after.map_or(u64::MAX, |mark| mark.id))
        } else {
            At::after_the_open(&now, filter)
        };
        Self { log, filter, at, found: Vec::new(), open: BTreeSet::new() }
    }

    /// Examines the next batch of sessions. Returns false once the search is complete.
    pub fn step(&mut self) -> bool {
        let log = self.log;
        self.at = match self.at {
            At::Open(before) => self.among_open(&log.state.lock(), before),
            At::Ended(place) => self.among_ended(&log.state.lock(), place),
            At::Seeking { mark, place, by_time } => At::seek(&log.state.lock(), mark, place, by_time),
            At::Done => At::Done,
        };
        !matches!(self.at, At::Done)
    }

    /// Completes the search. Returns the matching sessions, and the number of open sessions of local callers.
    pub fn finish(mut self) -> (Vec<SessionRecord>, usize) {
        while self.step() {}
        let log = self.log.state.lock();
        let bound = log.counts.iter().filter(|(group, _)| self.filter.is_bound_to(**group));
        (self.found, bound.map(|(_, open)| open.own).sum())
    }

    fn among_open(&mut self, log: &Log, before: u64) -> At {
        let mut next = None;
        for (id, live) in log.open.range(..before).rev().take(PIECE) {
            if self.is_full() {
                return At::Done;
            }
            next = Some(*id);
            if self.filter.takes_from(live.group) && self.filter.takes(&live.record) {
                self.found.push(live.now());
                self.open.insert(*id);
            }
        }
        next.map_or_else(|| At::after_the_open(log, self.filter), At::Open)
    }

    fn among_ended(&mut self, log: &Log, mut place: Place) -> At {
        if self.filter.failed {
            place = place.among_failed();
        }
        for _ in 0..PIECE {
            let Some(record) = log.ended.older(&mut place).filter(|_| !self.is_full()) else {
                return At::Done;
            };
            if self.filter.takes(record) && !self.open.contains(&record.id) {
                self.found.push(record.clone());
            }
        }
        At::Ended(place)
    }

    fn is_full(&self) -> bool {
        self.found.len() >= self.filter.limit
    }
}

impl At {
    /// Finds the previous page's last session by ID and time. The time alone is unreliable if the clock was
    /// set back.
    fn seek(log: &Log, mark: Mark, mut place: Place, mut by_time: Place) -> Self {
        for _ in 0..PIECE {
            let Some(record) = log.ended.older(&mut place) else { return Self::Ended(by_time) };
            let closed = record.closed.and_then(|closed| closed.duration_since(UNIX_EPOCH).ok());
            let order = closed.unwrap_or_default().as_millis().cmp(&mark.closed_ms.into());
            if order.is_eq() && record.id == mark.id {
                return Self::Ended(place);
            }
            if order.is_gt() {
                by_time = place;
            }
        }
        Self::Seeking { mark, place, by_time }
    }

    fn after_the_open(log: &Log, filter: &SessionFilter) -> Self {
        match filter.after {
            _ if !filter.ended => Self::Done,
            Some(mark) if mark.closed_ms > 0 => {
                Self::Seeking { mark, place: log.ended.newest(), by_time: log.ended.newest() }
            }
            _ => Self::Ended(log.ended.newest()),
        }
    }
}
