//! Looks through the sessions in pieces. Every session that opens or ends needs the log's lock, so nobody may hold it for as
//! long as it takes to look at all of them.

use std::collections::BTreeSet;

use super::{SessionFilter, SessionLog, SessionRecord, ended::Place};

/// Records that are looked at before the lock is given up.
pub(super) const PIECE: usize = 1_000;

/// A search that goes on with each [`step`](Self::step). Finds the newest first, open ones before ended ones.
#[derive(Debug)]
pub struct Search<'a> {
    log: &'a SessionLog,
    filter: &'a SessionFilter,
    at: At,
    found: Vec<SessionRecord>,
    /// Open sessions among those found. One that ends meanwhile must not be found again.
    open: BTreeSet<u64>,
    /// Open sessions of the gateway's own callers, in the groups that the filter is bound to.
    own: usize,
}

#[derive(Debug, Clone, Copy)]
enum At {
    /// Open sessions with lower ids than this.
    Open(u64),
    Ended(Place),
    Done,
}

impl<'a> Search<'a> {
    pub(super) fn new(log: &'a SessionLog, filter: &'a SessionFilter) -> Self {
        let (at, found, open) = (At::Open(u64::MAX), Vec::new(), BTreeSet::new());
        Self { log, filter, at, found, open, own: 0 }
    }

    /// Looks at some more sessions. False once there is nothing more to look at.
    pub fn step(&mut self) -> bool {
        let log = self.log;
        let log = log.lock();
        self.at = match self.at {
            // No open session has failed, and their total is known.
            At::Open(_) if self.filter.failed && self.filter.ended && self.filter.within.is_none() => {
                At::Ended(log.ended.newest())
            }
            At::Open(before) => {
                let mut next = None;
                for (id, live) in log.open.range(..before).rev().take(PIECE) {
                    next = Some(*id);
                    self.own += usize::from(live.is_own() && self.filter.is_bound_to(live.record.group));
                    if self.found.len() < self.filter.limit && self.filter.takes(&live.record) {
                        self.found.push(live.now());
                        self.open.insert(*id);
                    }
                }
                let is_full = self.found.len() >= self.filter.limit;
                match next {
                    // The total is known without a look at each.
                    _ if is_full && self.filter.within.is_none() => At::Done,
                    Some(next) => At::Open(next),
                    None if self.filter.ended && !is_full => At::Ended(log.ended.newest()),
                    None => At::Done,
                }
            }
            At::Ended(mut place) => {
                let mut looked = 0;
                loop {
                    let Some(record) = log.ended.older(&mut place) else { break At::Done };
                    if self.filter.takes(record) && !self.open.contains(&record.id) {
                        self.found.push(record.clone());
                    }
                    looked += 1;
                    if self.found.len() >= self.filter.limit {
                        break At::Done;
                    }
                    if looked == PIECE {
                        break At::Ended(place);
                    }
                }
            }
            At::Done => return false,
        };
        if self.filter.within.is_none() {
            self.own = log.own;
        }
        !matches!(self.at, At::Done)
    }

    /// What was found, and how many of the gateway's own callers have a session open.
    pub fn finish(mut self) -> (Vec<SessionRecord>, usize) {
        while self.step() {}
        (self.found, self.own)
    }
}
