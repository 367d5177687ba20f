//! Access to the traffic history, filtered by a user's scope.

use parking_lot::RwLockReadGuard;
use warren_records::{
    NO_GROUP, SessionLog,
    traffic::{GroupHistory, HistoryRange, RecentFailure, Timeline, TrafficHistory, TrafficSeries},
};
use warren_store::Scope;

use super::scoped_store::ListedGroup;

/// A read lock on this gateway's traffic history.
#[derive(Debug)]
pub(crate) struct ScopedTraffic<'a> {
    history: RwLockReadGuard<'a, TrafficHistory>,
    sessions: &'a SessionLog,
    scope: &'a Scope,
}

impl<'a> ScopedTraffic<'a> {
    pub(super) fn new(sessions: &'a SessionLog, scope: &'a Scope) -> Self {
        Self {
            history: sessions.traffic().read(),
            sessions,
            scope,
        }
    }

    /// Returns a group's history, or `None` if it has none.
    pub(crate) fn group(&self, group: &ListedGroup) -> Option<&GroupHistory> {
        self.history.group(group.id)
    }

    /// Returns the traffic of all groups together, if the scope is global.
    pub(crate) fn total(&self) -> Option<&TrafficSeries> {
        (*self.scope == Scope::All).then(|| self.history.total())
    }

    /// Returns the rejections of callers that named no known resource, if the scope is global.
    pub(crate) fn failures_without_group(&self) -> &[RecentFailure] {
        if *self.scope != Scope::All {
            return &[];
        }

        let history = self.history.group(NO_GROUP);
        history.map(GroupHistory::failures).unwrap_or_default()
    }

    pub(crate) fn timeline(&self, range: HistoryRange) -> Timeline {
        self.history.timeline(range)
    }

    /// Returns how many seconds the current counts cover.
    pub(crate) fn current_window_s(&self) -> u64 {
        self.history.current_window_s()
    }

    /// Returns the ID by which operators know the session with this number.
    pub(crate) fn session_id(&self, number: u64) -> String {
        self.sessions.public_id(number)
    }
}
