//! Feeds the byte metrics and the traffic history from the sessions' counters.
//!
//! Open sessions are read periodically, and each session once more when it ends, so copying data
//! does no extra work.

use std::time::UNIX_EPOCH;

use parking_lot::RwLock;
use warren_core::id::GroupId;

use super::{NO_GROUP, SessionLog, SessionRecord, live_record::ActiveSession, search::BATCH_SIZE};
use crate::sessions::traffic::{
    EdgeKey, EdgeSample, FailureSource, RecentFailure, TrafficHistory, TrafficSample,
};

impl SessionLog {
    /// Adds what has happened since the last call to the byte metrics and to the traffic history.
    pub fn sample_traffic(&self, now_s: u64, group_exists: impl Fn(GroupId) -> bool) {
        let mut from = Some(0);
        // Work in batches, so that the lock is not held for long.
        while let Some(first) = from.take() {
            let log = &mut *self.state.lock();
            for (id, active) in log.open.range_mut(first..).take(BATCH_SIZE) {
                if let Some(edge) = active.count_progress(&mut log.sample) {
                    edge.sessions += 1;
                }
                from = Some(id + 1);
            }
        }
        let sample = std::mem::take(&mut self.state.lock().sample);
        self.traffic.write().record(sample, now_s, |group| {
            group == NO_GROUP || group_exists(group)
        });
    }

    /// Returns the traffic history of all groups.
    pub fn traffic(&self) -> &RwLock<TrafficHistory> {
        &self.traffic
    }

    /// Adds a failure that has no session record to the traffic history.
    pub fn record_failure(&self, group: GroupId, failure: RecentFailure) {
        self.state.lock().sample.add_failure(group, failure);
    }
}

impl ActiveSession {
    /// Counts the rest of a session whose record has its outcome. `is_listed` says whether the
    /// record is kept.
    pub(super) fn count_ended(&mut self, sample: &mut TrafficSample, is_listed: bool) {
        let Some(edge) = self.count_progress(sample) else {
            return;
        };
        if self.record.outcome.is_failure() {
            edge.counts.traffic.failed += 1;
            sample.add_failure(self.group, self.record.to_recent_failure(is_listed));
        }
    }

    /// Counts what the session has done since the last call. Returns its edge, or `None` if the
    /// session belongs in a peer gateway's history.
    fn count_progress<'a>(&mut self, sample: &'a mut TrafficSample) -> Option<&'a mut EdgeSample> {
        let (bytes_to_target, bytes_to_caller) = self.update_byte_metrics();
        if self.is_counted_by_peer() {
            return None;
        }
        let is_open = self.meter.is_some();
        let key = EdgeKey {
            agent: self.record.member,
            resource: self.record.resource.clone(),
        };
        let edge = sample.edge(self.group, key);
        let counts = &mut edge.counts;
        counts.traffic.bytes_to_target += bytes_to_target;
        counts.traffic.bytes_to_caller += bytes_to_caller;
        // Until then, the session may still move to another agent.
        if !self.is_counted_as_opened && (is_open || self.record.closed.is_some()) {
            self.is_counted_as_opened = true;
            counts.traffic.opened += 1;
            if let Some(attempt) = self.record.attempts.last().filter(|_| is_open) {
                counts.connected += 1;
                counts.connect_us += (attempt.after + attempt.took).as_micros() as u64;
            }
        }
        Some(edge)
    }
}

impl SessionRecord {
    /// Describes a failed session or a rejected connection. `is_listed` says whether the record is
    /// kept.
    pub(super) fn to_recent_failure(&self, is_listed: bool) -> RecentFailure {
        let closed = self
            .closed
            .unwrap_or(self.opened)
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        RecentFailure {
            source: if self.outcome.is_rejection() {
                FailureSource::Caller
            } else {
                FailureSource::Session
            },
            resource: (self.group != NO_GROUP).then(|| self.resource.clone()),
            reason: self.outcome.as_str().to_owned(),
            message: self.detail.clone(),
            count: 1,
            last_ms: closed.as_millis() as u64,
            session: is_listed.then_some(self.id),
            actor: self.caller_name.clone().filter(|name| !name.is_empty()),
        }
    }
}
