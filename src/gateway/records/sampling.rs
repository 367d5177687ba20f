//! Feeds the byte metrics and the traffic history from the sessions' counters.
//!
//! Open sessions are read periodically, and each session once more when it ends, so copying data
//! does no extra work.

use std::{collections::BTreeSet, time::UNIX_EPOCH};

use parking_lot::RwLock;
use warren_core::{
    id::{GroupId, Name},
    status::SessionEvent,
};
use warren_store::repository::daily_usage::UnsavedUsage;

use super::{
    NO_GROUP, SessionLog, SessionRecord,
    live_record::{ActiveSession, ByteCounts},
    search::BATCH_SIZE,
    traffic::{
        CurrentCounts, EdgeKey, FailureSource, RecentFailure, TrafficHistory, TrafficSample,
    },
};

impl SessionLog {
    /// Adds what has happened since the last call to the byte metrics and to the traffic history,
    /// and reports the resources whose open sessions still get data.
    pub fn sample_traffic(&self, now_s: u64, group_exists: impl Fn(GroupId) -> bool) {
        // Work in batches, so that the lock is not held for long.
        let mut responding = BTreeSet::new();
        let mut first = 0;
        while let Some(last) = self.sample_batch(first, &mut responding) {
            first = last + 1;
        }

        let registry = self.state.lock().registry.clone();
        for (group, resource) in responding {
            registry.record_session_event(group, &resource, SessionEvent::Continued);
        }

        let sample = std::mem::take(&mut self.state.lock().sample);
        sample.add_to_usage(&mut self.unsaved_usage.lock(), now_s);
        self.traffic.write().record(sample, now_s, |group| {
            group == NO_GROUP || group_exists(group)
        });
    }

    /// Samples a batch of the open sessions from number `first` on, and adds the resources that
    /// still send data to `responding`. Returns the number of the batch's last session, if any.
    fn sample_batch(&self, first: u64, responding: &mut BTreeSet<(GroupId, Name)>) -> Option<u64> {
        let log = &mut *self.state.lock();
        let mut last = None;
        for (id, active) in log.open.range_mut(first..).take(BATCH_SIZE) {
            let received = active.bytes_in_metrics.to_caller;
            if let Some(edge) = active.count_progress(&mut log.sample) {
                edge.sessions += 1;
            }

            // The first bytes have been judged already, and may have been a refusal.
            if received > 0 && active.bytes_in_metrics.to_caller > received {
                responding.insert((active.group, active.record.resource.clone()));
            }
            last = Some(*id);
        }
        last
    }

    /// Returns the usage that has been sampled since the last call.
    pub fn take_usage(&self) -> UnsavedUsage {
        std::mem::take(&mut self.unsaved_usage.lock())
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
            edge.counts.failed += 1;
            sample.add_failure(self.group, self.record.to_recent_failure(is_listed));
        }
    }

    /// Counts what the session has done since the last call. Returns its edge, or `None` if the
    /// session belongs in a peer gateway's history.
    fn count_progress<'a>(
        &mut self,
        sample: &'a mut TrafficSample,
    ) -> Option<&'a mut CurrentCounts> {
        let ByteCounts {
            to_target: bytes_to_target,
            to_caller: bytes_to_caller,
        } = self.update_byte_metrics();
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
        counts.bytes_to_target += bytes_to_target;
        counts.bytes_to_caller += bytes_to_caller;

        // Until then, the session may still move to another agent.
        if !self.is_counted_as_opened && (is_open || self.record.closed.is_some()) {
            self.is_counted_as_opened = true;
            counts.opened += 1;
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
