//! One tunnel's part in migrating sessions.
//!
//! The gateway chooses the new tunnel. On it, the gateway sends `Abandon` for the old tunnel, one
//! `Resume` per session, and then `ResumeDone`. Each side reports what it has received and
//! retransmits what the other is missing, which is why it retains all data until it is
//! acknowledged.

use std::time::{Duration, Instant};

use super::{Lane, ProtocolError, SessionEntry, SessionPhase, Tunnel, TunnelEvent, TunnelRole};
use crate::frame::{CloseReason, Frame, OpenResult, ResetReason, ResumePoint, ResumeResult};

/// An event that the tunnel's bundle has to handle.
#[derive(Debug)]
pub(super) enum BundleEvent {
    /// The tunnel has ended. It still holds its resumable sessions.
    Ended { reason: CloseReason },
    /// The gateway wants to resume a session on this tunnel.
    Resume { session: u64, point: ResumePoint },
    /// The peer has abandoned a tunnel.
    Abandon { connection_seq: u64 },
    /// The gateway has sent every `Resume` for the abandoned tunnel numbered `connection_seq`.
    ResumeDone { connection_seq: u64 },
    /// Agent: a session has completed normally.
    Completed { session: u64 },
    /// The tunnel has a new bulk sender, or a bulk connection has ended.
    BulkChanged,
    /// The peer could use this many bulk connections.
    BulkDemand { connections: u16 },
    /// The tunnel that probes the path has measured its queueing delay.
    QueueDelay { delay: Duration },
}

impl Tunnel {
    /// The agent's sequence number for this connection, by which both sides identify the tunnel.
    pub fn connection_seq(&self) -> u64 {
        match self.role {
            TunnelRole::Agent => self.hello.connection_seq,
            TunnelRole::Gateway => self.peer.map_or(0, |peer| peer.connection_seq),
        }
    }

    /// Makes the tunnel retain its sessions when it fails, so that they can be resumed.
    pub(super) fn enable_resumption(&mut self) {
        self.is_resumable = true;
    }

    pub(crate) fn has_bundle_events(&self) -> bool {
        !self.bundle_events.is_empty()
    }

    /// How long the peer has been silent.
    pub(super) fn time_since_last_frame(&self, now: Instant) -> Duration {
        self.keepalive.time_since_last_frame(now)
    }

    pub(super) fn take_bundle_events(&mut self) -> Vec<BundleEvent> {
        std::mem::take(&mut self.bundle_events)
    }

    /// Removes and returns the sessions that were retained when the tunnel ended, ordered by ID.
    pub(super) fn take_resumable_sessions(&mut self) -> Vec<(u64, SessionEntry)> {
        let ids = self.session_ids(|entry| entry.phase != SessionPhase::TunnelEnded);
        ids.into_iter()
            .filter_map(|id| Some((id, self.detach_session(id)?)))
            .collect()
    }

    pub(super) fn session_mut(&mut self, id: u64) -> Option<&mut SessionEntry> {
        self.sessions.get_mut(&id)
    }

    pub(super) fn has_session(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Removes a session so that it can resume on another tunnel.
    pub(super) fn detach_session(&mut self, id: u64) -> Option<SessionEntry> {
        // A session that only waits for its reader stays here.
        self.sessions
            .get(&id)
            .filter(|entry| entry.phase != SessionPhase::TunnelEnded)?;
        let mut entry = self.take_session(id)?;
        entry.detach();
        Some(entry)
    }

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
            self.emit_reset(id, ResetReason::Internal, "invalid resume offset", true);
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

    pub(super) fn queue_abandon(&mut self, connection_seq: u64) {
        self.lanes.push_control(Frame::Abandon { connection_seq });
    }

    pub(super) fn queue_resume_done(&mut self, connection_seq: u64) {
        self.lanes
            .push_control(Frame::ResumeDone { connection_seq });
    }

    pub(super) fn receive_resume(
        &mut self,
        session: u64,
        point: ResumePoint,
    ) -> Result<(), ProtocolError> {
        if self.role != TunnelRole::Agent {
            return Err(ProtocolError::Direction("resume"));
        }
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

    pub(super) fn receive_resume_done(&mut self, connection_seq: u64) -> Result<(), ProtocolError> {
        if self.role != TunnelRole::Agent {
            return Err(ProtocolError::Direction("resume_done"));
        }
        self.bundle_events
            .push(BundleEvent::ResumeDone { connection_seq });
        Ok(())
    }

    pub(super) fn receive_resume_ack(
        &mut self,
        session: u64,
        result: ResumeResult,
        point: ResumePoint,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        if self.role != TunnelRole::Gateway {
            return Err(ProtocolError::Direction("resume_ack"));
        }
        let Some(entry) = self.sessions.get_mut(&session) else {
            return self.check_was_opened(session, "resume_ack");
        };
        let SessionPhase::Resuming { opening } = entry.phase else {
            return Err(ProtocolError::DuplicateAck { session });
        };
        match (result, opening) {
            (ResumeResult::Ok | ResumeResult::Pending, _) => {
                entry
                    .session
                    .resume(&point)
                    .map_err(|source| ProtocolError::Session { session, source })?;
                let next = match (result, opening) {
                    (ResumeResult::Pending, Some(deadline)) => SessionPhase::Opening { deadline },
                    (ResumeResult::Pending, None) => {
                        return Err(ProtocolError::NotAccepted {
                            frame: "resume_ack",
                            session,
                        });
                    }
                    _ => SessionPhase::Open,
                };
                self.set_phase(session, next);
                if next == SessionPhase::Open && opening.is_some() {
                    let result = OpenResult::Ok;
                    let detail = String::new();
                    self.events.push_back(TunnelEvent::Opened {
                        session,
                        result,
                        detail,
                    });
                }
                self.events.push_back(TunnelEvent::Resumed { session });
                self.continue_after_resume(session, now);
            }
            // Each side has received all of the other's data.
            (ResumeResult::Finished, None) if entry.session.recv.has_received_fin() => {
                let released = entry.released;
                self.set_phase(session, SessionPhase::TunnelEnded);
                if released {
                    self.remove_session(session);
                }
            }
            // Reported as a rejection, so that another agent can be tried.
            (ResumeResult::NotReceived, Some(_)) => {
                let released = entry.released;
                self.remove_session(session);
                if !released {
                    let detail = "the session request was lost when the tunnel closed".to_owned();
                    self.events.push_back(TunnelEvent::Opened {
                        session,
                        result: OpenResult::Internal,
                        detail,
                    });
                }
            }
            (ResumeResult::Finished | ResumeResult::Unknown | ResumeResult::NotReceived, _) => {
                let released = entry.released;
                self.remove_session(session);
                if !released {
                    self.emit_reset(
                        session,
                        ResetReason::Unknown,
                        "the agent no longer has this session",
                        true,
                    );
                }
            }
        }
        Ok(())
    }
}
