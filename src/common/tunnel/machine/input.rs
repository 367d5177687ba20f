//! A tunnel's inputs: frames from the peer, sessions from other tunnels, and the passing of time.

use std::time::{Duration, Instant};

use bytes::Bytes;
use warren_core::message_formatting::{display_duration, error_chain};

use super::{
    BundleEvent, CreditDue, Ending, Lane, Liveness, Origin, PrematureResets, ProtocolError,
    SessionEntry, SessionPhase, Tunnel, TunnelEvent, TunnelPhase, TunnelRole,
};
use crate::{
    frame::{
        CloseReason, Frame, Hello, OpenRequest, OpenResult, ResetReason, ResumePoint, ResumeResult,
        SessionKind,
    },
    session::SessionViolation,
};

/// The reset message for a session that outlasts a drain.
pub(crate) const DRAIN_TIMEOUT_DETAIL: &str = "session was still open when the drain timed out";
/// The smallest window and frame size that a hello may offer, in bytes. Less would make the tunnel
/// very slow.
const MIN_WINDOW: u32 = 4 * 1024;
const MIN_MAX_FRAME: u32 = 1024;

impl Tunnel {
    /// Handles one frame from the peer.
    ///
    /// # Errors
    ///
    /// Fails if the frame violates the protocol. The tunnel has then already ended, and
    /// `poll_transmit` returns the close frame.
    pub fn handle_frame(&mut self, frame: Frame, now: Instant) -> Result<(), ProtocolError> {
        if self.is_ended() {
            return Ok(());
        }
        self.frames_in += 1;
        self.dispatch_frame(frame, now)
            .inspect_err(|error| self.close_with_protocol_error(error))
    }

    /// Closes the tunnel because of a protocol violation, such as a frame that could not be
    /// decoded.
    pub fn close_with_protocol_error(&mut self, error: &ProtocolError) {
        self.terminate(
            CloseReason::ProtocolError,
            &error_chain(error),
            Ending::Local,
        );
    }

    fn dispatch_frame(&mut self, frame: Frame, now: Instant) -> Result<(), ProtocolError> {
        if self.phase == TunnelPhase::Handshaking
            && !matches!(frame, Frame::Hello(_) | Frame::Close { .. })
        {
            return Err(ProtocolError::BeforeHello(frame.name()));
        }

        // On a slow path, the peer is not suspect yet.
        if self.keepalive.is_stalled(now) {
            self.reset_sessions_that_forbid_delay();
        }
        if self.keepalive.handle_frame_received(now) {
            self.events.push_back(TunnelEvent::Recovered);
        }

        let name = frame.name();
        if let Some(link) = &mut self.bulk_link
            && link.handle_frame(&frame)?
        {
            return Ok(());
        }

        match frame {
            Frame::Hello(hello) => self.receive_hello(hello, now)?,
            Frame::Open { session, request } => self.receive_open(session, request)?,
            Frame::OpenAck {
                session,
                result,
                window,
                detail,
                ..
            } => {
                self.receive_open_ack(session, result, window, detail)?;
            }
            Frame::Data {
                session,
                offset,
                bytes,
            } => self.receive_data(session, offset, bytes, name)?,
            Frame::Credit {
                session,
                consumed,
                window,
            } => self.receive_credit(session, consumed, window, name)?,
            Frame::Fin { session, offset } => self.receive_fin(session, offset, name, now)?,
            Frame::Reset {
                session,
                reason,
                detail,
            } => self.receive_reset(session, reason, detail, now)?,
            Frame::Retire {
                session,
                stage,
                detail,
            } => {
                if self.sessions.contains_key(&session) {
                    self.events.push_back(TunnelEvent::RetirementRequested {
                        session,
                        stage,
                        detail,
                    });
                }
            }
            Frame::Ping { nonce } => self.receive_ping(nonce, now),
            Frame::Pong { nonce, clock_us } => self.receive_pong(nonce, clock_us, now),
            Frame::Drain {
                deadline_ms,
                detail,
            } => self.receive_drain(deadline_ms, detail),
            Frame::Handover => self.events.push_back(TunnelEvent::PeerHandedOver),
            Frame::Close { reason, detail } => {
                self.terminate(reason, &reason.explain(detail), Ending::ByPeer)
            }
            Frame::Resume { session, point } => self.receive_resume(session, point)?,
            Frame::ResumeAck {
                session,
                result,
                point,
                ..
            } => {
                self.receive_resume_ack(session, result, point, now)?;
            }
            Frame::Abandon { connection_seq } => self
                .bundle_events
                .push(BundleEvent::Abandon { connection_seq }),
            Frame::ResumeDone { connection_seq } => self.receive_resume_done(connection_seq)?,
            Frame::BulkDemand { connections } => {
                if self.supports_bulk() {
                    self.bundle_events
                        .push(BundleEvent::BulkDemand { connections });
                }
            }
            Frame::BulkAck { .. } => return Err(ProtocolError::ConnectionKind(name)),
        }

        let count = self.lanes.control_len();
        if count > self.config.max_control_queue {
            return Err(ProtocolError::ControlQueueFull { count });
        }
        Ok(())
    }

    /// Fails if this side does not have the `role` that receives `frame`.
    fn require_role(&self, role: TunnelRole, frame: &'static str) -> Result<(), ProtocolError> {
        if self.role == role {
            Ok(())
        } else {
            Err(ProtocolError::Direction(frame))
        }
    }

    fn receive_hello(&mut self, hello: Hello, now: Instant) -> Result<(), ProtocolError> {
        if self.peer.is_some() {
            return Err(ProtocolError::SecondHello);
        }
        if !hello.is_version_supported() {
            self.peer = Some(hello);
            let (gateway, agent) = match self.role {
                TunnelRole::Gateway => (&self.hello, &hello),
                TunnelRole::Agent => (&hello, &self.hello),
            };
            let detail = Hello::version_mismatch_message(gateway, agent);
            self.terminate(CloseReason::VersionMismatch, &detail, Ending::Local);
            return Ok(());
        }

        for (field, value, min) in [
            ("window", hello.window, MIN_WINDOW),
            ("max_frame", hello.max_frame, MIN_MAX_FRAME),
        ] {
            if value < min {
                return Err(ProtocolError::Hello { field, value, min });
            }
        }

        self.peer = Some(hello);
        if hello.is_bulk_connection() || self.hello.is_bulk_connection() {
            self.bulk_link = Some(Box::default());
        }
        self.phase = TunnelPhase::Ready;
        self.keepalive.start(now);
        self.events.push_back(TunnelEvent::Ready { peer: hello });
        Ok(())
    }

    fn receive_open(&mut self, session: u64, request: OpenRequest) -> Result<(), ProtocolError> {
        self.require_role(TunnelRole::Agent, "open")?;
        if session <= self.last_opened {
            return Err(ProtocolError::SessionReused { session });
        }

        self.last_opened = session;
        if request.kind == SessionKind::Resource && self.drain.is_some() {
            self.queue_open_rejection(session, OpenResult::Draining, "the agent is draining");
        } else if let Some(detail) = self.capacity_error() {
            self.queue_open_rejection(session, OpenResult::Busy, detail);
        } else {
            self.create_session(session, request.kind, SessionPhase::Offered);
            if self.keepalive.is_receiving_backlog()
                && let Some(entry) = self.sessions.get_mut(&session)
            {
                entry.is_open_delayed = true;
            }
            self.events
                .push_back(TunnelEvent::Incoming { session, request });
        }
        Ok(())
    }

    fn receive_open_ack(
        &mut self,
        session: u64,
        result: OpenResult,
        window: u32,
        detail: String,
    ) -> Result<(), ProtocolError> {
        self.require_role(TunnelRole::Gateway, "open_ack")?;
        let Some(entry) = self.sessions.get_mut(&session) else {
            return self.check_was_opened(session, "open_ack");
        };
        if !matches!(entry.phase, SessionPhase::Opening { .. }) {
            return Err(ProtocolError::DuplicateAck { session });
        }

        if result == OpenResult::Ok {
            entry.session.handle_window(window);
            self.set_phase(session, SessionPhase::Open);
            self.reassemble(session);
            self.schedule_send(session, Lane::Bulk);
        } else {
            self.remove_session(session);
        }

        self.events.push_back(TunnelEvent::Opened {
            session,
            result,
            detail: result.explain(detail),
        });
        Ok(())
    }

    fn receive_data(
        &mut self,
        session: u64,
        offset: u64,
        bytes: Bytes,
        frame_name: &'static str,
    ) -> Result<(), ProtocolError> {
        // With bulk connections, other data of the session may take another path.
        let is_unordered = self.supports_bulk();
        let Some(entry) = self.established_session(session, frame_name)? else {
            return Ok(());
        };

        let had_fin = entry.session.recv.has_received_fin();
        let result = if is_unordered {
            entry.session.handle_unordered_data(offset, bytes)
        } else {
            entry.session.handle_data(offset, bytes)
        };
        result.map_err(|source| ProtocolError::Session { session, source })?;

        // After the fin, only duplicates are accepted.
        if !had_fin {
            self.wake_reader(session);
        }
        Ok(())
    }

    fn receive_credit(
        &mut self,
        session: u64,
        consumed: u64,
        window: u32,
        frame_name: &'static str,
    ) -> Result<(), ProtocolError> {
        let Some(entry) = self.established_session(session, frame_name)? else {
            return Ok(());
        };
        let result = entry.session.handle_credit(consumed, window);
        result.map_err(|source| ProtocolError::Session { session, source })?;

        self.schedule_send(session, Lane::Bulk);
        self.wake_writer(session);
        self.remove_if_complete(session);
        Ok(())
    }

    fn receive_fin(
        &mut self,
        session: u64,
        offset: u64,
        frame_name: &'static str,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        let is_unordered = self.supports_bulk();
        let Some(entry) = self.established_session(session, frame_name)? else {
            return Ok(());
        };

        let result = if is_unordered {
            entry.session.handle_unordered_fin(offset)
        } else {
            entry.session.recv.handle_fin(offset)
        };
        result.map_err(|source| ProtocolError::Session { session, source })?;

        self.wake_reader(session);
        self.schedule_credit(session, now);
        self.remove_if_complete(session);
        Ok(())
    }

    fn receive_ping(&mut self, nonce: u64, now: Instant) {
        self.lanes.push_pong(nonce);
        if self.role == TunnelRole::Agent && self.in_flight.is_empty() {
            self.keepalive.defer_to_peer_ping(now);
        }
    }

    fn receive_pong(&mut self, nonce: u64, clock_us: Option<u64>, now: Instant) {
        self.confirm_drain(nonce);
        let Some(rtt) = self.keepalive.handle_pong(nonce, now) else {
            return;
        };
        if self.is_bulk() {
            return;
        }

        self.in_flight
            .handle_pong(nonce, rtt, self.keepalive.min_rtt().unwrap_or(rtt));
        self.ping_to_confirm_data();

        let supports_bulk = self.supports_bulk();
        self.bulk_senders.is_path_wide = self.in_flight.is_path_wide();
        self.bulk_senders.record_rtt(rtt, supports_bulk);
        if let Some(clock_us) = clock_us {
            self.measure_queue_delay(clock_us, rtt, now);
        }
        self.events.push_back(TunnelEvent::RoundTrip { rtt });
    }

    fn receive_drain(&mut self, deadline_ms: u32, detail: String) {
        self.peer_draining = true;
        let deadline = Duration::from_millis(deadline_ms.into());
        self.events
            .push_back(TunnelEvent::PeerDraining { deadline, detail });
    }

    fn receive_reset(
        &mut self,
        session: u64,
        reason: ResetReason,
        detail: String,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        let Some(entry) = self.sessions.get(&session) else {
            return self.check_was_opened(session, "reset");
        };

        let premature = entry.phase != SessionPhase::Open;
        let released = entry.released;
        self.remove_session(session);
        if !released {
            let detail = reason.explain(detail);
            self.events.push_back(TunnelEvent::Reset {
                session,
                reason,
                detail,
                by_peer: true,
            });
        }

        if premature {
            self.count_premature_reset(now)
        } else {
            Ok(())
        }
    }

    /// Counts a session that the peer reset before it was accepted, and fails if there are too
    /// many. This stops a rapid-reset flood, in which each open costs the agent a connection
    /// attempt.
    fn count_premature_reset(&mut self, now: Instant) -> Result<(), ProtocolError> {
        let window = self.config.premature_resets_window;
        let PrematureResets { since, count } = &mut self.premature_resets;
        if now.saturating_duration_since(*since) >= window {
            *since = now;
            *count = 0;
        }
        *count += 1;

        if *count > self.config.max_premature_resets {
            return Err(ProtocolError::ResetFlood {
                count: *count,
                window,
            });
        }
        Ok(())
    }

    /// Looks up the session for a data, credit or fin frame. Returns `None` if it has ended, and
    /// fails if it is not established.
    fn established_session(
        &mut self,
        session: u64,
        frame: &'static str,
    ) -> Result<Option<&mut SessionEntry>, ProtocolError> {
        if !self.sessions.contains_key(&session) {
            return self.check_was_opened(session, frame).map(|()| None);
        }
        match self.sessions.get_mut(&session) {
            Some(entry)
                if matches!(
                    entry.phase,
                    SessionPhase::Opening { .. } | SessionPhase::Resuming { .. }
                ) =>
            {
                Err(ProtocolError::NotAccepted { frame, session })
            }
            entry => Ok(entry),
        }
    }

    /// Fails for a session that never existed. Frames for an ended session are allowed, since they
    /// may have been in flight.
    fn check_was_opened(&self, session: u64, frame: &'static str) -> Result<(), ProtocolError> {
        if session > self.last_opened {
            Err(ProtocolError::NeverOpened { frame, session })
        } else {
            Ok(())
        }
    }

    fn wake_reader(&mut self, session: u64) {
        if let Some(entry) = self.sessions.get_mut(&session)
            && std::mem::take(&mut entry.reader_blocked)
        {
            self.events.push_back(TunnelEvent::Readable { session });
        }
    }

    fn measure_queue_delay(&mut self, peer_clock_us: u64, rtt: Duration, now: Instant) {
        let delay = self
            .bulk_senders
            .queue_delay
            .measure(peer_clock_us, rtt, now);
        if self.bulk_senders.is_probing {
            self.bundle_events.push(BundleEvent::QueueDelay { delay });
            self.keepalive.request_ping();
        }
    }

    /// Handles data that arrived on a bulk connection for one of this tunnel's sessions.
    pub(super) fn receive_bulk_data(
        &mut self,
        id: u64,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), SessionViolation> {
        if let Some(entry) = self.sessions.get_mut(&id) {
            entry.session.handle_bulk_data(offset, bytes)?;
            self.reassemble(id);
        }
        Ok(())
    }

    /// Passes data from bulk connections to the reader. Until the session is open, the data stays
    /// buffered, because it may have overtaken the `OpenAck` or `ResumeAck`.
    fn reassemble(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id)
            && entry.phase == SessionPhase::Open
            && entry.session.recv.reassemble()
        {
            self.wake_reader(id);
        }
    }
}

/// Resuming sessions. [`Bundle`](super::Bundle) describes the exchange.
impl Tunnel {
    /// Gateway: adopts a session from another tunnel and sends its `Resume`.
    pub(super) fn request_resume(&mut self, id: u64, mut entry: SessionEntry) {
        entry.session.move_to_budget(self.budget.clone());
        entry.phase = SessionPhase::Resuming {
            opening: entry.phase.open_deadline(),
        };
        let point = entry.session.recv.resume_point();
        self.insert_session(id, entry);
        self.lanes
            .push_control(Frame::Resume { session: id, point });
    }

    /// Agent: adopts a session from another tunnel, and retransmits from the gateway's resume
    /// point.
    pub(super) fn accept_resume(
        &mut self,
        id: u64,
        mut entry: SessionEntry,
        point: &ResumePoint,
        now: Instant,
    ) {
        if let Err(source) = entry.session.resume(point) {
            self.close_with_protocol_error(&ProtocolError::Session {
                session: id,
                source,
            });
            self.emit_reset(
                id,
                ResetReason::Internal,
                "invalid resume offset",
                Origin::Peer,
            );
            return;
        }

        entry.session.move_to_budget(self.budget.clone());
        let offered = entry.phase == SessionPhase::Offered;
        let result = if offered {
            ResumeResult::Pending
        } else {
            ResumeResult::Ok
        };

        let point = entry.session.recv.resume_point();
        self.insert_session(id, entry);
        self.lanes.push_control(Frame::ResumeAck {
            session: id,
            result,
            point,
            preface: 0,
        });
        self.continue_after_resume(id, now);
    }

    /// Restarts both directions of a session whose resume point has just been applied.
    fn continue_after_resume(&mut self, id: u64, now: Instant) {
        self.reassemble(id);
        self.schedule_send(id, Lane::Bulk);
        // The resume point acknowledges data like a credit does, and no credit may follow it.
        self.wake_writer(id);
        self.schedule_credit(id, now);
        self.remove_if_complete(id);
    }

    /// Agent: responds that the session cannot be resumed.
    pub(super) fn reject_resume(&mut self, id: u64, result: ResumeResult) {
        self.last_opened = self.last_opened.max(id);
        let point = ResumePoint::default();
        self.lanes.push_control(Frame::ResumeAck {
            session: id,
            result,
            point,
            preface: 0,
        });
    }

    fn receive_resume(&mut self, session: u64, point: ResumePoint) -> Result<(), ProtocolError> {
        self.require_role(TunnelRole::Agent, "resume")?;
        if self.sessions.contains_key(&session) {
            return Err(ProtocolError::ResumedInPlace { session });
        }
        if self.is_resumable {
            self.bundle_events
                .push(BundleEvent::Resume { session, point });
        } else {
            self.reject_resume(session, ResumeResult::Unknown);
        }
        Ok(())
    }

    fn receive_resume_done(&mut self, connection_seq: u64) -> Result<(), ProtocolError> {
        self.require_role(TunnelRole::Agent, "resume_done")?;
        self.bundle_events
            .push(BundleEvent::ResumeDone { connection_seq });
        Ok(())
    }

    fn receive_resume_ack(
        &mut self,
        session: u64,
        result: ResumeResult,
        point: ResumePoint,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        self.require_role(TunnelRole::Gateway, "resume_ack")?;
        let Some(entry) = self.sessions.get_mut(&session) else {
            return self.check_was_opened(session, "resume_ack");
        };
        let SessionPhase::Resuming { opening } = entry.phase else {
            return Err(ProtocolError::DuplicateAck { session });
        };
        let released = entry.released;

        match (result, opening) {
            (ResumeResult::Ok | ResumeResult::Pending, _) => {
                entry
                    .session
                    .resume(&point)
                    .map_err(|source| ProtocolError::Session { session, source })?;
                self.complete_resume(session, result, opening, now)?;
            }
            // Each side has received all of the other's data.
            (ResumeResult::Finished, None) if entry.session.recv.has_received_fin() => {
                self.set_phase(session, SessionPhase::TunnelEnded);
                if released {
                    self.remove_session(session);
                }
            }
            // Reported as a rejection, so that another agent can be tried.
            (ResumeResult::NotReceived, Some(_)) => {
                self.remove_session(session);
                if !released {
                    let detail = "the session request did not arrive".to_owned();
                    self.events.push_back(TunnelEvent::Opened {
                        session,
                        result: OpenResult::TunnelLost,
                        detail,
                    });
                }
            }
            (ResumeResult::Finished | ResumeResult::Unknown | ResumeResult::NotReceived, _) => {
                self.remove_session(session);
                if !released {
                    self.emit_reset(
                        session,
                        ResetReason::Unknown,
                        "the agent no longer has this session",
                        Origin::Peer,
                    );
                }
            }
        }
        Ok(())
    }

    /// Gateway: continues a session that the agent still has. `opening` is the deadline of its
    /// open, if that is unanswered.
    fn complete_resume(
        &mut self,
        session: u64,
        result: ResumeResult,
        opening: Option<Instant>,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        if result == ResumeResult::Pending {
            let deadline = opening.ok_or(ProtocolError::NotAccepted {
                frame: "resume_ack",
                session,
            })?;
            self.set_phase(session, SessionPhase::Opening { deadline });
        } else {
            self.set_phase(session, SessionPhase::Open);

            // The open was accepted, but its acknowledgment was lost with the old tunnel.
            if opening.is_some() {
                self.events.push_back(TunnelEvent::Opened {
                    session,
                    result: OpenResult::Ok,
                    detail: String::new(),
                });
            }
        }

        self.events.push_back(TunnelEvent::Resumed { session });
        self.continue_after_resume(session, now);
        Ok(())
    }
}

/// The timers: handshake, liveness, opens, delayed credits and acknowledgments, and drains.
impl Tunnel {
    /// When [`handle_timeout`](Self::handle_timeout) must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        match self.phase {
            TunnelPhase::Handshaking => return Some(self.hello_deadline),
            TunnelPhase::Closing | TunnelPhase::Closed => return None,
            TunnelPhase::Ready => {}
        }

        let times = [
            self.keepalive.poll_timeout(),
            self.open_deadlines
                .first()
                .map(|(at, _)| *at + self.slack()),
            self.credit_deadline,
            self.drain
                .as_ref()
                .filter(|drain| !drain.done)
                .map(|drain| drain.deadline),
            self.bulk_senders.next_update,
            self.bulk_link.as_ref().and_then(|link| link.poll_timeout()),
        ];
        times.into_iter().flatten().min()
    }

    /// Handles all timers that have expired. Calling it early or late is harmless.
    pub fn handle_timeout(&mut self, now: Instant) {
        match self.phase {
            TunnelPhase::Handshaking if now >= self.hello_deadline => {
                let detail = format!(
                    "handshake timed out after {}",
                    display_duration(self.config.hello_timeout)
                );
                self.terminate(CloseReason::ConnectionLost, &detail, Ending::Local);
            }
            TunnelPhase::Ready => {
                self.check_liveness(now);
                self.expire_opens(now);
                self.flush_delayed_credits(now);
                self.expire_drain(now);
                if let Some(link) = &mut self.bulk_link {
                    link.handle_timeout(now);
                }
            }
            TunnelPhase::Handshaking | TunnelPhase::Closing | TunnelPhase::Closed => {}
        }
    }

    fn check_liveness(&mut self, now: Instant) {
        match self.keepalive.handle_timeout(now) {
            Some(Liveness::Suspect) => {
                self.events.push_back(TunnelEvent::Suspect);
                self.reset_sessions_that_forbid_delay();
            }
            Some(Liveness::Dead) => {
                let detail = format!(
                    "no data received for {}",
                    display_duration(self.config.dead_timeout + self.slack())
                );
                self.terminate(CloseReason::ConnectionLost, &detail, Ending::Local);
            }
            Some(Liveness::Alive) | None => {}
        }
    }

    pub(super) fn reset_sessions_that_forbid_delay(&mut self) {
        // The gateway waits until the tunnel ends, so that nothing is delivered after the caller's
        // reset.
        if self.role == TunnelRole::Gateway {
            return;
        }
        for id in self.session_ids(SessionEntry::forbids_delay) {
            self.reset_session(
                id,
                ResetReason::TunnelLost,
                "the tunnel stalled, and the resume timeout is 0s",
            );
        }
    }

    fn expire_opens(&mut self, now: Instant) {
        while let Some(&(deadline, session)) = self.open_deadlines.first()
            && now >= deadline + self.slack()
        {
            let reset = Frame::Reset {
                session,
                reason: ResetReason::CallerDisconnected,
                detail: "session request timed out".to_owned(),
            };
            self.lanes.push_control(reset);
            self.remove_session(session);
            self.events.push_back(TunnelEvent::Opened {
                session,
                result: OpenResult::AgentTimeout,
                detail: "no response to the session request".to_owned(),
            });
        }
    }

    fn flush_delayed_credits(&mut self, now: Instant) {
        if self.credit_deadline.is_none_or(|at| now < at) {
            return;
        }
        self.credit_deadline = None;
        for id in std::mem::take(&mut self.delayed_credits) {
            if let Some(entry) = self.sessions.get_mut(&id)
                && entry.credit_scheduled == CreditDue::Later
            {
                entry.credit_scheduled = CreditDue::Now;
                self.lanes.push_credit(id);
            }
        }
    }

    fn expire_drain(&mut self, now: Instant) {
        let Some(drain) = &mut self.drain else {
            return;
        };
        if drain.done || now < drain.deadline {
            return;
        }

        // Set first, so that the resets below do not also emit `Drained`.
        drain.done = true;
        let ids = self.resource_session_ids();
        for id in &ids {
            self.reset_session(*id, ResetReason::Draining, DRAIN_TIMEOUT_DETAIL);
        }
        self.events.push_back(TunnelEvent::Drained {
            reset_count: ids.len(),
        });
    }
}
