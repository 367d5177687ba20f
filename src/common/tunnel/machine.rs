//! The protocol of one tunnel, without sockets, tasks or clock.
//!
//! The methods of [`Tunnel`] are of four kinds:
//! - **inputs**: `handle_frame` for each frame of the peer, `handle_timeout` when [`Tunnel::poll_timeout`] is
//!   reached, `lost` when the connection is broken;
//! - **operations** of the application: `open`, `accept`, `refuse`, `send`, `recv`, `finish`, `reset`,
//!   `release`, `drain`, `close`;
//! - **polls**, after any of these: `poll_event` until it gives `None`, and `poll_transmit` whenever the
//!   connection can take bytes;
//! - plain getters.
//!
//! ```text
//!              hello received              close(), a protocol error,            close frame sent
//!  Greeting ───────────────────▶ Ready ── silence, a timeout ──────▶ Closing ────────────────▶ Closed
//!     └──────────────────────────────────────────▲                       peer's close, lost() ─────▲
//!
//!  a session:      open / Open frame            OpenAck ok             both fins consumed, released
//!  (gateway)     ─────────────────▶ Opening ─────────────▶ Open ──────────────────────────────────▶ gone
//!  (agent)       ─────────────────▶ Offered ─ accept() ──▶ Open          reset by either side ─────▶ gone
//! ```
//! Sessions can outlive their tunnel: [`Bundle`] holds the tunnels of one pair of processes and moves
//! sessions between them.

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

/// Most resets and refusals that are sent before a close frame. The close itself ends all other sessions.
const FAREWELLS_MAX: usize = 1024;

/// One side of a tunnel. The [module](self) explains how to drive it.
#[derive(Debug)]
pub struct Tunnel {
    config: Config,
    role: Role,
    hello: Hello,
    peer: Option<Hello>,
    phase: Phase,
    budget: Budget,
    sessions: HashMap<u64, Entry, BuildHasherDefault<IdHasher>>,
    /// Highest session id opened here. An unknown id up to it belongs to an old session; a higher one is an
    /// error.
    last_opened: u64,
    /// Sessions whose open is not answered yet.
    unanswered: usize,
    /// Sessions that a drain waits for.
    resource_sessions: usize,
    open_deadlines: BTreeSet<(Instant, u64)>,
    pulse: Pulse,
    hello_by: Instant,
    /// Sessions with a credit that can wait. All these credits are sent together at `credit_at`.
    credit_later: Vec<u64>,
    credit_at: Option<Instant>,
    drain: Option<Drain>,
    peer_draining: bool,
    premature_resets: (Instant, u32),
    lanes: Lanes,
    frames_in: u64,
    events: VecDeque<Event>,
    /// Sessions move to another tunnel when this one breaks.
    keeps: bool,
    /// Requests to the bundle.
    upcalls: Vec<Upcall>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Greeting,
    Ready,
    /// The close frame is not sent yet.
    Closing,
    Closed,
}

#[derive(Debug)]
struct Drain {
    at: Instant,
    done: bool,
}

impl Tunnel {
    /// A tunnel whose first frame, the hello, waits to be sent. `budget` is for this tunnel alone.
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

    /// The next event, oldest first.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Frames received and sent so far.
    pub fn frames(&self) -> (u64, u64) {
        (self.frames_in, self.lanes.frames())
    }

    /// The peer's hello, once received.
    pub fn peer(&self) -> Option<&Hello> {
        self.peer.as_ref()
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn liveness(&self) -> Liveness {
        if self.is_ended() { Liveness::Dead } else { self.pulse.liveness() }
    }

    /// Smoothed round-trip time of pings, once a ping was answered.
    pub fn rtt(&self) -> Option<Duration> {
        self.pulse.rtt()
    }

    /// Number of sessions, answered or not.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Number of opens without an answer.
    pub fn unanswered(&self) -> usize {
        self.unanswered
    }

    pub fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    pub fn is_peer_draining(&self) -> bool {
        self.peer_draining
    }

    /// Whether sessions can be opened and carried.
    pub fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// The tunnel carries nothing any more. A close frame may still have to be sent.
    pub fn is_ended(&self) -> bool {
        matches!(self.phase, Phase::Closing | Phase::Closed)
    }

    /// The tunnel has ended, but this session can still be read to its end.
    pub fn outlives(&self, id: u64) -> bool {
        self.sessions.get(&id).is_some_and(|entry| entry.phase == SessionPhase::Lost)
    }

    /// The connection may be closed.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    fn insert(&mut self, id: u64, kind: SessionKind, phase: SessionPhase) {
        let send_window = self.peer.map_or(0, |peer| peer.window);
        let session = Session::new(send_window, self.config.window_initial, self.budget.clone());
        self.put(id, Entry::new(session, kind, phase));
    }

    /// Adds a session, new or from another tunnel.
    fn put(&mut self, id: u64, entry: Entry) {
        if let Some(deadline) = entry.phase.open_deadline() {
            self.open_deadlines.insert((deadline, id));
        }
        self.unanswered += usize::from(entry.phase.is_unanswered());
        self.resource_sessions += usize::from(entry.kind == SessionKind::Resource);
        self.last_opened = self.last_opened.max(id);
        self.sessions.insert(id, entry);
    }

    /// Moves a session to another phase.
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

    /// Removes a session and returns it, to be dropped or moved.
    fn take(&mut self, id: u64) -> Option<Entry> {
        self.sessions.get(&id)?;
        // `change` updates the counters.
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

    /// Forgets a session that is over on both sides and released by the application.
    fn remove_if_over(&mut self, id: u64) {
        if self.sessions.get(&id).is_some_and(|entry| entry.released && entry.session.is_over()) {
            if self.keeps && self.role == Role::Agent {
                self.upcalls.push(Upcall::Over { session: id });
            }
            self.remove(id);
        }
    }

    /// Ends a session for both the peer and the application.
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

    /// Ends the tunnel, with a close frame if `say_so`. Drops the sessions and all that is queued for them,
    /// or leaves the sessions to the bundle. Resets that were queued before are sent before the close frame.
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

    /// Queues a credit for the session, if one is due and not queued yet.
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

/// Hashes session ids, which count upwards. An authenticated gateway chooses the ids, so the hash needs no
/// secret key. The same ids give the same order in every run.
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
