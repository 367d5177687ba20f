//! Updates one session's record as the session progresses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, Ordering::Relaxed},
    },
    time::{Instant, SystemTime},
};

use parking_lot::Mutex;
use warren_core::{
    id::{AgentId, GatewayId, Name},
    trace::TraceId,
};
use warren_fleet::registry::session_meters::SessionMeters;
use warren_net::{log_sampling::failed_session_sampler, sampled};
use warren_protocols::idle_gate::IdleGate;
use warren_tunnel::SessionMeter;

use super::{
    ForwardAttempt, SessionAttempt, SessionFailure, SessionLog, SessionOutcome, SessionRecord,
    access_log::AccessLogEntry,
    failed_sessions_file,
    live_record::{ActiveSession, ByteCounts},
    spans::TracedSession,
};

/// A handle for updating a running session's record. Dropping it without calling
/// [`SessionRecorder::end`] records a gateway shutdown or a caller disconnect.
#[derive(Debug)]
pub struct SessionRecorder {
    pub(super) log: SessionLog,
    pub(super) id: u64,
    pub(super) trace: [u8; 16],
    /// Holds the session's record until it is added to the session list.
    pub(super) unlisted: Mutex<Option<ActiveSession>>,
    /// The session's ID on the peer gateway that has forwarded it.
    pub origin_id: Option<String>,
    /// The gateway opened the session for itself, so it is neither listed nor traced.
    pub(super) is_internal: bool,
    /// Whether dropping the recorder records a caller disconnect, rather than a gateway shutdown.
    pub(super) drop_is_disconnect: AtomicBool,
    /// 0 without a response. It is here so that setting it takes no lock.
    pub(super) http_status: AtomicU16,
}

impl SessionRecorder {
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the session ID that appears in the caller's errors and in gateway and agent logs.
    pub fn public_id(&self) -> String {
        self.origin_id
            .clone()
            .unwrap_or_else(|| self.log.public_id(self.id))
    }

    pub fn trace(&self) -> [u8; 16] {
        self.trace
    }

    /// Sets the name of the caller that the token was issued to.
    pub fn set_caller_name(&self, name: Arc<str>) {
        self.update(|active| active.record.caller_name = Some(name));
    }

    /// Sets a summary of the request, such as `POST /reindex`. The record's detail starts with it,
    /// whatever the outcome.
    pub fn set_request_summary(&self, request: String) {
        self.update(|active| active.record.detail = request);
    }

    /// Lets the session's record show its activity.
    pub fn set_gate(&self, gate: IdleGate) {
        self.update(|active| active.gate = Some(gate));
    }

    pub fn set_http_status(&self, status: u16) {
        self.http_status.store(status, Relaxed);
    }

    pub fn treat_drop_as_disconnect(&self) {
        self.drop_is_disconnect.store(true, Relaxed);
    }

    pub fn caller_name(&self) -> String {
        let name = self.read(|record| record.caller_name.clone());
        name.flatten().as_deref().unwrap_or_default().to_owned()
    }

    /// Returns how messages to the caller refer to the session's agent. Only authenticated callers
    /// get its name.
    pub fn agent_label(&self) -> String {
        let label = self.read(|record| {
            let has_name = record.member.is_some() && !record.member_name.is_empty();
            let may_reveal = has_name && authenticated_name(record).is_some();
            may_reveal.then(|| format!("agent {}", record.member_name))
        });
        label.flatten().unwrap_or_else(|| "the agent".to_owned())
    }

    /// Records that the session is being tried on this agent.
    pub fn record_attempt_started(&self, member: AgentId, name: String, targets: Arc<[String]>) {
        if !self.is_internal {
            self.publish_as_open();
        }
        self.update(|active| {
            active.record.member = Some(member);
            active.record.member_name = name;
            active.record.targets = targets;
        });
    }

    /// Records a failed attempt.
    pub fn record_failed_attempt(&self, attempt: SessionAttempt) {
        self.update(|active| active.push_attempt(attempt));
    }

    /// Records the successful attempt. `meter` counts the session's bytes from here on.
    pub fn record_opened(&self, attempt: SessionAttempt, meter: Arc<SessionMeter>) {
        let change = |active: &mut ActiveSession| {
            active.push_attempt(attempt);
            active.meter = Some(meter);
        };
        if self.is_internal {
            self.update(change)
        } else {
            self.update_and_emit_attempt_spans(change)
        }
    }

    /// Like [`Self::record_opened`], for a reused session. Bytes that `meter` has already counted
    /// are excluded.
    pub fn record_reused(&self, attempt: SessionAttempt, meter: Arc<SessionMeter>) {
        self.update_and_emit_attempt_spans(|active| {
            active.push_attempt(attempt);
            active.bytes_before_reuse = ByteCounts::of(&meter);
            active.compressed_bytes_before_reuse = meter.compressed();
            active.meter = Some(meter);
        });
    }

    /// Records that a peer gateway accepted the session. The peer records which agent carries it.
    pub fn record_forwarded(&self, gateway: GatewayId, meter: Arc<SessionMeter>) {
        self.update_and_emit_attempt_spans(|active| {
            active.record.member = None;
            active.record.member_name = format!("via {gateway}");
            active.meter = Some(meter);
        });
    }

    /// Emits the span for an attempt to forward the session, if it is traced.
    pub fn record_forward_attempt(&self, attempt: &ForwardAttempt) {
        if self.log.spans.is_sampled(self.trace) {
            self.log
                .spans
                .emit_forward_span(TraceId(self.trace), self.id, attempt);
        }
    }

    /// Reads the record, whether or not it is listed yet. Returns `None` once the session has ended.
    fn read<T>(&self, read: impl FnOnce(&SessionRecord) -> T) -> Option<T> {
        if let Some(active) = self.unlisted.lock().as_ref() {
            return Some(read(&active.record));
        }

        let log = self.log.state.lock();
        log.open.get(&self.id).map(|active| read(&active.record))
    }

    /// Updates the record, whether or not it is listed yet.
    fn update(&self, change: impl FnOnce(&mut ActiveSession)) {
        if let Some(active) = self.unlisted.lock().as_mut() {
            return change(active);
        }
        if let Some(active) = self.log.state.lock().open.get_mut(&self.id) {
            change(active);
        }
    }

    /// Updates the record of a session that has just opened, and emits the spans of its attempts.
    fn update_and_emit_attempt_spans(&self, change: impl FnOnce(&mut ActiveSession)) {
        let is_sampled = self.log.spans.is_sampled(self.trace);
        let mut log = self.log.state.lock();
        let Some(active) = log.open.get_mut(&self.id) else {
            return;
        };
        change(active);
        let traced = is_sampled.then(|| active.to_traced_session());
        drop(log);
        if let Some(traced) = traced {
            self.log.spans.emit_attempt_spans(&traced);
        }
    }

    /// Records the session's outcome, and moves it to the history.
    pub fn end(self, outcome: SessionOutcome, detail: String) {
        self.close(outcome, detail);
    }

    pub(super) fn publish_as_open(&self) {
        let unlisted = self.unlisted.lock().take();
        if let Some(active) = unlisted {
            self.log.state.lock().insert_open(active);
        }
    }

    /// Like [`Self::end`]. Later calls of either have no effect.
    pub fn close(&self, outcome: SessionOutcome, detail: String) {
        let closed = SystemTime::now();
        let is_sampled = self.log.spans.is_sampled(self.trace);

        let mut log = self.log.state.lock();
        let Some(mut active) = log.remove_open(self.id) else {
            return;
        };

        // The request's path must not reach metrics.
        let error = outcome.is_failure().then(|| detail.clone());
        self.finish_record(&mut active, outcome, detail, closed);

        let is_listed =
            !outcome.is_rejection() || log.rejections.admit(&mut active.record, Instant::now());
        active.count_ended(&mut log.sample, is_listed);
        let mut report = self.prepare_report(&active, outcome);
        if is_listed {
            report.traced = is_sampled.then(|| active.to_traced_session());
            report.access_log_entry = self.log.access_log.entry_for(&active);
        }

        let event = active
            .failure_event(error.as_deref().unwrap_or_default())
            .map(|event| (log.registry.clone(), active.record.resource.clone(), event));
        let evicted = if is_listed {
            log.add_ended(active.record)
        } else {
            None
        };
        drop(log);

        // The gateway that forwarded a session may try it elsewhere, and reports its end itself.
        if let Some((registry, resource, event)) = event
            && active.meters.is_some()
        {
            registry.record_session_event(active.group, &resource, event);
        }

        self.emit_report(report, &active.label, active.meters.as_deref());
        drop(evicted);
    }

    /// Returns what is reported about an ended session, whether or not it enters the history.
    fn prepare_report(&self, active: &ActiveSession, outcome: SessionOutcome) -> EndReport {
        let record = &active.record;

        // Sessions that fail during shutdown would push out the failures that operators look for.
        let should_persist = self.log.failed_log.is_some()
            && outcome.is_failure()
            && !outcome.is_rejection()
            && !self.log.shutting_down.load(Relaxed);

        EndReport {
            outcome,
            has_opened: active.meter.is_some(),
            failure: outcome.is_failure().then(|| FailureSummary::of(record)),
            persisted: should_persist.then(|| failed_sessions_file::truncate_candidates(record)),
            traced: None,
            access_log_entry: None,
        }
    }

    /// Writes the logs, metrics and spans of an ended session. The session log must be unlocked.
    fn emit_report(&self, report: EndReport, group: &str, meters: Option<&SessionMeters>) {
        if let Some(failure) = report.failure {
            self.log_failure(group, report.outcome, failure);
        }
        if let (Some(failed_log), Some(record)) = (&self.log.failed_log, report.persisted) {
            failed_log.append(record);
        }
        if let Some(meters) = meters {
            meters.count_ended(report.outcome.as_str());
        }

        if let Some(traced) = report.traced {
            // A session that has opened emitted the spans of its attempts then.
            if !report.has_opened {
                self.log.spans.emit_attempt_spans(&traced);
            }
            self.log.spans.emit_session_span(&traced);
        }
        if let Some(entry) = report.access_log_entry {
            self.log.access_log.write(entry);
        }
    }

    fn log_failure(&self, group: &str, outcome: SessionOutcome, failure: FailureSummary) {
        let FailureSummary {
            resource,
            caller,
            detail,
        } = failure;
        sampled!(
            in failed_session_sampler(caller.is_some()),
            info,
            session = %self.public_id(),
            group,
            %resource,
            caller = caller.as_deref(),
            trace_id = %TraceId(self.trace),
            reason = outcome.as_str(),
            detail,
            "session failed"
        );
    }

    /// Fills in the fields of the record that are known only once the session has ended.
    fn finish_record(
        &self,
        active: &mut ActiveSession,
        outcome: SessionOutcome,
        detail: String,
        closed: SystemTime,
    ) {
        let bytes = active.bytes_transferred();
        active.record.bytes_up = bytes.to_target;
        active.record.bytes_down = bytes.to_caller;
        active.record.compressed_bytes = active.compressed_bytes();

        let request = &active.record.detail;
        active.record.detail = if detail.starts_with(request) {
            detail
        } else {
            format!("{request}: {detail}")
        };

        active.record.closed = Some(closed);
        active.record.outcome = outcome;
        active.record.http_status = match self.http_status.load(Relaxed) {
            0 => None,
            status => Some(status),
        };
        active.record.is_counted_by_peer = active.is_counted_by_peer();
    }
}

/// What is reported about an ended session. It is gathered while the session log is locked, and
/// written afterward.
struct EndReport {
    outcome: SessionOutcome,
    has_opened: bool,
    failure: Option<FailureSummary>,
    /// The record for the file of failed sessions.
    persisted: Option<Box<SessionRecord>>,
    traced: Option<TracedSession>,
    access_log_entry: Option<Box<AccessLogEntry>>,
}

/// What is logged about a failed session, once the session log is unlocked.
struct FailureSummary {
    resource: Name,
    caller: Option<Arc<str>>,
    detail: String,
}

impl FailureSummary {
    fn of(record: &SessionRecord) -> Self {
        Self {
            resource: record.resource.clone(),
            caller: authenticated_name(record).cloned(),
            detail: record.detail.clone(),
        }
    }
}

/// Returns the caller's name, unless the caller is anonymous.
fn authenticated_name(record: &SessionRecord) -> Option<&Arc<str>> {
    record.caller_name.as_ref().filter(|name| !name.is_empty())
}

impl Drop for SessionRecorder {
    fn drop(&mut self) {
        let (failure, detail) = if self.drop_is_disconnect.load(Relaxed) {
            (
                SessionFailure::CallerDisconnected,
                "caller disconnected before the session opened",
            )
        } else {
            (SessionFailure::Stopping, "gateway shut down")
        };
        self.close(SessionOutcome::NotOpened(failure), detail.to_owned());
    }
}
