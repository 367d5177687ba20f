//! One tunnel's part in migrating sessions.
//!
//! The gateway chooses the new tunnel. On it, the gateway sends `Abandon` for the old tunnel, one `Resume`
//! per session, and then `ResumeDone`. Each side reports what it has received and retransmits what the other
//! is missing, which is why it retains all data until it is acknowledged.

use std::time::{Duration, Instant};

use super::{Entry, Event, Lane, ProtocolError, Role, SessionPhase, Tunnel};
use crate::frame::{CloseReason, Frame, OpenResult, ResetReason, ResumePoint, ResumeResult};

/// An event that the tunnel's bundle has to handle.
#[derive(Debug)]
pub(super) enum Upcall {
    /// The tunnel has ended. It still holds its resumable sessions.
    Ended { reason: CloseReason },
    /// The gateway wants to resume a session on this tunnel.
    Resume { session: u64, point: ResumePoint },
    /// The peer has abandoned a tunnel.
    Abandon { epoch: u64 },
    /// The gateway has sent its last resume for that tunnel.
    ResumeDone { epoch: u64 },
    /// Agent: a session has completed normally.
    Over { session: u64 },
}

impl Tunnel {
    /// The agent's sequence number for this connection, by which both sides identify the tunnel.
    pub fn epoch(&self) -> u64 {
        match self.role {
            Role::Agent => self.hello.epoch,
            Role::Gateway => self.peer.map_or(0, |peer| peer.epoch),
        }
    }

    /// Makes the tunnel retain its sessions when it fails, so that they can be resumed.
    pub(super) fn keep_sessions(&mut self) {
        self.keeps = true;
    }

    pub(super) fn has_upcalls(&self) -> bool {
        !self.upcalls.is_empty()
    }

    /// How long the peer has been silent.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        self.pulse.silence(now)
    }

    pub(super) fn take_upcalls(&mut self) -> Vec<Upcall> {
        std::mem::take(&mut self.upcalls)
    }

    /// Removes and returns the sessions that were retained when the tunnel ended, ordered by ID.
    pub(super) fn take_kept(&mut self) -> Vec<(u64, Entry)> {
        let kept = |(id, entry): (&u64, &Entry)| (entry.phase != SessionPhase::Lost).then_some(*id);
        let mut ids: Vec<u64> = self.sessions.iter().filter_map(kept).collect();
        ids.sort_unstable();
        ids.into_iter().filter_map(|id| Some((id, self.detach(id)?))).collect()
    }

    pub(super) fn holds(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    /// Removes a session so that it can resume on another tunnel.
    pub(super) fn detach(&mut self, id: u64) -> Option<Entry> {
        // A session that only waits for its reader stays here.
        self.sessions.get(&id).filter(|entry| entry.phase != SessionPhase::Lost)?;
        let mut entry = self.take(id)?;
        entry.detach();
        Some(entry)
    }

    /// Gateway: adopts a session from another tunnel and sends its `Resume`.
    pub(super) fn resume(&mut self, id: u64, mut entry: Entry) {
        entry.session.rebind(self.budget.clone());
        entry.phase = SessionPhase::Resuming { opening: entry.phase.open_deadline() };
        let point = entry.session.resume_point();
        self.put(id, entry);
        self.lanes.push_control(Frame::Resume { session: id, point });
    }

    /// Agent: adopts a session from another tunnel, and retransmits from the gateway's resume point.
    pub(super) fn take_over(&mut self, id: u64, mut entry: Entry, point: &ResumePoint, now: Instant) {
        if let Err(source) = entry.session.resume(point) {
            self.fail(&ProtocolError::Session { session: id, source });
            let reason = ResetReason::Internal;
            let detail = "invalid resume offset".to_owned();
            self.events.push_back(Event::Reset { session: id, reason, detail, by_peer: true });
            return;
        }
        entry.session.rebind(self.budget.clone());
        let offered = entry.phase == SessionPhase::Offered;
        let result = if offered { ResumeResult::Unanswered } else { ResumeResult::Ok };
        let point = entry.session.resume_point();
        self.put(id, entry);
        self.lanes.push_control(Frame::ResumeAck { session: id, result, point, preface: 0 });
        self.schedule(id, Lane::Bulk);
        self.list_credit(id, now);
        self.remove_if_over(id);
    }

    /// Agent: responds that the session cannot be resumed.
    pub(super) fn decline(&mut self, id: u64, result: ResumeResult) {
        self.last_opened = self.last_opened.max(id);
        let point = ResumePoint::default();
        self.lanes.push_control(Frame::ResumeAck { session: id, result, point, preface: 0 });
    }

    pub(super) fn say_forsaken(&mut self, epoch: u64) {
        self.lanes.push_control(Frame::Abandon { epoch });
    }

    pub(super) fn say_settled(&mut self, epoch: u64) {
        self.lanes.push_control(Frame::ResumeDone { epoch });
    }

    pub(super) fn receive_resume(&mut self, session: u64, point: ResumePoint) -> Result<(), ProtocolError> {
        if self.role != Role::Agent {
            return Err(ProtocolError::Direction("resume"));
        }
        if self.sessions.contains_key(&session) {
            return Err(ProtocolError::ResumedInPlace { session });
        }
        if self.keeps {
            self.upcalls.push(Upcall::Resume { session, point });
        } else {
            self.decline(session, ResumeResult::Unknown);
        }
        Ok(())
    }

    pub(super) fn receive_settled(&mut self, epoch: u64) -> Result<(), ProtocolError> {
        if self.role != Role::Agent {
            return Err(ProtocolError::Direction("resume_done"));
        }
        self.upcalls.push(Upcall::ResumeDone { epoch });
        Ok(())
    }

    pub(super) fn receive_resume_answer(
        &mut self,
        session: u64,
        result: ResumeResult,
        preface: u16,
        point: ResumePoint,
        now: Instant,
    ) -> Result<(), ProtocolError> {
        if self.role != Role::Gateway {
            return Err(ProtocolError::Direction("resume_ack"));
        }
        let Some(entry) = self.sessions.get_mut(&session) else {
            return self.unknown(session, "resume_ack");
        };
        let SessionPhase::Resuming { opening } = entry.phase else {
            return Err(ProtocolError::AnsweredTwice { session });
        };
        match (result, opening) {
            (ResumeResult::Ok | ResumeResult::Unanswered, _) => {
                entry.session.resume(&point).map_err(|source| ProtocolError::Session { session, source })?;
                if opening.is_some() {
                    entry.preface = preface;
                }
                let next = match (result, opening) {
                    (ResumeResult::Unanswered, Some(deadline)) => SessionPhase::Opening { deadline },
                    (ResumeResult::Unanswered, None) => {
                        return Err(ProtocolError::Unanswered { frame: "resume_ack", session });
                    }
                    _ => SessionPhase::Open,
                };
                self.change(session, next);
                if next == SessionPhase::Open && opening.is_some() {
                    let (result, detail) = (OpenResult::Ok, String::new());
                    self.events.push_back(Event::Opened { session, result, detail });
                }
                self.events.push_back(Event::Resumed { session });
                self.schedule(session, Lane::Bulk);
                self.list_credit(session, now);
                self.remove_if_over(session);
            }
            // Each side has received all of the other's data.
            (ResumeResult::Over, None) if entry.session.is_recv_complete() => {
                let released = entry.released;
                self.change(session, SessionPhase::Lost);
                if released {
                    self.remove(session);
                }
            }
            // Reported as a rejection, so that another agent can be tried.
            (ResumeResult::Unheard, Some(_)) => {
                let released = entry.released;
                self.remove(session);
                if !released {
                    let (result, detail) = (
                        OpenResult::Internal,
                        "the session request was lost when the tunnel closed".to_owned(),
                    );
                    self.events.push_back(Event::Opened { session, result, detail });
                }
            }
            (ResumeResult::Over | ResumeResult::Unknown | ResumeResult::Unheard, _) => {
                let released = entry.released;
                self.remove(session);
                if !released {
                    let (reason, detail) =
                        (ResetReason::Unknown, "the agent no longer has this session".to_owned());
                    self.events.push_back(Event::Reset { session, reason, detail, by_peer: true });
                }
            }
        }
        Ok(())
    }
}
