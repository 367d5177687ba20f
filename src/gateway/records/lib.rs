//! Records each session's caller, agent, routing decisions and outcome.
//!
//! The log holds all open sessions, the latest [`MAX_CLOSED`] that closed normally and the latest
//! [`MAX_FAILED`] that failed. The limits are separate, so that a busy resource cannot push out
//! another's failures. Failed sessions also survive a restart. Rejected connections have their own
//! history, in memory only.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU16, Ordering::Relaxed},
    },
    time::SystemTime,
};

use history::SessionHistory;
use live_record::{ActiveSession, ByteCounts};
use parking_lot::{Mutex, RwLock};
use rejected::RejectionLimits;
use traffic::{TrafficHistory, TrafficSample};
use warren_core::{
    id::{GatewayId, GroupId},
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
mod sampling;
mod search;
mod spans;
mod text_search;
pub mod traffic;

pub use access_log::AccessLog;
pub use advice::advice_for_outcome;
pub use filter::{CallerFilter, SessionFilter, SessionListPosition};
pub use outcome::{RejectionReason, SessionFailure, SessionOutcome, UnknownOutcome};
pub use record::{SessionAttempt, SessionRecord, SessionUsage};
pub use record_updater::SessionRecorder;
pub use rejected::{
    NO_GROUP, REASON_INVALID_TOKEN, REASON_LOCKED, REASON_NOT_ALLOWED, REASON_PORT_CLOSED,
    REASON_STORE_UNAVAILABLE, REASON_TOKEN_EXPIRED,
};
pub use search::{SearchResult, SessionCounts, SessionSearch};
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

/// Where a session comes from.
enum SessionOrigin<'a> {
    /// A caller that connected to this gateway.
    Caller(&'a Arc<SessionMeters>),
    /// The gateway itself.
    Internal(&'a Arc<SessionMeters>),
    /// A peer gateway.
    Forwarded {
        label: Arc<str>,
        parent_span: SpanId,
    },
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
        for record in records {
            log.add_ended(Box::new(record));
        }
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
        let result = self.search(filter).finish();
        (result.sessions, result.open_local)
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
        let filter = SessionFilter {
            ended: true,
            limit: 1,
            ..filter.clone()
        };
        self.search(&filter).finish().sessions.pop()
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
        let recorder = self.new_recorder(key, SessionOrigin::Caller(meters), caller, trace);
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
        self.new_recorder(key, SessionOrigin::Internal(meters), caller, rand::random())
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
        let origin = SessionOrigin::Forwarded { label, parent_span };
        self.new_recorder(key, origin, caller, trace)
    }

    /// Creates a recorder whose session is not in the session list yet.
    fn new_recorder(
        &self,
        key: &ResourceKey,
        origin: SessionOrigin<'_>,
        caller: SocketAddr,
        trace: [u8; 16],
    ) -> SessionRecorder {
        let id = {
            let mut log = self.state.lock();
            log.last_id += 1;
            log.last_id
        };

        let is_internal = matches!(origin, SessionOrigin::Internal(_));
        let (label, meters, parent_span) = match origin {
            SessionOrigin::Caller(meters) | SessionOrigin::Internal(meters) => {
                (meters.label.clone(), Some(meters.clone()), None)
            }
            SessionOrigin::Forwarded { label, parent_span } => (label, None, Some(parent_span)),
        };
        let active = ActiveSession {
            record: Box::new(SessionRecord::new(id, key.clone(), caller, trace)),
            group: key.group,
            meters,
            meter: None,
            gate: None,
            label,
            parent_span,
            bytes_before_reuse: ByteCounts::default(),
            compressed_bytes_before_reuse: 0,
            bytes_in_metrics: ByteCounts::default(),
            is_counted_as_opened: false,
        };

        let unlisted = Mutex::new(Some(active));
        SessionRecorder {
            log: self.clone(),
            id,
            trace,
            unlisted,
            origin_id: None,
            is_internal,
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

#[cfg(test)]
mod tests;
