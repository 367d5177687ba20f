//! Updates one session's record as the session progresses.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Instant, SystemTime},
};

use parking_lot::Mutex;
use warren_core::{
    id::{AgentId, GatewayId},
    trace::TraceId,
};
use warren_tunnel::Meter;

use super::{Attempt, Failure, Outcome, PassedOn, SessionLog, kept, live::Live};

/// A handle for updating a running session's record. Dropping it without calling [`SessionRecorder::end`]
/// records a gateway shutdown or a caller disconnect.
#[derive(Debug)]
pub struct Entry {
    pub(super) log: SessionLog,
    pub(super) id: u64,
    pub(super) trace: [u8; 16],
    /// Holds the record until it is listed.
    pub(super) draft: Mutex<Option<Live>>,
    /// The session was pre-opened, and is listed only once it has a caller.
    pub(super) is_ahead: bool,
    /// Dropping the recorder means that the caller disconnected.
    pub(super) by_caller: AtomicBool,
}

impl Entry {
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn trace(&self) -> [u8; 16] {
        self.trace
    }

    /// Sets the name of the caller that the token was issued to.
    pub(crate) fn called_by(&self, name: Arc<str>) {
        self.note(|live| live.record.caller_name = Some(name));
    }

    /// Sets a summary of the request, such as `POST /reindex`. The record's detail starts with it, whatever
    /// the outcome.
    pub(crate) fn asks_for(&self, request: String) {
        self.note(|live| live.record.detail = request);
    }

    /// Assigns a pre-opened session to a caller, and lists it.
    pub(crate) fn taken_by(&self, caller: SocketAddr) {
        self.note(|live| (live.record.caller, live.record.opened) = (caller, SystemTime::now()));
        self.show();
        self.opened(|_| {});
    }

    pub(crate) fn ends_with_its_caller(&self) {
        self.by_caller.store(true, Relaxed);
    }

    pub(crate) fn caller_name(&self) -> String {
        let mut name = None;
        self.note(|live| name.clone_from(&live.record.caller_name));
        name.as_deref().unwrap_or_default().to_owned()
    }

    /// Records that the session is being tried on this agent.
    pub(crate) fn tries(&self, member: AgentId, name: String) {
        if !self.is_ahead {
            self.show();
        }
        self.note(|live| {
            live.record.member = Some(member);
            live.record.member_name = name;
        });
    }

    /// Records a failed attempt.
    pub(crate) fn attempted(&self, attempt: Attempt) {
        self.note(|live| live.attempted(attempt));
    }

    /// Records the successful attempt. `meter` counts the session's bytes from here on.
    pub(crate) fn carried(&self, attempt: Attempt, meter: Arc<Meter>) {
        let note = |live: &mut Live| {
            live.attempted(attempt);
            live.meter = Some(meter);
        };
        if self.is_ahead { self.note(note) } else { self.opened(note) }
    }

    /// Like [`Self::record_opened`], for a reused session. Bytes that `meter` has already counted are
    /// excluded.
    pub(crate) fn carried_on(&self, attempt: Attempt, meter: Arc<Meter>) {
        self.opened(|live| {
            live.attempted(attempt);
            live.before = (meter.sent(), meter.received());
            live.meter = Some(meter);
        });
    }

    /// Records that a peer gateway accepted the session. The peer records which agent carries it.
    pub(crate) fn passed_on(&self, gateway: GatewayId, meter: Arc<Meter>) {
        self.opened(|live| {
            (live.record.member, live.record.member_name) = (None, format!("via {gateway}"));
            live.meter = Some(meter);
        });
    }

    /// Emits the span for an attempt to forward the session, if it is traced.
    pub(crate) fn asked(&self, asked: &PassedOn) {
        if self.log.spans.follows(self.trace) {
            self.log.spans.passed_on(TraceId(self.trace), self.id, asked);
        }
    }

    /// Updates the record, whether or not it is listed yet.
    fn note(&self, note: impl FnOnce(&mut Live)) {
        if let Some(live) = self.draft.lock().as_mut() {
            return note(live);
        }
        if let Some(live) = self.log.state.lock().open.get_mut(&self.id) {
            note(live);
        }
    }

    /// Updates the record of a session that has just opened, and emits the spans of its attempts.
    fn opened(&self, note: impl FnOnce(&mut Live)) {
        let followed = self.log.spans.follows(self.trace);
        let mut log = self.log.state.lock();
        let Some(live) = log.open.get_mut(&self.id) else { return };
        note(live);
        let story = followed.then(|| live.story());
        drop(log);
        if let Some(story) = story {
            self.log.spans.opened(&story);
        }
    }

    /// Records the session's outcome, and moves it to the history.
    pub fn end(self, outcome: Outcome, detail: String) {
        self.close(outcome, detail);
    }

    pub(super) fn show(&self) {
        let draft = self.draft.lock().take();
        if let Some(live) = draft {
            self.log.state.lock().enter(live);
        }
    }

    fn close(&self, outcome: Outcome, detail: String) {
        let closed = Some(SystemTime::now());
        let followed = self.log.spans.follows(self.trace);
        let mut log = self.log.state.lock();
        let Some(mut live) = log.leave(self.id) else { return };
        live.count();
        (live.record.bytes_up, live.record.bytes_down) = live.carried();
        let asked = &live.record.detail;
        let detail = if detail.starts_with(asked) { detail } else { format!("{asked}: {detail}") };
        (live.record.closed, live.record.outcome, live.record.detail) = (closed, outcome, detail);
        let is_rejection = outcome.is_rejection();
        let is_listed = !is_rejection || log.rejections.admit(&mut live.record, Instant::now());
        let story = (followed && is_listed).then(|| live.story());
        let line = if is_listed { self.log.lines.of(&live) } else { None };
        // Sessions that fail during shutdown would push out the failures that operators look for.
        let keeps = outcome.is_failure() && !is_rejection && !self.log.stops.load(Relaxed);
        let kept = self.log.kept.as_ref().filter(|_| keeps);
        let kept = kept.map(|kept| (kept, kept::short(&live.record)));
        let oldest = if is_listed { log.ended.add(live.record) } else { None };
        drop(log);
        if let Some((kept, record)) = kept {
            kept.add(record);
        }
        if let Some(meters) = &live.meters {
            meters.ended(outcome.as_str());
        }
        if let Some(story) = story {
            if live.meter.is_none() {
                self.log.spans.opened(&story);
            }
            self.log.spans.ended(&story);
        }
        if let Some(line) = line {
            self.log.lines.tell(line);
        }
        drop(oldest);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let (failure, detail) = match self.by_caller.load(Relaxed) {
            true => (Failure::CallerGone, "caller disconnected before the session opened"),
            false => (Failure::Stopping, "gateway shut down"),
        };
        self.close(Outcome::NotOpened(failure), detail.to_owned());
    }
}
