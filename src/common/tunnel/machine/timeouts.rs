//! The tunnel's timers: handshake, liveness, opens, delayed credits and acknowledgments, and
//! drains.

use std::time::{Duration, Instant};

use warren_core::message_formatting::display_duration;

use super::{CreditDue, Liveness, SessionEntry, Tunnel, TunnelEvent, TunnelPhase, TunnelRole};
use crate::frame::{CloseReason, Frame, OpenResult, ResetReason, SessionKind};

/// The reset message for a session that outlasts a drain.
pub(crate) const DRAIN_TIMEOUT_DETAIL: &str = "session was still open when the drain timed out";

impl Tunnel {
    /// When [`handle_timeout`](Self::handle_timeout) must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let times = match self.phase {
            TunnelPhase::Handshaking => [Some(self.hello_deadline), None, None, None, None, None],
            TunnelPhase::Ready => [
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
            ],
            TunnelPhase::Closing | TunnelPhase::Closed => [None; 6],
        };
        times.into_iter().flatten().min()
    }

    /// The time to add to every wait for the peer, because the path is slow. Zero on most paths, and
    /// at most 30 s.
    pub fn slack(&self) -> Duration {
        self.keepalive.slack()
    }

    /// Handles all timers that have expired. Calling it early or late is harmless.
    pub fn handle_timeout(&mut self, now: Instant) {
        match self.phase {
            TunnelPhase::Handshaking if now >= self.hello_deadline => {
                let detail = format!(
                    "handshake timed out after {}",
                    display_duration(self.config.hello_timeout)
                );
                self.terminate(CloseReason::ConnectionLost, &detail, false, true);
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
                self.terminate(CloseReason::ConnectionLost, &detail, false, true);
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
        while let Some((_, session)) = self
            .open_deadlines
            .first()
            .copied()
            .filter(|(at, _)| now >= *at + self.slack())
        {
            let detail = "no response to the session request".to_owned();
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
                detail,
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
        let Some(drain) = self
            .drain
            .as_mut()
            .filter(|drain| !drain.done && now >= drain.deadline)
        else {
            return;
        };
        // Set first, so that the resets below do not also emit `Drained`.
        drain.done = true;
        let ids = self.session_ids(|entry| entry.kind == SessionKind::Resource);
        for id in &ids {
            self.reset_session(*id, ResetReason::Draining, DRAIN_TIMEOUT_DETAIL);
        }
        self.events.push_back(TunnelEvent::Drained {
            reset_count: ids.len(),
        });
    }
}
