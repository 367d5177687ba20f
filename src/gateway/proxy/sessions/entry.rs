//! Writes the record of one session.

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

/// The record of a running session. If it is dropped without [`Entry::end`], the session counts as stopped by
/// the gateway.
#[derive(Debug)]
pub struct Entry {
    pub(super) log: SessionLog,
    pub(super) id: u64,
    pub(super) trace: [u8; 16],
    /// The record until it is listed.
    pub(super) draft: Mutex<Option<Live>>,
    /// Opened before its caller has come. It is listed with its caller, and never without one.
    pub(super) is_ahead: bool,
    /// A drop without an end means that the caller has left.
    pub(super) by_caller: AtomicBool,
}

impl Entry {
    pub fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn trace(&self) -> [u8; 16] {
        self.trace
    }

    /// Sets the caller's name, as its token has it.
    pub(crate) fn called_by(&self, name: Arc<str>) {
        self.note(|live| live.record.caller_name = Some(name));
    }

    /// Notes what the caller asks for, such as `POST /reindex`. The record's detail begins with it, however the session ends.
    pub(crate) fn asks_for(&self, request: String) {
        self.note(|live| live.record.detail = request);
    }

    /// The caller has come for whom the session was opened ahead.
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

    /// The session is tried on `member`, called `name` in its group.
    pub(crate) fn tries(&self, member: AgentId, name: String) {
        if !self.is_ahead {
            self.show();
        }
        self.note(|live| {
            live.record.member = Some(member);
            live.record.member_name = name;
        });
    }

    /// The session was not opened on the member that was tried last.
    pub(crate) fn attempted(&self, attempt: Attempt) {
        self.note(|live| live.attempted(attempt));
    }

    /// The session is open on the member that was tried last; `meter` counts its bytes from here on.
    pub(crate) fn carried(&self, attempt: Attempt, meter: Arc<Meter>) {
        let note = |live: &mut Live| {
            live.attempted(attempt);
            live.meter = Some(meter);
        };
        if self.is_ahead { self.note(note) } else { self.opened(note) }
    }

    /// As [`Self::carried`], over what was open for earlier ones. `meter` has counted their bytes.
    pub(crate) fn carried_on(&self, attempt: Attempt, meter: Arc<Meter>) {
        self.opened(|live| {
            live.attempted(attempt);
            live.before = (meter.sent(), meter.received());
            live.meter = Some(meter);
        });
    }

    /// The session is open on another gateway, which has the record of its member.
    pub(crate) fn passed_on(&self, gateway: GatewayId, meter: Arc<Meter>) {
        self.opened(|live| {
            (live.record.member, live.record.member_name) = (None, format!("via {gateway}"));
            live.meter = Some(meter);
        });
    }

    /// Another gateway was asked.
    pub(crate) fn asked(&self, asked: &PassedOn) {
        if self.log.spans.follows(self.trace) {
            self.log.spans.passed_on(TraceId(self.trace), self.id, asked);
        }
    }

    /// Updates the record, listed or not.
    fn note(&self, note: impl FnOnce(&mut Live)) {
        if let Some(live) = self.draft.lock().as_mut() {
            return note(live);
        }
        if let Some(live) = self.log.state.lock().open.get_mut(&self.id) {
            note(live);
        }
    }

    /// Marks the session as open; `note` updates its record.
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
        // When the gateway stops, it would push out what people will look for.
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
