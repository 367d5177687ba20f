//! The operations that the application performs on a tunnel and its sessions.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{
    DrainState, Lane, OpenRejection, RecvOutcome, SessionEntry, SessionPhase, SessionSendError,
    Tunnel, TunnelEvent, TunnelPhase, TunnelRole,
};
use crate::{
    frame::{
        CloseReason, Frame, MAX_NAME_LEN, MAX_PREFACE_LEN, OpenRequest, OpenResult, ResetReason,
        SessionKind,
    },
    session::CreditDue,
};

/// Divisor of the send queue limit. A blocked writer is woken once its queue has drained to
/// `limit / WRITABLE_FRACTION`.
const WRITABLE_FRACTION: usize = 2;
/// An idle session that sends at most this many bytes is scheduled ahead of bulk sessions.
pub(super) const MAX_SPARSE_BYTES: usize = 2 * 1024;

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
        let reject = |result, detail| Err(OpenRejection { result, detail });
        if self.role != TunnelRole::Gateway
            || id <= self.last_opened
            || self.phase != TunnelPhase::Ready
        {
            return reject(OpenResult::Internal, "the tunnel cannot open this session");
        }
        if request.name.len() > MAX_NAME_LEN {
            return reject(OpenResult::Unknown, "the resource name is too long");
        }
        // The preface must fit in the initial window. The agent may read it before accepting, but
        // sends credit only afterward.
        let max_preface = self
            .peer
            .map_or(0, |peer| peer.window)
            .min(MAX_PREFACE_LEN.into());
        if u32::from(request.preface) > max_preface {
            return reject(
                OpenResult::Internal,
                "the session preface exceeds the agent's limit",
            );
        }
        if request.kind == SessionKind::Resource && (self.drain.is_some() || self.peer_draining) {
            return reject(OpenResult::Draining, "the tunnel is draining");
        }
        if let Some(detail) = self.capacity_error() {
            return reject(OpenResult::Busy, detail);
        }
        if self.lanes.control_len() >= self.config.max_control_queue / 2 {
            return reject(OpenResult::Busy, "the tunnel's send queue is full");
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
        if self
            .sessions
            .get(&id)
            .is_some_and(|entry| entry.phase == SessionPhase::Offered)
        {
            self.set_phase(id, SessionPhase::Open);
            let window = self.config.initial_window;
            let result = OpenResult::Ok;
            let detail = String::new();
            self.lanes.push_control(Frame::OpenAck {
                session: id,
                result,
                window,
                detail,
                preface: 0,
            });
            // Bytes that were read before accepting are acknowledged only now.
            if let Some(entry) = self.sessions.get_mut(&id)
                && entry.session.credit_due() != CreditDue::No
            {
                entry.credit_scheduled = CreditDue::Now;
                self.lanes.push_credit(id);
            }
        }
    }

    /// Agent: rejects a session with a reason.
    pub fn reject(&mut self, id: u64, result: OpenResult, detail: &str) {
        debug_assert_ne!(result, OpenResult::Ok, "use accept() to accept a session");
        if self
            .sessions
            .get(&id)
            .is_some_and(|entry| entry.phase == SessionPhase::Offered)
        {
            self.remove_session(id);
            self.queue_open_rejection(id, result, detail);
        }
    }

    /// Returns, on the gateway, the length of the agent's preface: the session's first received
    /// bytes, which come from the agent itself rather than the target.
    pub fn preface_len(&self, id: u64) -> u16 {
        self.sessions.get(&id).map_or(0, |entry| entry.preface)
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

    /// Whether queued bytes are waiting to be sent. If so, [`TunnelEvent::Writable`] follows,
    /// possibly before the queue is empty. Returns `false` for an unknown session.
    pub fn has_backlog(&mut self, id: u64) -> bool {
        self.sessions
            .get_mut(&id)
            .is_some_and(SessionEntry::has_backlog)
    }

    /// The number of bytes passed to [`send`](Self::send) that the peer's application has not read,
    /// or 0 for an unknown session.
    pub fn unacknowledged(&self, id: u64) -> u64 {
        self.sessions
            .get(&id)
            .map_or(0, |entry| entry.session.unacknowledged())
    }

    /// Queues as much of `bytes` as fits, and returns the number of bytes taken. If the queue is
    /// full, returns 0, and [`TunnelEvent::Writable`] follows.
    ///
    /// # Errors
    ///
    /// Fails if the session is gone or closed for writing.
    pub fn send(&mut self, id: u64, bytes: &mut Bytes) -> Result<usize, SessionSendError> {
        let entry = self.sessions.get_mut(&id).ok_or(SessionSendError::Gone)?;
        let was_idle = entry.session.queued_len() == 0;
        let count = entry.send(bytes, &self.config)?;
        let lane = if was_idle && count <= MAX_SPARSE_BYTES {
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
            entry.session.finish();
            self.schedule_send(id, Lane::Sparse);
        }
    }

    /// Resets the session immediately, in both directions.
    pub fn reset(&mut self, id: u64, reason: ResetReason, detail: &str) {
        match self.sessions.get(&id).map(|entry| entry.phase) {
            None => {}
            Some(SessionPhase::TunnelEnded) => self.remove_session(id),
            Some(_) => self.reset_session(id, reason, detail),
        }
    }

    /// Asks the peer to close an open session between two transactions.
    pub fn request_retirement(&mut self, id: u64, detail: &str) {
        if self
            .sessions
            .get(&id)
            .is_some_and(|entry| entry.phase == SessionPhase::Open)
        {
            self.lanes.push_control(Frame::Retire {
                session: id,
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
                if entry.session.is_send_finished() && entry.session.has_received_fin() =>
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
        self.terminate(reason, detail, false, true);
    }

    /// Ends the tunnel without a close frame, because its connection has failed.
    pub fn handle_connection_lost(&mut self, detail: &str) {
        self.terminate(CloseReason::ConnectionLost, detail, false, false);
    }

    /// Returns the reason if a limit prevents another session.
    pub(super) fn capacity_error(&self) -> Option<&'static str> {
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
    pub(super) fn wake_writer(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id)
            && entry.writer_blocked
            && entry.send_queue_len() <= entry.send_queue_limit(&self.config) / WRITABLE_FRACTION
        {
            entry.writer_blocked = false;
            self.events.push_back(TunnelEvent::Writable { session: id });
        }
    }
}
