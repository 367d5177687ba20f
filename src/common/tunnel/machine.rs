//! The sans-I/O state machine of one tunnel.
//!
//! [`Tunnel`] has four kinds of methods:
//! - **inputs**: `handle_frame`, `handle_timeout` (at [`Tunnel::poll_timeout`]) and `handle_connection_lost`
//! - **application operations**: `open`, `accept`, `reject`, `send`, `recv`, `finish`, `reset`, `release`,
//!   `drain` and `close`
//! - **outputs**: `poll_event` after every call, and `poll_transmit` whenever the connection is writable
//! - getters
//!
//! ```text
//!              hello received              close(), a protocol error,            close frame sent
//!  Handshaking ────────────────▶ Ready ── silence, a timeout ──────▶ Closing ────────────────▶ Closed
//!     └──────────────────────────────────────────▲                       peer's close, lost() ─────▲
//!
//!  a session:      open / Open frame            OpenAck ok             both fins consumed, released
//!  (gateway)     ─────────────────▶ Opening ─────────────▶ Open ──────────────────────────────────▶ gone
//!  (agent)       ─────────────────▶ Offered ─ accept() ──▶ Open          reset by either side ─────▶ gone
//! ```
//! Sessions can outlive their tunnel. A [`Bundle`] holds all tunnels between two processes and moves sessions
//! between them.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    hash::{BuildHasherDefault, Hasher},
    time::{Duration, Instant},
};

use crate::{
    budget::Budget,
    frame::{CloseReason, Frame, Hello, OpenResult, ResetReason, SessionKind},
    session::{CreditDue, Session},
};

mod bundle;
mod config;
mod entry;
mod event;
mod liveness;
mod moving;
mod operations;
mod receive;
#[cfg(test)]
mod tests;
mod timeouts;
mod transmit;

pub use bundle::{Bundle, TunnelKey};
pub(crate) use config::PACKET;
pub use config::{Config, Liveness, Role};
use entry::{Entry, Lane, SessionPhase};
pub use event::{Event, NotSent, ProtocolError, Received, Refusal};
use liveness::Pulse;
use moving::Upcall;
pub(crate) use timeouts::STILL_OPEN;
use transmit::Lanes;

/// Maximum number of queued resets and rejections that are sent before a close frame. The close ends all
/// other sessions anyway.
const FAREWELLS_MAX: usize = 1024;

/// One side of a tunnel. The [module documentation](self) explains how to drive it.
#[derive(Debug)]
pub struct Tunnel {
    config: Config,
    role: Role,
    hello: Hello,
    peer: Option<Hello>,
    phase: Phase,
    budget: Budget,
    sessions: HashMap<u64, Entry, BuildHasherDefault<IdHasher>>,
    /// The highest session ID opened on this tunnel. An unknown ID up to this one is a session that has
    /// ended. A higher one is a protocol error.
    last_opened: u64,
    /// The number of sessions whose open is not acknowledged yet.
    unanswered: usize,
    /// The number of resource sessions. A drain waits only for these.
    resource_sessions: usize,
    open_deadlines: BTreeSet<(Instant, u64)>,
    pulse: Pulse,
    hello_by: Instant,
    /// Sessions with a delayed credit. All of them are sent together at `credit_deadline`.
    credit_later: Vec<u64>,
    credit_at: Option<Instant>,
    drain: Option<Drain>,
    peer_draining: bool,
    premature_resets: (Instant, u32),
    lanes: Lanes,
    frames_in: u64,
    events: VecDeque<Event>,
    /// Whether sessions move to another tunnel when this one fails.
    keeps: bool,
    /// Events for the bundle to handle.
    upcalls: Vec<Upcall>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Greeting,
    Ready,
    /// The close frame has not been sent yet.
    Closing,
    Closed,
}

#[derive(Debug)]
struct Drain {
    at: Instant,
    done: bool,
}

impl Tunnel {
    /// Creates a tunnel with its hello queued for sending. `budget` must be exclusive to this tunnel.
    pub fn new(config: Config, role: Role, mut hello: Hello, budget: Budget, now: Instant) -> Self {
        hello.window = config.window_initial;
        hello.max_frame = config.max_frame;
        Self {
            role,
            hello,
            peer: None,
            phase: Phase::Greeting,
            budget,
            sessions: HashMap::default(),
            last_opened: 0,
            unanswered: 0,
            resource_sessions: 0,
            open_deadlines: BTreeSet::new(),
            pulse: Pulse::new(&config, now),
            hello_by: now + config.hello_within,
            credit_later: Vec::new(),
            credit_at: None,
            drain: None,
            peer_draining: false,
            premature_resets: (now, 0),
            lanes: Lanes::new(Frame::Hello(hello)),
            frames_in: 0,
            events: VecDeque::new(),
            keeps: false,
            upcalls: Vec::new(),
            config,
        }
    }

    /// Returns the oldest pending event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Whether [`Self::poll_event`] would return an event.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// The numbers of frames received and sent.
    pub fn frames(&self) -> (u64, u64) {
        (self.frames_in, self.lanes.frames())
    }

    /// The peer's hello, once received.
    pub fn peer(&self) -> Option<&Hello> {
        self.peer.as_ref()
    }

    /// Which side of the tunnel this is.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The tunnel's limits and timeouts.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The peer's health. An ended tunnel is always `Dead`.
    pub fn liveness(&self) -> Liveness {
        if self.is_ended() { Liveness::Dead } else { self.pulse.liveness() }
    }

    /// The smoothed round-trip time, or `None` before the first pong.
    pub fn rtt(&self) -> Option<Duration> {
        self.pulse.rtt()
    }

    /// The number of sessions, including pending opens.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// The number of opens that are not acknowledged yet.
    pub fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Whether this side has started a drain.
    pub fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    /// Whether the peer has announced a drain.
    pub fn is_peer_draining(&self) -> bool {
        self.peer_draining
    }

    /// Whether the handshake is complete and the tunnel has not ended.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Whether the tunnel has stopped carrying sessions. A close frame may still need to be sent.
    pub fn is_ended(&self) -> bool {
        matches!(self.phase, Phase::Closing | Phase::Closed)
    }

    /// Whether the tunnel has ended, but this session's data all arrived and can still be read.
    pub fn outlives(&self, id: u64) -> bool {
        self.sessions.get(&id).is_some_and(|entry| entry.phase == SessionPhase::Lost)
    }

    /// Whether the tunnel has nothing left to send, so that the connection can be closed.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    fn insert(&mut self, id: u64, kind: SessionKind, phase: SessionPhase) {
        let send_window = self.peer.map_or(0, |peer| peer.window);
        let session = Session::new(send_window, self.config.window_initial, self.budget.clone());
        self.put(id, Entry::new(session, kind, phase));
    }

    /// Adds a new or migrated session.
    fn put(&mut self, id: u64, entry: Entry) {
        if let Some(deadline) = entry.phase.open_deadline() {
            self.open_deadlines.insert((deadline, id));
        }
        self.unanswered += usize::from(entry.phase.is_unanswered());
        self.resource_sessions += usize::from(entry.kind == SessionKind::Resource);
        self.last_opened = self.last_opened.max(id);
        self.sessions.insert(id, entry);
    }

    /// Changes a session's phase, and updates the counters and deadlines that depend on it.
    fn change(&mut self, id: u64, phase: SessionPhase) {
        let Some(entry) = self.sessions.get_mut(&id) else { return };
        let before = std::mem::replace(&mut entry.phase, phase);
        if let Some(deadline) = before.open_deadline() {
            self.open_deadlines.remove(&(deadline, id));
        }
        if let Some(deadline) = phase.open_deadline() {
            self.open_deadlines.insert((deadline, id));
        }
        self.unanswered -= usize::from(before.is_unanswered());
        self.unanswered += usize::from(phase.is_unanswered());
    }

    /// Removes and returns a session.
    fn take(&mut self, id: u64) -> Option<Entry> {
        self.sessions.get(&id)?;
        // `set_phase` updates the counters.
        let phase = self.sessions[&id].phase;
        self.change(id, SessionPhase::Open);
        let mut entry = self.sessions.remove(&id)?;
        entry.phase = phase;
        self.resource_sessions -= usize::from(entry.kind == SessionKind::Resource);
        if self.sessions.is_empty() && self.sessions.capacity() > 1024 {
            self.sessions.shrink_to_fit();
        }
        Some(entry)
    }

    fn remove(&mut self, id: u64) {
        self.take(id);
        self.check_drained();
    }

    /// Removes a session once both directions have completed and the application has released it.
    fn remove_if_over(&mut self, id: u64) {
        if self.sessions.get(&id).is_some_and(|entry| entry.released && entry.session.is_over()) {
            if self.keeps && self.role == Role::Agent {
                self.upcalls.push(Upcall::Over { session: id });
            }
            self.remove(id);
        }
    }

    /// Resets a session, and notifies both the peer and the application.
    fn cut(&mut self, id: u64, reason: ResetReason, detail: &str) {
        self.lanes.push_control(Frame::Reset { session: id, reason, detail: detail.to_owned() });
        self.remove(id);
        self.events.push_back(Event::Reset {
            session: id,
            reason,
            detail: detail.to_owned(),
            by_peer: false,
        });
    }

    fn check_drained(&mut self) {
        if let Some(drain) = self.drain.as_mut().filter(|drain| !drain.done)
            && self.resource_sessions == 0
        {
            drain.done = true;
            self.events.push_back(Event::Drained { cut: 0 });
        }
    }

    /// Ends the tunnel, with a close frame if `send_close` is set. Sessions and their queued data are
    /// dropped, unless they are left for the bundle to resume. Resets that are already queued go out before
    /// the close frame.
    fn end(&mut self, reason: CloseReason, detail: &str, by_peer: bool, say_so: bool) {
        if self.is_ended() {
            if !say_so {
                self.phase = Phase::Closed;
            }
            return;
        }
        self.phase = if say_so { Phase::Closing } else { Phase::Closed };
        let faulty = reason == CloseReason::ProtocolError;
        for id in self.lanes.opens() {
            if let Some(entry) = self.sessions.get_mut(&id) {
                entry.unasked = true;
            }
        }
        self.lanes.clear(if say_so && !faulty { FAREWELLS_MAX } else { 0 });
        let mut ids: Vec<u64> = self.sessions.keys().copied().collect();
        ids.sort_unstable();
        if self.keeps {
            if reason.keeps_sessions() {
                ids.retain(|id| self.sessions[id].kind != SessionKind::Resource);
            }
            self.upcalls.push(Upcall::Ended { reason });
        }
        if let Some(drain) = self.drain.as_mut().filter(|drain| !drain.done) {
            drain.done = true;
            let moved = self.keeps && reason.keeps_sessions();
            let cut = if moved { 0 } else { self.resource_sessions };
            self.events.push_back(Event::Drained { cut });
        }
        if say_so {
            self.lanes.push_control(Frame::Close { reason, detail: detail.to_owned() });
        }
        let cause = reason.of_sessions();
        ids.retain(|id| self.sessions[id].phase != SessionPhase::Lost);
        for session in ids {
            let keep = self.sessions.get(&session).is_some_and(|entry| !entry.released && entry.is_whole());
            if keep {
                self.change(session, SessionPhase::Lost);
            } else {
                self.remove(session);
            }
            self.events.push_back(Event::Reset {
                session,
                reason: cause,
                detail: detail.to_owned(),
                by_peer: false,
            });
        }
        self.events.push_back(Event::Closed { reason, detail: detail.to_owned(), by_peer });
    }

    /// Schedules a credit for the session, if one is due and not scheduled yet.
    fn list_credit(&mut self, id: u64, now: Instant) {
        let Some(entry) = self.sessions.get_mut(&id).filter(|entry| entry.phase == SessionPhase::Open) else {
            return;
        };
        let due = entry.session.credit_due();
        if due == entry.credit_listed {
            return;
        }
        match (entry.credit_listed, due) {
            (_, CreditDue::Now) => {
                entry.credit_listed = due;
                self.lanes.push_credit(id);
            }
            (CreditDue::No, CreditDue::Later) => {
                entry.credit_listed = due;
                self.credit_later.push(id);
                self.credit_at.get_or_insert(now + self.config.credit_delay);
            }
            _ => {}
        }
    }

    fn refuse_frame(&mut self, session: u64, result: OpenResult, detail: &str) {
        let detail = detail.to_owned();
        self.lanes.push_control(Frame::OpenAck { session, result, window: 0, detail, preface: 0 });
    }
}

/// A fast hasher for sequential session IDs. An authenticated gateway chooses the IDs, so no secret key is
/// needed. It also makes iteration order deterministic.
#[derive(Debug, Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }
}
