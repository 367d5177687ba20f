//! The table of this agent's open sessions, and of those that have ended recently.
//!
//! Every session is entered here, which audits its start and its end. The table also serves the
//! status page, resets the sessions that a new rule forbids, and describes them to a successor in a
//! hot restart.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use warren_agent_records::{
    audit_log::{
        AuditEntry, AuditLog, AuditedSession, SessionTarget, session_summary::SessionSummary,
    },
    time::now_ms,
};
use warren_core::{config::ResourceKind, message_formatting::truncate, trace::TraceId};
use warren_tunnel::{
    IncomingSession, OpenRequest, ResetReason, SessionMeter, SessionResetter, SessionStream,
    frame::MAX_DETAIL_LEN,
};

use super::grant::SessionGrant;

/// Maximum number of ended sessions to remember. Failed sessions are also kept in a second list of
/// this size, so that successful ones cannot displace them.
const MAX_ENDED_SESSIONS: usize = 50;

/// The session lists on the status page, each newest first.
#[derive(Debug, Serialize)]
pub(crate) struct SessionLists {
    #[serde(rename = "active_sessions")]
    sessions: Vec<SessionRecord>,
    #[serde(rename = "recent_sessions")]
    ended: Vec<SessionRecord>,
    #[serde(rename = "failed_sessions")]
    failed: Vec<SessionRecord>,
}

#[derive(Debug, Clone, Serialize)]
struct SessionRecord {
    id: u64,
    #[serde(flatten)]
    info: SessionInfo,
    #[serde(flatten)]
    summary: SessionSummary,
}

#[derive(Debug, Clone, Serialize)]
struct SessionInfo {
    resource: Box<str>,
    /// The caller's address, as reported by the gateway.
    caller_address: Box<str>,
    caller_name: Box<str>,
    /// When the session opened, in milliseconds since the Unix epoch.
    #[serde(
        rename = "start_time",
        serialize_with = "warren_agent_records::time::serialize_rfc3339"
    )]
    opened_ms: u64,
    #[serde(serialize_with = "serialize_trace_id")]
    trace_id: TraceId,
}

/// An open session, as a lingering process describes it to its successor.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportedSession {
    pub(super) grant: Arc<SessionGrant>,
    caller_address: Box<str>,
    caller_name: Box<str>,
    opened_ms: u64,
    trace_id: [u8; 16],
}

/// The bytes that a session has carried so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ByteCounts {
    to_target: u64,
    to_caller: u64,
}

/// The registry of open and recently ended sessions. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct SessionTracker {
    table: Arc<Mutex<SessionTable>>,
    audit_log: AuditLog,
}

#[derive(Debug, Default)]
struct SessionTable {
    last_id: u64,
    sessions: BTreeMap<u64, OpenSession>,
    /// The open sessions of this process's predecessors, whose IDs are all lower.
    lingering: BTreeMap<u64, (SessionInfo, ByteCounts)>,
    ended: VecDeque<SessionRecord>,
    failed: VecDeque<SessionRecord>,
}

#[derive(Debug)]
struct OpenSession {
    info: SessionInfo,
    meter: Arc<SessionMeter>,
    grant: Arc<SessionGrant>,
    resetter: SessionResetter,
    audit: AuditedSession,
}

/// Keeps a session listed as open until dropped.
#[derive(Debug)]
pub(super) struct TrackedSession {
    tracker: SessionTracker,
    id: u64,
}

impl SessionTracker {
    pub(super) fn new(audit_log: AuditLog) -> Self {
        Self {
            table: Arc::default(),
            audit_log,
        }
    }

    /// Accepts the session and lists it as open.
    pub(super) fn accept(
        &self,
        incoming: IncomingSession,
        kind: &ResourceKind,
        grant: Arc<SessionGrant>,
    ) -> (TrackedSession, SessionStream) {
        let info = SessionInfo::from_request(incoming.request());
        let mut target = SessionTarget::new(
            incoming.request(),
            grant.resource.clone(),
            kind,
            grant.address,
        );
        let session = incoming.accept();

        let mut table = self.table.lock();
        let id = table.next_id();
        target.session = id;
        let audit = AuditedSession::open(&self.audit_log, target);
        let open = OpenSession {
            info,
            meter: session.meter(),
            grant,
            resetter: session.resetter(),
            audit,
        };
        table.sessions.insert(id, open);

        (
            TrackedSession {
                tracker: self.clone(),
                id,
            },
            session,
        )
    }

    /// Returns what each open session uses, with a handle that ends it.
    pub(super) fn list_grants(&self) -> Vec<(Arc<SessionGrant>, SessionResetter)> {
        self.table
            .lock()
            .sessions
            .values()
            .map(|open| (open.grant.clone(), open.resetter.clone()))
            .collect()
    }

    pub(super) fn last_id(&self) -> u64 {
        self.table.lock().last_id
    }

    pub(super) fn skip_to(&self, id: u64) {
        self.table.lock().last_id = id;
    }

    /// Returns the progress of each of this process's own open sessions.
    pub(super) fn list_byte_counts(&self) -> BTreeMap<u64, ByteCounts> {
        self.table
            .lock()
            .sessions
            .iter()
            .map(|(id, open)| (*id, open.byte_counts()))
            .collect()
    }

    pub(super) fn export(&self, id: u64) -> Option<ExportedSession> {
        let table = self.table.lock();
        let open = table.sessions.get(&id)?;
        let SessionInfo {
            caller_address,
            caller_name,
            opened_ms,
            trace_id,
            ..
        } = open.info.clone();
        Some(ExportedSession {
            grant: open.grant.clone(),
            caller_address,
            caller_name,
            opened_ms,
            trace_id: trace_id.0,
        })
    }

    /// Ends one of this process's own sessions because it is no longer allowed.
    pub(super) fn revoke(&self, id: u64, detail: &str) {
        let resetter = self
            .table
            .lock()
            .sessions
            .get(&id)
            .map(|open| open.resetter.clone());
        if let Some(resetter) = resetter {
            resetter.reset(ResetReason::Revoked, detail);
        }
    }

    /// Lists a predecessor's session as open.
    pub(super) fn import(&self, id: u64, session: ExportedSession) -> TrackedSession {
        let ExportedSession {
            grant,
            caller_address,
            caller_name,
            opened_ms,
            trace_id,
        } = session;
        let resource = grant.resource.as_str().into();
        let info = SessionInfo {
            resource,
            caller_address,
            caller_name,
            opened_ms,
            trace_id: TraceId(trace_id),
        };

        self.table
            .lock()
            .lingering
            .insert(id, (info, ByteCounts::default()));
        TrackedSession {
            tracker: self.clone(),
            id,
        }
    }

    /// Records the progress of a predecessor's session.
    pub(super) fn set_byte_counts(&self, id: u64, bytes: ByteCounts) {
        if let Some((_, known)) = self.table.lock().lingering.get_mut(&id) {
            *known = bytes;
        }
    }

    /// Records a session that was rejected or canceled before it opened.
    pub(super) fn record_rejected(&self, request: &OpenRequest, summary: SessionSummary) {
        self.audit_log.record(AuditEntry::SessionRefused {
            resource: request.name.clone(),
            summary: summary.clone(),
            gateway_claims: request.into(),
        });
        let mut table = self.table.lock();
        let id = table.next_id();
        table.push_ended(SessionRecord {
            id,
            info: SessionInfo::from_request(request),
            summary,
        });
    }

    /// Returns the current lists, with at most `max` open sessions.
    pub(super) fn list(&self, max: usize) -> SessionLists {
        let table = self.table.lock();
        let own = table
            .sessions
            .iter()
            .rev()
            .map(|(id, open)| (*id, &open.info, open.byte_counts()));
        let lingering = table
            .lingering
            .iter()
            .rev()
            .map(|(id, (info, bytes))| (*id, info, *bytes));

        let open = own
            .chain(lingering)
            .take(max)
            .map(|(id, info, bytes)| SessionRecord {
                id,
                info: info.clone(),
                summary: SessionSummary::in_progress(bytes.to_target, bytes.to_caller),
            });

        SessionLists {
            sessions: open.collect(),
            ended: table.ended.clone().into(),
            failed: table.failed.clone().into(),
        }
    }
}

impl TrackedSession {
    pub(super) fn audit(&self) -> Option<AuditedSession> {
        self.tracker
            .table
            .lock()
            .sessions
            .get(&self.id)
            .map(|open| open.audit.clone())
    }

    pub(super) fn finish(self, summary: SessionSummary) {
        let mut table = self.tracker.table.lock();
        if let Some(OpenSession { info, audit, .. }) = table.sessions.remove(&self.id) {
            audit.close(summary.clone());
            table.push_ended(SessionRecord {
                id: self.id,
                info,
                summary,
            });
        }
    }
}

impl Drop for TrackedSession {
    fn drop(&mut self) {
        let mut table = self.tracker.table.lock();
        table.sessions.remove(&self.id);
        table.lingering.remove(&self.id);
    }
}

impl OpenSession {
    fn byte_counts(&self) -> ByteCounts {
        ByteCounts {
            to_target: self.meter.received(),
            to_caller: self.meter.sent(),
        }
    }
}

impl SessionTable {
    const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn push_ended(&mut self, mut record: SessionRecord) {
        record.summary.detail = truncate(&record.summary.detail, MAX_DETAIL_LEN).into_owned();
        if record.summary.is_failure() {
            self.failed.push_front(record.clone());
            self.failed.truncate(MAX_ENDED_SESSIONS);
        }
        self.ended.push_front(record);
        self.ended.truncate(MAX_ENDED_SESSIONS);
    }
}

impl SessionInfo {
    fn from_request(request: &OpenRequest) -> Self {
        Self {
            resource: request.name.as_str().into(),
            caller_address: request.caller.as_str().into(),
            caller_name: request.caller_name.as_str().into(),
            opened_ms: now_ms(),
            trace_id: TraceId(request.trace),
        }
    }
}

fn serialize_trace_id<S: serde::Serializer>(
    trace: &TraceId,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(trace)
}

#[cfg(test)]
mod tests {
    use warren_tunnel::OpenResult;

    use super::*;

    #[test]
    fn failed_sessions_have_their_own_bounded_list() {
        let dir = tempfile::tempdir().unwrap();
        let open = SessionTracker::new(AuditLog::open(dir.path(), &Default::default()).unwrap());
        let request = OpenRequest::echo();
        for summary in [
            SessionSummary::rejected(OpenResult::Busy, &"x".repeat(9_000)),
            SessionSummary::canceled(),
        ] {
            (0..=MAX_ENDED_SESSIONS).for_each(|_| open.record_rejected(&request, summary.clone()));
        }
        let SessionLists { ended, failed, .. } = open.list(1);
        assert_eq!(
            (ended.len(), ended[0].id, failed.len(), failed[0].id),
            (MAX_ENDED_SESSIONS, 102, MAX_ENDED_SESSIONS, 51)
        );
        assert!(failed[0].summary.detail.len() < 2 * MAX_DETAIL_LEN);
    }
}
