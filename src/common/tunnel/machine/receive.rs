//! Handles frames from the peer.

use std::time::{Duration, Instant};

use warren_core::message_formatting::error_chain;

use super::{
    BundleEvent, Lane, ProtocolError, SessionEntry, SessionPhase, Tunnel, TunnelEvent, TunnelPhase,
    TunnelRole,
};
use crate::frame::{CloseReason, Frame, Hello, OpenRequest, OpenResult, ResetReason, SessionKind};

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
        self.terminate(CloseReason::ProtocolError, &error_chain(error), false, true);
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
        let is_unordered = self.supports_bulk();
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
            } => {
                let Some(entry) = self.established_session(session, name)? else {
                    return Ok(());
                };
                let violation = |source| ProtocolError::Session { session, source };
                let had_fin = entry.session.recv.has_received_fin();
                match is_unordered {
                    true => entry
                        .session
                        .handle_unordered_data(offset, bytes)
                        .map_err(violation)?,
                    false => entry
                        .session
                        .handle_data(offset, bytes)
                        .map_err(violation)?,
                }
                // After the fin, only duplicates are accepted.
                if !had_fin {
                    self.wake_reader(session);
                }
            }
            Frame::Credit {
                session,
                consumed,
                window,
            } => {
                let Some(entry) = self.established_session(session, name)? else {
                    return Ok(());
                };
                let result = entry.session.handle_credit(consumed, window);
                result.map_err(|source| ProtocolError::Session { session, source })?;
                self.schedule_send(session, Lane::Bulk);
                self.wake_writer(session);
                self.remove_if_complete(session);
            }
            Frame::Fin { session, offset } => {
                let Some(entry) = self.established_session(session, name)? else {
                    return Ok(());
                };
                let result = match is_unordered {
                    true => entry.session.handle_unordered_fin(offset),
                    false => entry.session.recv.handle_fin(offset),
                };
                result.map_err(|source| ProtocolError::Session { session, source })?;
                self.wake_reader(session);
                self.schedule_credit(session, now);
                self.remove_if_complete(session);
            }
            Frame::Reset {
                session,
                reason,
                detail,
            } => self.receive_reset(session, reason, detail, now)?,
            Frame::Retire { session, detail } => {
                if self.sessions.contains_key(&session) {
                    self.events
                        .push_back(TunnelEvent::RetirementRequested { session, detail });
                }
            }
            Frame::Ping { nonce } => {
                self.lanes.push_pong(nonce);
                if self.role == TunnelRole::Agent && self.in_flight.is_empty() {
                    self.keepalive.defer_to_peer_ping(now);
                }
            }
            Frame::Pong { nonce, clock_us } => {
                self.confirm_drain(nonce);
                if let Some(rtt) = self
                    .keepalive
                    .handle_pong(nonce, now)
                    .filter(|_| !self.is_bulk())
                {
                    self.in_flight
                        .handle_pong(nonce, rtt, self.keepalive.min_rtt().unwrap_or(rtt));
                    self.ping_to_confirm_data();
                    self.bulk_senders.is_path_wide = self.in_flight.is_path_wide();
                    self.bulk_senders.record_rtt(rtt, is_unordered);
                    if let Some(clock_us) = clock_us {
                        self.measure_queue_delay(clock_us, rtt, now);
                    }
                    self.events.push_back(TunnelEvent::RoundTrip { rtt });
                }
            }
            Frame::Drain {
                deadline_ms,
                detail,
            } => {
                self.peer_draining = true;
                let deadline = Duration::from_millis(deadline_ms.into());
                self.events
                    .push_back(TunnelEvent::PeerDraining { deadline, detail });
            }
            Frame::Handover => self.events.push_back(TunnelEvent::PeerHandedOver),
            Frame::Close { reason, detail } => {
                self.terminate(reason, &reason.explain(detail), true, false)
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
                if is_unordered {
                    self.bundle_events
                        .push(BundleEvent::BulkDemand { connections });
                }
            }
            Frame::BulkAck { .. } => return Err(ProtocolError::ConnectionKind(name)),
        }
        match self.lanes.control_len() {
            count if count > self.config.max_control_queue => {
                Err(ProtocolError::ControlQueueFull { count })
            }
            _ => Ok(()),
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
            self.terminate(CloseReason::VersionMismatch, &detail, false, true);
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
        if self.role != TunnelRole::Agent {
            return Err(ProtocolError::Direction("open"));
        }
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
        if self.role != TunnelRole::Gateway {
            return Err(ProtocolError::Direction("open_ack"));
        }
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
        let (since, count) = &mut self.premature_resets;
        if now.saturating_duration_since(*since) >= window {
            *since = now;
            *count = 0;
        }
        *count += 1;
        match *count {
            count if count > self.config.max_premature_resets => {
                Err(ProtocolError::ResetFlood { count, window })
            }
            _ => Ok(()),
        }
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
    pub(super) fn check_was_opened(
        &self,
        session: u64,
        frame: &'static str,
    ) -> Result<(), ProtocolError> {
        if session > self.last_opened {
            Err(ProtocolError::NeverOpened { frame, session })
        } else {
            Ok(())
        }
    }

    pub(super) fn wake_reader(&mut self, session: u64) {
        if let Some(entry) = self.sessions.get_mut(&session)
            && std::mem::take(&mut entry.reader_blocked)
        {
            self.events.push_back(TunnelEvent::Readable { session });
        }
    }
}
