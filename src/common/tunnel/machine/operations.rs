//! The operations of the application.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Drain, Entry, Event, Lane, NotSent, Phase, Received, Refusal, Role, SessionPhase, Tunnel};
use crate::{
    frame::{CloseReason, Frame, NAME_MAX, OpenRequest, OpenResult, PREFACE_MAX, ResetReason, SessionKind},
    session::CreditDue,
};

/// A waiting writer is woken when its queue has fallen to its limit divided by this.
const WRITABLE_FRACTION: usize = 2;
/// A session with at most this many bytes to send goes before the bulk sessions.
pub(super) const SPARSE_MAX: usize = 2 * 1024;

impl Tunnel {
    /// Gateway: opens a session. `id` must be higher than every id opened on this tunnel before. Bytes may be
    /// sent at once. The answer is the event [`Event::Opened`].
    pub fn open(&mut self, id: u64, request: OpenRequest, now: Instant) -> Result<(), Refusal> {
        let refuse = |result, detail| Err(Refusal { result, detail });
        if self.role != Role::Gateway || id <= self.last_opened || self.phase != Phase::Ready {
            return refuse(OpenResult::Internal, "the tunnel cannot open this session");
        }
        if request.name.len() > NAME_MAX {
            return refuse(OpenResult::Unknown, "the resource name is too long");
        }
        // The preface must fit into the window: the agent may read it before it answers, but sends credit
        // only afterwards.
        let preface_max = self.peer.map_or(0, |peer| peer.window).min(PREFACE_MAX.into());
        if u32::from(request.preface) > preface_max {
            return refuse(OpenResult::Internal, "the session preface exceeds the agent's limit");
        }
        if request.kind == SessionKind::Resource && (self.drain.is_some() || self.peer_draining) {
            return refuse(OpenResult::Draining, "the tunnel is draining");
        }
        if let Some(detail) = self.full() {
            return refuse(OpenResult::Busy, detail);
        }
        if self.lanes.control_len() >= self.config.control_queue_max / 2 {
            return refuse(OpenResult::Busy, "the tunnel's send queue is full");
        }
        let deadline = now + request.deadline + self.config.open_grace;
        self.insert(id, request.kind, SessionPhase::Opening { deadline });
        self.lanes.push_control(Frame::Open { session: id, request });
        Ok(())
    }

    /// Agent: accepts the session once the target is reached.
    pub fn accept(&mut self, id: u64) {
        if self.sessions.get(&id).is_some_and(|entry| entry.phase == SessionPhase::Offered) {
            self.change(id, SessionPhase::Open);
            let window = self.config.window_initial;
            let result = OpenResult::Ok;
            let detail = String::new();
            self.lanes.push_control(Frame::OpenAck { session: id, result, window, detail, preface: 0 });
            // Bytes that were read before the answer are acknowledged only now.
            if let Some(entry) = self.sessions.get_mut(&id)
                && entry.session.credit_due() != CreditDue::No
            {
                entry.credit_listed = CreditDue::Now;
                self.lanes.push_credit(id);
            }
        }
    }

    /// Agent: refuses the session and says why.
    pub fn refuse(&mut self, id: u64, result: OpenResult, detail: &str) {
        debug_assert_ne!(result, OpenResult::Ok, "use accept() to accept a session");
        if self.sessions.get(&id).is_some_and(|entry| entry.phase == SessionPhase::Offered) {
            self.remove(id);
            self.refuse_frame(id, result, detail);
        }
    }

    /// Gateway: how many of the first received bytes come from the agent itself, and not from the target.
    pub fn preface(&self, id: u64) -> u16 {
        self.sessions.get(&id).map_or(0, |entry| entry.preface)
    }

    /// Bytes that [`send`](Self::send) would take now. When that is 0, [`Event::Writable`] follows.
    pub fn send_room(&mut self, id: u64) -> Result<usize, NotSent> {
        let entry = self.sessions.get_mut(&id).ok_or(NotSent::Gone)?;
        entry.send_room(&self.config)
    }

    /// Whether bytes taken by [`send`](Self::send) still wait to be sent; false for an unknown session. When true,
    /// [`Event::Writable`] follows. Some may still wait then.
    pub fn has_backlog(&mut self, id: u64) -> bool {
        self.sessions.get_mut(&id).is_some_and(Entry::has_backlog)
    }

    /// Bytes taken by [`send`](Self::send) that the peer's application has not read yet; 0 for an unknown
    /// session.
    pub fn unacknowledged(&self, id: u64) -> u64 {
        self.sessions.get(&id).map_or(0, |entry| entry.session.unacknowledged())
    }

    /// Queues the first bytes of `bytes`, as many as there is room for, and returns their count. When it is 0
    /// there is no room, and [`Event::Writable`] follows.
    pub fn send(&mut self, id: u64, bytes: &mut Bytes) -> Result<usize, NotSent> {
        let entry = self.sessions.get_mut(&id).ok_or(NotSent::Gone)?;
        let fresh = entry.session.queued() == 0;
        let count = entry.send(bytes, &self.config)?;
        let lane = if fresh && count <= SPARSE_MAX { Lane::Sparse } else { Lane::Bulk };
        self.schedule(id, lane);
        Ok(count)
    }

    /// The next received bytes, at most `max` of them.
    pub fn recv(&mut self, id: u64, max: usize, now: Instant) -> Received {
        let Some(entry) = self.sessions.get_mut(&id) else { return Received::Gone };
        let received = entry.recv(max, now);
        if matches!(received, Received::Bytes(_)) {
            self.list_credit(id, now);
        }
        received
    }

    /// Ends this side's direction after the queued bytes. A second call does nothing.
    pub fn finish(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id).filter(|entry| entry.phase != SessionPhase::Lost) {
            entry.session.finish();
            self.schedule(id, Lane::Sparse);
        }
    }

    /// Cuts the session at once, in both directions.
    pub fn reset(&mut self, id: u64, reason: ResetReason, detail: &str) {
        match self.sessions.get(&id).map(|entry| entry.phase) {
            None => {}
            Some(SessionPhase::Lost) => self.remove(id),
            Some(_) => self.cut(id, reason, detail),
        }
    }

    /// The application releases the session. When both directions have ended, queued bytes are still sent.
    /// Otherwise the session is cut.
    pub fn release(&mut self, id: u64, now: Instant) {
        let Some(entry) = self.sessions.get_mut(&id) else { return };
        match entry.phase {
            SessionPhase::Lost => self.remove(id),
            SessionPhase::Offered => {
                self.refuse(id, OpenResult::Internal, "the agent dropped the session request")
            }
            SessionPhase::Open | SessionPhase::Resuming { opening: None }
                if entry.session.is_send_finished() && entry.session.is_recv_complete() =>
            {
                entry.released = true;
                entry.session.discard_received();
                self.list_credit(id, now);
                self.remove_if_over(id);
            }
            SessionPhase::Open | SessionPhase::Opening { .. } | SessionPhase::Resuming { .. } => {
                let reason = match self.role {
                    Role::Gateway => ResetReason::CallerGone,
                    Role::Agent => ResetReason::TargetReset,
                };
                self.cut(id, reason, "connection closed unexpectedly");
            }
        }
    }

    /// Asks the peer for no new sessions. Existing sessions may go on until `deadline`, then they are cut.
    /// [`Event::Drained`] reports the end. A second call may only shorten the deadline.
    pub fn drain(&mut self, deadline: Duration, detail: &str, now: Instant) {
        if self.is_ended() {
            return;
        }
        let at = now + deadline;
        match &mut self.drain {
            Some(drain) => drain.at = drain.at.min(at),
            None => self.drain = Some(Drain { at, done: false }),
        }
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        self.lanes.push_control(Frame::Drain { deadline_ms, detail: detail.to_owned() });
        self.check_drained();
    }

    /// Ends the tunnel and tells the peer why.
    pub fn close(&mut self, reason: CloseReason, detail: &str) {
        self.end(reason, detail, false, true);
    }

    /// The connection is lost: ends the tunnel without a close frame.
    pub fn lost(&mut self, detail: &str) {
        self.end(CloseReason::NotAlive, detail, false, false);
    }

    /// Why the tunnel can take no further session, if so.
    pub(super) fn full(&self) -> Option<&'static str> {
        if self.sessions.len() >= self.config.sessions_max {
            Some("too many sessions on this tunnel")
        } else if self.unanswered >= self.config.pending_opens_max {
            Some("too many pending session requests")
        } else if self.budget.is_spent() {
            Some("session memory limit reached")
        } else {
            None
        }
    }

    /// Wakes a waiting writer when there is room again.
    pub(super) fn wake_writer(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id)
            && entry.writer_waits
            && entry.taken() <= entry.queue_max(&self.config) / WRITABLE_FRACTION
        {
            entry.writer_waits = false;
            self.events.push_back(Event::Writable { session: id });
        }
    }
}
