//! Records each session's caller, agent, routing decisions and outcome.
//!
//! The log holds all open sessions, the latest [`MAX_CLOSED`] that closed normally and the latest
//! [`MAX_FAILED`] that failed. The limits are separate, so that a busy resource cannot push out
//! another's failures. Failed sessions also survive a restart. Rejected connections have their own
//! history, in memory only.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU16, Ordering::Relaxed},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use history::SessionHistory;
use live_record::ActiveSession;
use parking_lot::{Mutex, RwLock};
use rejected::RejectionLimits;
use search::BATCH_SIZE;
use traffic::{
    CurrentCounts, EdgeKey, FailureSource, RecentFailure, TrafficHistory, TrafficSample,
};
use warren_core::{
    id::{GatewayId, GroupId},
    status::SessionEvent,
    trace::SpanId,
};
use warren_fleet::{
    registry::{Registry, session_meters::SessionMeters},
    resource_key::ResourceKey,
};
use warren_fs::line_appender::LineAppender;
use warren_store::repository::daily_usage::UnsavedUsage;

mod access_log;
mod advice;
mod failed_sessions_file;
mod filter;
pub mod group_metrics;
mod history;
mod live_record;
mod outcome;
mod record;
mod record_updater;
mod rejected;
mod search;
mod spans;
mod text_search;
pub mod traffic;

pub use access_log::AccessLog;
pub use advice::advice_for_outcome;
pub use filter::{CallerFilter, SessionFilter, SessionListPosition};
pub use outcome::{SessionFailure, SessionOutcome, UnknownOutcome};
pub use record::{SessionAttempt, SessionRecord, SessionUsage};
pub use record_updater::SessionRecorder;
pub use rejected::NO_GROUP;
pub use search::{SessionCounts, SessionSearch};
pub use spans::{ForwardAttempt, SessionTracer};
pub use text_search::TextSearch;

/// Number of normally closed sessions that are retained.
pub const MAX_CLOSED: usize = 10_000;
/// Number of failed sessions that are retained.
pub const MAX_FAILED: usize = 10_000;
/// Number of rejected connections that are retained.
const MAX_REJECTED: usize = 10_000;

/// The open and recently ended sessions of this gateway. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SessionLog {
    state: Arc<Mutex<SessionLogState>>,
    spans: SessionTracer,
    access_log: AccessLog,
    /// Persists failed sessions across restarts.
    failed_log: Option<LineAppender<SessionRecord>>,
    /// The gateway is shutting down, and ends the remaining sessions itself.
    shutting_down: Arc<AtomicBool>,
    /// This gateway's ID, if it has peers.
    gateway: Arc<OnceLock<GatewayId>>,
    /// It has a lock of its own, so that reading it never delays a session.
    traffic: Arc<RwLock<TrafficHistory>>,
    unsaved_usage: Arc<Mutex<UnsavedUsage>>,
}

#[derive(Debug, Default)]
struct SessionLogState {
    last_id: u64,
    open: BTreeMap<u64, ActiveSession>,
    /// Number of open sessions per group. Groups without any are omitted.
    counts: BTreeMap<GroupId, OpenSessions>,
    history: SessionHistory,
    /// Knows each group's tenant.
    registry: Registry,
    rejections: RejectionLimits,
    /// What has not been added to the traffic history yet.
    sample: TrafficSample,
}

impl SessionLogState {
    fn insert_open(&mut self, active: ActiveSession) {
        *self
            .counts
            .entry(active.group)
            .or_default()
            .counter_for(&active) += 1;
        self.open.insert(active.record.id, active);
    }

    /// Adds the record of an ended session to the history, and returns the one that it evicts.
    fn add_ended(&mut self, record: Box<SessionRecord>) -> Option<Box<SessionRecord>> {
        self.history
            .add(self.registry.directory().tenant(record.group), record)
    }

    fn remove_open(&mut self, id: u64) -> Option<ActiveSession> {
        let active = self.open.remove(&id)?;
        let left = self.counts.entry(active.group).or_default();
        *left.counter_for(&active) -= 1;
        if *left == OpenSessions::default() {
            self.counts.remove(&active.group);
        }
        Some(active)
    }
}

impl SessionLog {
    /// `registry` knows which groups belong to one customer, and so share their part of the history.
    pub fn new(spans: SessionTracer, registry: Registry) -> Self {
        let state = SessionLogState {
            registry,
            ..SessionLogState::default()
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            spans,
            ..Self::default()
        }
    }

    /// Appends `@GATEWAY` to the session IDs in messages and logs. Call this if the gateway may
    /// have peers.
    pub fn qualify_ids(&self, gateway: GatewayId) {
        self.gateway.get_or_init(|| gateway);
    }

    /// Returns the ID by which callers and operators know the session with this number.
    pub fn public_id(&self, number: u64) -> String {
        self.gateway.get().map_or_else(
            || number.to_string(),
            |gateway| format!("{number}@{gateway}"),
        )
    }

    pub fn with_access_log(self, access_log: AccessLog) -> Self {
        Self { access_log, ..self }
    }

    /// Loads the failed sessions of earlier runs from the file at `path`, and appends new ones to
    /// it.
    pub fn with_failed_log(self, path: &Path) -> Self {
        let (records, failed_log) = failed_sessions_file::load_and_open(path, SystemTime::now());
        let mut log = self.state.lock();
        log.last_id = records
            .iter()
            .map(|record| record.id)
            .max()
            .unwrap_or_default();
        records
            .into_iter()
            .for_each(|record| drop(log.add_ended(Box::new(record))));
        drop(log);
        Self { failed_log, ..self }
    }

    /// Stops persisting failed sessions. Call this before shutdown resets the remaining ones.
    pub fn stop_persisting_failures(&self) {
        self.shutting_down.store(true, Relaxed);
    }

    /// Waits until the queued access log entries and failed sessions are written.
    pub async fn flush(&self) {
        self.access_log.flush().await;
        if let Some(failed_log) = &self.failed_log {
            failed_log.flush().await;
        }
    }

    /// Returns the matching sessions, open ones first and then newest first. Also returns the total
    /// number of open sessions in the groups of `filter.within`, excluding sessions that peer
    /// gateways forwarded.
    pub fn list(&self, filter: &SessionFilter) -> (Vec<SessionRecord>, usize) {
        self.search(filter).finish()
    }

    /// Like [`Self::list`], but incremental, so that the caller can yield between steps.
    pub fn search<'a>(&'a self, filter: &'a SessionFilter) -> SessionSearch<'a> {
        SessionSearch::new(self, filter)
    }

    pub fn get(&self, id: u64) -> Option<SessionRecord> {
        let open = self
            .state
            .lock()
            .open
            .get(&id)
            .map(ActiveSession::current_record);
        open.or_else(|| {
            self.newest_match(&SessionFilter {
                id: Some(id),
                ..SessionFilter::default()
            })
        })
    }

    fn newest_match(&self, filter: &SessionFilter) -> Option<SessionRecord> {
        self.list(&SessionFilter {
            ended: true,
            limit: 1,
            ..filter.clone()
        })
        .0
        .pop()
    }

    /// Returns the number of sessions that are open or being opened.
    pub fn open_session_count(&self) -> usize {
        self.state.lock().open.len()
    }

    /// Returns what each open session counts toward, by its number.
    pub fn list_usage(&self) -> BTreeMap<u64, SessionUsage> {
        self.state
            .lock()
            .open
            .iter()
            .map(|(id, active)| (*id, active.usage()))
            .collect()
    }

    pub fn last_number(&self) -> u64 {
        self.state.lock().last_id
    }

    /// Makes later sessions' numbers greater than `number`.
    pub fn skip_numbers_to(&self, number: u64) {
        let mut state = self.state.lock();
        state.last_id = state.last_id.max(number);
    }

    /// Forgets the sessions that have ended. A successor has read the failed ones from their file.
    pub fn clear_history(&self) {
        self.state.lock().history = SessionHistory::default();
    }

    /// Returns the number of open sessions per group.
    pub fn open_sessions_by_group(&self) -> BTreeMap<GroupId, OpenSessions> {
        self.state.lock().counts.clone()
    }

    /// Returns whether sessions are being traced.
    pub fn is_tracing(&self) -> bool {
        self.spans.is_enabled()
    }

    /// Creates the session record for a caller that has just connected, and adds it to the session
    /// list.
    pub fn begin(
        &self,
        key: &ResourceKey,
        meters: &Arc<SessionMeters>,
        caller: SocketAddr,
        trace: [u8; 16],
    ) -> SessionRecorder {
        let recorder =
            self.new_recorder(key, meters.label.clone(), Some(meters), None, caller, trace);
        recorder.publish_as_open();
        recorder
    }

    /// Starts the record of a session that the gateway opens for itself. It is neither listed nor
    /// traced.
    pub fn begin_internal(
        &self,
        key: &ResourceKey,
        meters: &Arc<SessionMeters>,
        caller: SocketAddr,
    ) -> SessionRecorder {
        let label = meters.label.clone();
        let mut recorder =
            self.new_recorder(key, label, Some(meters), None, caller, rand::random());
        recorder.is_internal = true;
        recorder
    }

    /// Like [`Self::begin`], for a session that a peer gateway forwarded. The record enters the
    /// session list only once an agent is tried, because the peer already lists the session and
    /// retries while there is no agent.
    ///
    /// `parent_span` is the peer's span for the forwarding attempt.
    pub fn begin_forwarded(
        &self,
        key: &ResourceKey,
        label: Arc<str>,
        caller: SocketAddr,
        trace: [u8; 16],
        parent_span: SpanId,
    ) -> SessionRecorder {
        self.new_recorder(key, label, None, Some(parent_span), caller, trace)
    }

    /// Creates a recorder whose session is not in the session list yet. `meters` is set for a local
    /// session, and `parent_span` for a forwarded one.
    fn new_recorder(
        &self,
        key: &ResourceKey,
        label: Arc<str>,
        meters: Option<&Arc<SessionMeters>>,
        parent_span: Option<SpanId>,
        caller: SocketAddr,
        trace: [u8; 16],
    ) -> SessionRecorder {
        let id = {
            let mut log = self.state.lock();
            log.last_id += 1;
            log.last_id
        };

        let active = ActiveSession {
            record: Box::new(SessionRecord::new(id, key.clone(), caller, trace)),
            group: key.group,
            meters: meters.cloned(),
            meter: None,
            gate: None,
            label,
            parent_span,
            bytes_before_reuse: (0, 0),
            compressed_bytes_before_reuse: 0,
            bytes_in_metrics: (0, 0),
            is_counted_as_opened: false,
        };

        let unlisted = Mutex::new(Some(active));
        SessionRecorder {
            log: self.clone(),
            id,
            trace,
            unlisted,
            origin_id: None,
            is_internal: false,
            drop_is_disconnect: false.into(),
            http_status: AtomicU16::new(0),
        }
    }
}

/// The number of one group's sessions that are open or being opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenSessions {
    /// Sessions of callers that connected to this gateway.
    pub(crate) local: usize,
    /// Sessions that peer gateways forwarded.
    pub(crate) forwarded: usize,
}

impl OpenSessions {
    /// Returns the counter that this session belongs to.
    fn counter_for(&mut self, active: &ActiveSession) -> &mut usize {
        if active.is_local() {
            &mut self.local
        } else {
            &mut self.forwarded
        }
    }
}

/// Feeds the byte metrics and the traffic history from the sessions' counters.
///
/// Open sessions are read periodically, and each session once more when it ends, so copying data
/// does no extra work.
impl SessionLog {
    /// Adds what has happened since the last call to the byte metrics and to the traffic history,
    /// and reports the resources whose open sessions still get data.
    pub fn sample_traffic(&self, now_s: u64, group_exists: impl Fn(GroupId) -> bool) {
        let mut from = Some(0);
        let mut responding = BTreeSet::new();
        // Work in batches, so that the lock is not held for long.
        while let Some(first) = from.take() {
            let log = &mut *self.state.lock();
            for (id, active) in log.open.range_mut(first..).take(BATCH_SIZE) {
                let (_, received) = active.bytes_in_metrics;
                if let Some(edge) = active.count_progress(&mut log.sample) {
                    edge.sessions += 1;
                }
                // The first bytes have been judged already, and may have been a refusal.
                if received > 0 && active.bytes_in_metrics.1 > received {
                    responding.insert((active.group, active.record.resource.clone()));
                }
                from = Some(id + 1);
            }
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
    fn count_ended(&mut self, sample: &mut TrafficSample, is_listed: bool) {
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
    fn to_recent_failure(&self, is_listed: bool) -> RecentFailure {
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

#[cfg(test)]
mod tests;
