//! The sans-I/O state machine of one tunnel.
//!
//! [`Tunnel`] has four kinds of methods:
//! - **inputs** (`input.rs`): `handle_frame`, `handle_timeout` (at [`Tunnel::poll_timeout`]) and
//!   `handle_connection_lost`
//! - **application operations**: `open`, `accept`, `reject`, `send`, `recv`, `finish`, `reset`,
//!   `release`, `drain` and `close`
//! - **outputs**: `poll_event` after every call, and `poll_transmit` (`transmit.rs`) whenever the
//!   connection is writable
//! - getters
//!
//! ```text
//!              hello received              close(), a protocol error,            close frame sent
//!  Handshaking ────────────────▶ Ready ── silence, a timeout ──────▶ Closing ────────────────▶ Closed
//!     └──────────────────────────────────────────▲                       peer's close, EOF ────────▲
//!
//!  a session:      open / Open frame            OpenAck ok             both fins consumed, released
//!  (gateway)     ─────────────────▶ Opening ─────────────▶ Open ──────────────────────────────────▶ gone
//!  (agent)       ─────────────────▶ Offered ─ accept() ──▶ Open          reset by either side ─────▶ gone
//! ```
//! Sessions can outlive their tunnel. A [`Bundle`] holds all tunnels between two processes and
//! moves sessions between them.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    hash::{BuildHasherDefault, Hasher},
    time::{Duration, Instant},
};

use bulk::{BulkLink, BulkRoute, BulkSenders};
use bytes::Bytes;
use event::BundleEvent;
use in_flight_limit::InFlightLimit;
use liveness::Keepalive;
use padding::Padding;
use session_entry::{Lane, SessionEntry, SessionPhase};
use transmit::SendQueues;
use warren_core::limits::retirement::RetirementStage;

use crate::{
    dial::congestion_control::SenderPath,
    frame::{
        CloseReason, Frame, Hello, MAX_NAME_LEN, MAX_PREFACE_LEN, OpenRequest, OpenResult,
        ResetReason, SessionKind,
    },
    memory_budget::Budget,
    session::{CreditDue, SessionBuffers},
};

mod bulk;
mod bundle;
mod config;
mod event;
mod in_flight_limit;
mod input;
mod liveness;
mod padding;
mod queue_delay;
mod session_entry;
#[cfg(test)]
mod tests;
mod transmit;

pub(crate) use bundle::PeerHistory;
pub use bundle::{BulkCounts, Bundle, TunnelKey};
pub(crate) use config::PACKET_PAYLOAD_SIZE;
pub use config::{Config, Liveness, MAX_BULK_CONNECTIONS, TunnelRole};
pub use event::{OpenRejection, ProtocolError, RecvOutcome, SessionSendError, TunnelEvent};
pub(crate) use input::DRAIN_TIMEOUT_DETAIL;

/// Maximum number of queued resets and rejections that are sent before a close frame. The close
/// ends all other sessions anyway.
const MAX_FRAMES_BEFORE_CLOSE: usize = 1024;

/// One side of a tunnel. The [module documentation](self) explains how to drive it.
#[derive(Debug)]
pub struct Tunnel {
    config: Config,
    role: TunnelRole,
    hello: Hello,
    peer: Option<Hello>,
    phase: TunnelPhase,
    budget: Budget,
    sessions: HashMap<u64, SessionEntry, BuildHasherDefault<SessionIdHasher>>,
    /// The highest session ID opened on this tunnel. It distinguishes a late frame for an ended
    /// session from a frame for a session that never existed, which is a protocol error.
    last_opened: u64,
    /// The number of sessions whose open is not acknowledged yet.
    pending_opens: usize,
    /// The number of resource sessions. A drain waits only for these.
    resource_sessions: usize,
    open_deadlines: BTreeSet<(Instant, u64)>,
    keepalive: Keepalive,
    hello_deadline: Instant,
    /// Sessions whose flow control credit is being delayed. All of these credits are sent at
    /// `credit_deadline`.
    delayed_credits: Vec<u64>,
    credit_deadline: Option<Instant>,
    drain: Option<DrainState>,
    peer_draining: bool,
    premature_resets: PrematureResets,
    lanes: SendQueues,
    in_flight: InFlightLimit,
    padding: Padding,
    frames_in: u64,
    events: VecDeque<TunnelEvent>,
    /// Whether sessions move to another tunnel when this one fails.
    is_resumable: bool,
    /// Events for the bundle to handle.
    bundle_events: Vec<BundleEvent>,
    bulk_senders: BulkSenders,
    /// Set if this is a bulk connection, which has no sessions of its own.
    bulk_link: Option<Box<BulkLink>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TunnelPhase {
    Handshaking,
    Ready,
    /// The close frame has not been sent yet.
    Closing,
    Closed,
}

/// How a tunnel ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// This side ends the tunnel, and sends a close frame.
    Local,
    /// The peer has sent a close frame.
    ByPeer,
    /// The connection has failed, so no close frame can be sent.
    ConnectionLost,
}

/// The side that caused a session's reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Local,
    Peer,
}

/// Counts the sessions that the peer has reset before they were accepted.
#[derive(Debug)]
struct PrematureResets {
    /// The start of the current [`Config::premature_resets_window`].
    since: Instant,
    count: u32,
}

#[derive(Debug)]
struct DrainState {
    deadline: Instant,
    notice: DrainNotice,
    done: bool,
}

/// How far the drain frame has come. Opens may cross it, and must be rejected before the tunnel
/// closes, so that the peer can retry them. This is the graceful shutdown of RFC 9113, section 6.8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainNotice {
    Queued,
    /// The pings from this nonce on follow it.
    Sent {
        next_nonce: u64,
    },
    /// No open is on its way.
    Confirmed,
}

impl Tunnel {
    /// Creates a tunnel with its hello queued for sending. `budget` must be exclusive to this
    /// tunnel.
    pub fn new(
        config: Config,
        role: TunnelRole,
        mut hello: Hello,
        budget: Budget,
        now: Instant,
    ) -> Self {
        hello.window = config.initial_window;
        hello.max_frame = config.max_frame;
        if config.max_bulk_connections > 0 && !config.resume_timeout.is_zero() {
            hello.features |= Hello::BULK_SUPPORT;
        }

        Self {
            role,
            hello,
            peer: None,
            phase: TunnelPhase::Handshaking,
            budget,
            sessions: HashMap::default(),
            last_opened: 0,
            pending_opens: 0,
            resource_sessions: 0,
            open_deadlines: BTreeSet::new(),
            keepalive: Keepalive::new(&config, now),
            hello_deadline: now + config.hello_timeout,
            delayed_credits: Vec::new(),
            credit_deadline: None,
            drain: None,
            peer_draining: false,
            premature_resets: PrematureResets {
                since: now,
                count: 0,
            },
            lanes: SendQueues::new(Frame::Hello(hello)),
            in_flight: InFlightLimit::default(),
            padding: Padding::default(),
            frames_in: 0,
            events: VecDeque::new(),
            is_resumable: false,
            bundle_events: Vec::new(),
            bulk_senders: BulkSenders::default(),
            bulk_link: None,
            config,
        }
    }

    /// Returns the oldest pending event.
    pub fn poll_event(&mut self) -> Option<TunnelEvent> {
        self.events.pop_front()
    }

    /// Whether [`Self::poll_event`] would return an event.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// The number of frames received.
    pub fn frames_received(&self) -> u64 {
        self.frames_in
    }

    /// The number of frames sent.
    pub fn frames_sent(&self) -> u64 {
        self.lanes.frame_count()
    }

    /// The peer's hello, once received.
    pub fn peer(&self) -> Option<&Hello> {
        self.peer.as_ref()
    }

    /// Which side of the tunnel this is.
    pub fn role(&self) -> TunnelRole {
        self.role
    }

    pub(crate) fn own_hello(&self) -> &Hello {
        &self.hello
    }

    /// The tunnel's limits and timeouts.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The peer's health. An ended tunnel is always `Dead`.
    pub fn liveness(&self) -> Liveness {
        if self.is_ended() {
            Liveness::Dead
        } else {
            self.keepalive.liveness()
        }
    }

    /// The smoothed round-trip time, or `None` before the first pong.
    pub fn rtt(&self) -> Option<Duration> {
        self.keepalive.rtt()
    }

    /// The number of sessions, including pending opens.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Whether the tunnel carries a resource session.
    pub fn has_resource_session(&self) -> bool {
        self.sessions
            .values()
            .any(|entry| entry.kind == SessionKind::Resource)
    }

    /// Whether the peer has yet to read some of a session's data.
    pub fn has_undelivered_data(&self) -> bool {
        self.sessions
            .values()
            .any(|entry| entry.session.unacknowledged() > 0)
    }

    /// The number of opens that are not acknowledged yet.
    pub fn pending_opens(&self) -> usize {
        self.pending_opens
    }

    /// Whether the peer has announced a drain.
    pub fn is_peer_draining(&self) -> bool {
        self.peer_draining
    }

    /// Whether the handshake is complete and the tunnel has not ended.
    pub fn is_ready(&self) -> bool {
        self.phase == TunnelPhase::Ready
    }

    /// Whether the tunnel has stopped carrying sessions. A close frame may still need to be sent.
    pub fn is_ended(&self) -> bool {
        matches!(self.phase, TunnelPhase::Closing | TunnelPhase::Closed)
    }

    /// Whether the tunnel has nothing left to send, so that the connection can be closed.
    pub fn is_closed(&self) -> bool {
        self.phase == TunnelPhase::Closed
    }

    fn create_session(&mut self, id: u64, kind: SessionKind, phase: SessionPhase) {
        let send_window = self.peer.map_or(0, |peer| peer.window);
        let session =
            SessionBuffers::new(send_window, self.config.initial_window, self.budget.clone());
        self.insert_session(id, SessionEntry::new(session, kind, phase));
    }

    /// Adds a new or migrated session.
    fn insert_session(&mut self, id: u64, entry: SessionEntry) {
        if let Some(deadline) = entry.phase.open_deadline() {
            self.open_deadlines.insert((deadline, id));
        }
        self.pending_opens += usize::from(entry.phase.is_pending_open());
        self.resource_sessions += usize::from(entry.kind == SessionKind::Resource);
        self.last_opened = self.last_opened.max(id);
        self.sessions.insert(id, entry);
    }

    /// Returns the IDs of the sessions that match `filter`, in ascending order.
    fn session_ids(&self, filter: impl Fn(&SessionEntry) -> bool) -> Vec<u64> {
        let matching = self.sessions.iter().filter(|(_, entry)| filter(entry));
        let mut ids: Vec<u64> = matching.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    fn session_phase(&self, id: u64) -> Option<SessionPhase> {
        self.sessions.get(&id).map(|entry| entry.phase)
    }

    /// Changes a session's phase, and updates the counters and deadlines that depend on it.
    fn set_phase(&mut self, id: u64, phase: SessionPhase) {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return;
        };
        let before = std::mem::replace(&mut entry.phase, phase);
        if let Some(deadline) = before.open_deadline() {
            self.open_deadlines.remove(&(deadline, id));
        }
        if let Some(deadline) = phase.open_deadline() {
            self.open_deadlines.insert((deadline, id));
        }
        self.pending_opens -= usize::from(before.is_pending_open());
        self.pending_opens += usize::from(phase.is_pending_open());
    }

    /// Removes and returns a session.
    fn take_session(&mut self, id: u64) -> Option<SessionEntry> {
        let phase = self.sessions.get(&id)?.phase;
        // `set_phase` updates the counters.
        self.set_phase(id, SessionPhase::Open);
        let mut entry = self.sessions.remove(&id)?;
        entry.phase = phase;
        self.bulk_senders.remove(id);
        self.resource_sessions -= usize::from(entry.kind == SessionKind::Resource);
        if self.sessions.is_empty() && self.sessions.capacity() > 1024 {
            self.sessions.shrink_to_fit();
        }
        Some(entry)
    }

    fn remove_session(&mut self, id: u64) {
        self.take_session(id);
        self.check_drained();
    }

    /// Removes a session once both directions have completed and the application has released it.
    fn remove_if_complete(&mut self, id: u64) {
        if self
            .sessions
            .get(&id)
            .is_some_and(|entry| entry.released && entry.session.is_complete())
        {
            if self.is_resumable && self.role == TunnelRole::Agent {
                self.bundle_events
                    .push(BundleEvent::Completed { session: id });
            }
            self.remove_session(id);
        }
    }

    /// Resets a session, and notifies both the peer and the application.
    fn reset_session(&mut self, id: u64, reason: ResetReason, detail: &str) {
        self.lanes.push_control(Frame::Reset {
            session: id,
            reason,
            detail: detail.to_owned(),
        });
        self.remove_session(id);
        self.emit_reset(id, reason, detail, Origin::Local);
    }

    fn emit_reset(&mut self, session: u64, reason: ResetReason, detail: &str, origin: Origin) {
        self.events.push_back(TunnelEvent::Reset {
            session,
            reason,
            detail: detail.to_owned(),
            by_peer: origin == Origin::Peer,
        });
    }

    /// Confirms the drain if the ping with `nonce`, which the peer has answered, has followed it.
    fn confirm_drain(&mut self, nonce: u64) {
        if let Some(drain) = &mut self.drain
            && matches!(drain.notice, DrainNotice::Sent { next_nonce } if nonce >= next_nonce)
        {
            drain.notice = DrainNotice::Confirmed;
            self.check_drained();
        }
    }

    fn check_drained(&mut self) {
        if let Some(drain) = &mut self.drain
            && !drain.done
            && drain.notice == DrainNotice::Confirmed
            && self.resource_sessions == 0
        {
            drain.done = true;
            self.events
                .push_back(TunnelEvent::Drained { reset_count: 0 });
        }
    }

    /// Ends the tunnel. Sessions that can resume on another tunnel are kept, and the rest are dropped.
    /// If there is a close frame to send, resets that are already queued go before it.
    fn terminate(&mut self, reason: CloseReason, detail: &str, ending: Ending) {
        let send_close = ending == Ending::Local;
        if self.is_ended() {
            if !send_close {
                self.phase = TunnelPhase::Closed;
            }
            return;
        }

        self.phase = if send_close {
            TunnelPhase::Closing
        } else {
            TunnelPhase::Closed
        };

        for id in self.lanes.unsent_opens() {
            if let Some(entry) = self.sessions.get_mut(&id) {
                entry.open_unsent = true;
            }
        }
        let kept_frames = if send_close && reason != CloseReason::ProtocolError {
            MAX_FRAMES_BEFORE_CLOSE
        } else {
            0
        };
        self.lanes.clear_for_close(kept_frames);

        let mut ids = self.session_ids(|entry| entry.phase != SessionPhase::TunnelEnded);
        if self.is_bulk() {
            self.bundle_events.push(BundleEvent::BulkChanged);
        } else if self.is_resumable {
            if reason.allows_resume() {
                ids.retain(|id| self.sessions[id].kind != SessionKind::Resource);
            }
            self.bundle_events.push(BundleEvent::Ended { reason });
        }

        if let Some(drain) = &mut self.drain
            && !drain.done
        {
            drain.done = true;
            let moved = self.is_resumable && reason.allows_resume();
            let reset_count = if moved { 0 } else { self.resource_sessions };
            self.events.push_back(TunnelEvent::Drained { reset_count });
        }
        if send_close {
            self.lanes.push_control(Frame::Close {
                reason,
                detail: detail.to_owned(),
            });
        }

        let cause = reason.reset_reason();
        for session in ids {
            let entry = self.sessions.get(&session);

            // A session whose data has all arrived stays, so that the application can still read it.
            if entry.is_some_and(|entry| !entry.released && entry.is_fully_delivered()) {
                self.set_phase(session, SessionPhase::TunnelEnded);
            } else {
                self.remove_session(session);
            }
            self.emit_reset(session, cause, detail, Origin::Local);
        }

        self.events.push_back(TunnelEvent::Closed {
            reason,
            detail: detail.to_owned(),
            by_peer: ending == Ending::ByPeer,
        });
    }

    /// Schedules a credit for the session, if one is due and not scheduled yet.
    fn schedule_credit(&mut self, id: u64, now: Instant) {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return;
        };
        if entry.phase != SessionPhase::Open {
            return;
        }

        let due = entry.session.recv.credit_due();
        if due == entry.credit_scheduled {
            return;
        }

        match (entry.credit_scheduled, due) {
            (_, CreditDue::Now) => {
                entry.credit_scheduled = due;
                self.lanes.push_credit(id);
            }
            (CreditDue::No, CreditDue::Later) => {
                entry.credit_scheduled = due;
                self.delayed_credits.push(id);
                self.credit_deadline
                    .get_or_insert(now + self.config.credit_delay);
            }
            _ => {}
        }
    }

    fn queue_open_rejection(&mut self, session: u64, result: OpenResult, detail: &str) {
        let detail = detail.to_owned();
        self.lanes.push_control(Frame::OpenAck {
            session,
            result,
            window: 0,
            detail,
            preface: 0,
        });
    }

    /// The time to add to every wait for the peer, because the path is slow. Zero on most paths, and
    /// at most 30 s.
    pub fn slack(&self) -> Duration {
        self.keepalive.slack()
    }

    /// Whether this is a bulk connection, which carries data for the sessions of its bundle's
    /// tunnels.
    pub fn is_bulk(&self) -> bool {
        self.bulk_link.is_some()
    }

    /// Whether both sides support bulk connections.
    pub fn supports_bulk(&self) -> bool {
        self.peer
            .is_some_and(|peer| peer.features & self.hello.features & Hello::BULK_SUPPORT != 0)
    }

    /// The hello for a bulk connection to this tunnel's peer.
    pub fn bulk_hello(&self) -> Hello {
        let features = self.hello.features | Hello::BULK_CONNECTION;
        Hello {
            features,
            connection_seq: self.connection_seq(),
            ..self.hello
        }
    }

    /// Records how this side's TCP connection sends, which determines how many bulk connections it
    /// needs.
    pub fn set_sender_path(&mut self, path: SenderPath) {
        self.bulk_senders.path = path;
    }

    /// Whether this is a tunnel that can carry sessions now.
    fn carries_sessions(&self) -> bool {
        self.is_ready() && !self.is_bulk()
    }

    /// The agent's sequence number for this connection, by which both sides identify the tunnel.
    pub fn connection_seq(&self) -> u64 {
        match self.role {
            TunnelRole::Agent => self.hello.connection_seq,
            TunnelRole::Gateway => self.peer.map_or(0, |peer| peer.connection_seq),
        }
    }

    /// Makes the tunnel retain its sessions when it fails, so that they can be resumed.
    fn enable_resumption(&mut self) {
        self.is_resumable = true;
    }

    pub(crate) fn has_bundle_events(&self) -> bool {
        !self.bundle_events.is_empty()
    }

    /// How long the peer has been silent.
    fn time_since_last_frame(&self, now: Instant) -> Duration {
        self.keepalive.time_since_last_frame(now)
    }

    fn take_bundle_events(&mut self) -> Vec<BundleEvent> {
        std::mem::take(&mut self.bundle_events)
    }

    /// Removes and returns the sessions that were retained when the tunnel ended, ordered by ID.
    fn take_resumable_sessions(&mut self) -> Vec<(u64, SessionEntry)> {
        let ids = self.session_ids(|entry| entry.phase != SessionPhase::TunnelEnded);
        ids.into_iter()
            .filter_map(|id| Some((id, self.detach_session(id)?)))
            .collect()
    }

    fn session_mut(&mut self, id: u64) -> Option<&mut SessionEntry> {
        self.sessions.get_mut(&id)
    }

    fn has_session(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Removes a session so that it can resume on another tunnel.
    fn detach_session(&mut self, id: u64) -> Option<SessionEntry> {
        // A session that only waits for its reader stays here.
        self.sessions
            .get(&id)
            .filter(|entry| entry.phase != SessionPhase::TunnelEnded)?;
        let mut entry = self.take_session(id)?;
        entry.detach();
        Some(entry)
    }
}

/// A fast hasher for sequential session IDs. An authenticated gateway chooses the IDs, so no secret
/// key is needed. It also makes iteration order deterministic.
#[derive(Debug, Default)]
pub(crate) struct SessionIdHasher(u64);

impl Hasher for SessionIdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(26);
    }
}

/// Divisor of the send queue limit. A blocked writer is woken once its queue has drained to
/// `limit / WRITABLE_FRACTION`.
const WRITABLE_FRACTION: usize = 2;
/// An idle session that sends at most this many bytes is scheduled ahead of bulk sessions.
const MAX_SPARSE_BYTES: usize = 2 * 1024;

/// The operations that the application performs on a tunnel and its sessions.
impl Tunnel {
    /// Gateway: opens a session. `id` must exceed every ID opened on this tunnel before. Data may
    /// be sent immediately, and [`TunnelEvent::Opened`] reports the result.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid, or if the tunnel is not ready, is draining or has reached a
    /// limit.
    pub fn open(
        &mut self,
        id: u64,
        request: OpenRequest,
        now: Instant,
    ) -> Result<(), OpenRejection> {
        if self.is_ended() {
            return Err(OpenRejection::new(
                OpenResult::TunnelLost,
                "the tunnel is closed",
            ));
        }
        if self.role != TunnelRole::Gateway
            || id <= self.last_opened
            || self.phase != TunnelPhase::Ready
        {
            return Err(OpenRejection::new(
                OpenResult::Internal,
                "the tunnel cannot open this session",
            ));
        }
        if request.name.len() > MAX_NAME_LEN {
            return Err(OpenRejection::new(
                OpenResult::Unknown,
                "the resource name is too long",
            ));
        }

        // The preface must fit in the initial window. The agent may read it before accepting, but
        // sends credit only afterward.
        let max_preface = self
            .peer
            .map_or(0, |peer| peer.window)
            .min(MAX_PREFACE_LEN.into());
        if u32::from(request.preface) > max_preface {
            return Err(OpenRejection::new(
                OpenResult::Internal,
                "the session preface exceeds the agent's limit",
            ));
        }

        if request.kind == SessionKind::Resource && (self.drain.is_some() || self.peer_draining) {
            return Err(OpenRejection::new(
                OpenResult::Draining,
                "the tunnel is draining",
            ));
        }
        if let Some(detail) = self.capacity_error() {
            return Err(OpenRejection::new(OpenResult::Busy, detail));
        }
        if self.lanes.control_len() >= self.config.max_control_queue / 2 {
            return Err(OpenRejection::new(
                OpenResult::Busy,
                "the tunnel's send queue is full",
            ));
        }

        let deadline = now + request.deadline + self.config.open_grace;
        self.create_session(id, request.kind, SessionPhase::Opening { deadline });
        self.lanes.push_control(Frame::Open {
            session: id,
            request,
        });
        Ok(())
    }

    /// Agent: accepts a session, typically once the target is connected.
    pub fn accept(&mut self, id: u64) {
        if self.session_phase(id) != Some(SessionPhase::Offered) {
            return;
        }

        self.set_phase(id, SessionPhase::Open);
        self.lanes.push_control(Frame::OpenAck {
            session: id,
            result: OpenResult::Ok,
            window: self.config.initial_window,
            detail: String::new(),
            preface: 0,
        });

        // Bytes that were read before accepting are acknowledged only now.
        if let Some(entry) = self.sessions.get_mut(&id)
            && entry.session.recv.credit_due() != CreditDue::No
        {
            entry.credit_scheduled = CreditDue::Now;
            self.lanes.push_credit(id);
        }
    }

    /// Agent: rejects a session with a reason.
    pub fn reject(&mut self, id: u64, result: OpenResult, detail: &str) {
        debug_assert_ne!(result, OpenResult::Ok, "use accept() to accept a session");
        if self.session_phase(id) == Some(SessionPhase::Offered) {
            self.remove_session(id);
            self.queue_open_rejection(id, result, detail);
        }
    }

    /// The number of bytes that [`send`](Self::send) would accept now. If it is 0,
    /// [`TunnelEvent::Writable`] follows.
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send_capacity(&mut self, id: u64) -> Result<usize, SessionSendError> {
        let entry = self.sessions.get_mut(&id).ok_or(SessionSendError::Gone)?;
        entry.send_capacity(&self.config)
    }

    /// Queues as much of `bytes` as fits, and returns the number of bytes taken. If the queue is
    /// full, returns 0, and [`TunnelEvent::Writable`] follows.
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send(&mut self, id: u64, bytes: &mut Bytes) -> Result<usize, SessionSendError> {
        let entry = self.sessions.get_mut(&id).ok_or(SessionSendError::Gone)?;
        let was_idle = entry.session.send.queued_len() == 0;
        let count = entry.send(bytes, &self.config)?;
        // A stream of small writes must not bypass the in-flight limit.
        let is_streaming = entry.session.unacknowledged() > 2 * MAX_SPARSE_BYTES as u64;
        let may_overtake = !is_streaming || self.in_flight.room() > 0;
        let lane = if was_idle && count <= MAX_SPARSE_BYTES && may_overtake {
            Lane::Sparse
        } else {
            Lane::Bulk
        };
        self.schedule_send(id, lane);
        Ok(count)
    }

    /// Returns up to `max` received bytes.
    pub fn recv(&mut self, id: u64, max: usize, now: Instant) -> RecvOutcome {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return RecvOutcome::Gone;
        };
        let received = entry.recv(max, now);
        if matches!(received, RecvOutcome::Bytes(_)) {
            self.schedule_credit(id, now);
        }
        received
    }

    /// Closes the sending direction once the queued bytes are sent. Idempotent.
    pub fn finish(&mut self, id: u64) {
        if let Some(entry) = self
            .sessions
            .get_mut(&id)
            .filter(|entry| entry.phase != SessionPhase::TunnelEnded)
        {
            entry.session.send.finish();
            self.schedule_send(id, Lane::Sparse);
        }
    }

    /// Resets the session immediately, in both directions.
    pub fn reset(&mut self, id: u64, reason: ResetReason, detail: &str) {
        match self.session_phase(id) {
            None => {}
            Some(SessionPhase::TunnelEnded) => self.remove_session(id),
            Some(_) => self.reset_session(id, reason, detail),
        }
    }

    /// Lists the sessions that connect a caller to a target.
    pub fn resource_session_ids(&self) -> Vec<u64> {
        self.session_ids(|entry| entry.kind == SessionKind::Resource)
    }

    /// Tells the peer when to close an open session.
    pub fn request_retirement(&mut self, id: u64, stage: RetirementStage, detail: &str) {
        if self.session_phase(id) == Some(SessionPhase::Open) {
            self.lanes.push_control(Frame::Retire {
                session: id,
                stage,
                detail: detail.to_owned(),
            });
        }
    }

    /// Records that the application has dropped a session. If both directions are closed, queued
    /// bytes are still delivered. Otherwise, the session is reset.
    pub fn release(&mut self, id: u64, now: Instant) {
        let Some(entry) = self.sessions.get_mut(&id) else {
            return;
        };

        match entry.phase {
            SessionPhase::TunnelEnded => self.remove_session(id),
            SessionPhase::Offered => self.reject(
                id,
                OpenResult::Internal,
                "the agent dropped the session request",
            ),
            SessionPhase::Open | SessionPhase::Resuming { opening: None }
                if entry.session.send.is_finished() && entry.session.recv.has_received_fin() =>
            {
                entry.released = true;
                entry.session.discard_received();
                self.schedule_credit(id, now);
                self.remove_if_complete(id);
            }
            SessionPhase::Open | SessionPhase::Opening { .. } | SessionPhase::Resuming { .. } => {
                let reason = match self.role {
                    TunnelRole::Gateway => ResetReason::CallerDisconnected,
                    TunnelRole::Agent => ResetReason::TargetReset,
                };
                self.reset_session(id, reason, "connection closed unexpectedly");
            }
        }
    }

    /// Asks the peer to open no new sessions. Existing sessions are reset after `deadline`, and
    /// [`TunnelEvent::Drained`] reports completion. A later call can only shorten the deadline.
    pub fn drain(&mut self, deadline: Duration, detail: &str, now: Instant) {
        if self.is_ended() {
            return;
        }

        let at = now + deadline;
        match &mut self.drain {
            Some(drain) => drain.deadline = drain.deadline.min(at),
            None => {
                self.drain = Some(DrainState {
                    deadline: at,
                    notice: match self.role {
                        TunnelRole::Agent => DrainNotice::Queued,
                        TunnelRole::Gateway => DrainNotice::Confirmed,
                    },
                    done: false,
                })
            }
        }

        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        self.lanes.push_control(Frame::Drain {
            deadline_ms,
            detail: detail.to_owned(),
        });
        self.check_drained();
    }

    /// Tells the peer that this process has handed over to its successor. Unlike after a drain,
    /// sessions can still be opened, because some may already be on their way.
    pub fn announce_handover(&mut self) {
        if !self.is_ended() {
            self.lanes.push_control(Frame::Handover);
        }
    }

    /// Closes the tunnel and sends the reason to the peer.
    pub fn close(&mut self, reason: CloseReason, detail: &str) {
        self.terminate(reason, detail, Ending::Local);
    }

    /// Ends the tunnel without a close frame, because its connection has failed.
    pub fn handle_connection_lost(&mut self, detail: &str) {
        self.terminate(CloseReason::ConnectionLost, detail, Ending::ConnectionLost);
    }

    /// Returns the reason if a limit prevents another session.
    fn capacity_error(&self) -> Option<&'static str> {
        if self.sessions.len() >= self.config.max_sessions {
            Some("too many sessions on this tunnel")
        } else if self.pending_opens >= self.config.max_pending_opens {
            Some("too many pending session requests")
        } else if self.budget.is_exhausted() {
            Some("session memory limit reached")
        } else {
            None
        }
    }

    /// Emits `Writable` if a blocked writer has enough queue space again.
    fn wake_writer(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id)
            && entry.writer_blocked
            && entry.send_queue_len() <= entry.send_queue_limit(&self.config) / WRITABLE_FRACTION
        {
            entry.writer_blocked = false;
            self.events.push_back(TunnelEvent::Writable { session: id });
        }
    }
}
