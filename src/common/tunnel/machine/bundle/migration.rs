//! Parks the sessions of a failed tunnel, and resumes them on another.

use std::time::{Duration, Instant};

use super::{ABANDONED_BY_PEER, Bundle, TunnelKey, parked::ParkedSession};
use crate::{
    frame::{CloseReason, OpenResult, ResetReason, ResumePoint, ResumeResult},
    machine::{BundleEvent, Liveness, SessionEntry, TunnelEvent, TunnelRole},
};

/// Sessions preferably migrate to a tunnel that received a frame within this time, since a silent
/// tunnel may be failing too.
const RECENT_ACTIVITY: Duration = Duration::from_millis(2_500);
/// How long a session that forbids delay may stay parked. It is only parked if its tunnel was
/// replaced on purpose, so it can move without a stall.
const NO_DELAY_RESUME_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How much longer than the gateway the agent waits for a session to resume, so that the gateway
/// always times out first.
const AGENT_GRACE: Duration = Duration::from_secs(5);

impl Bundle {
    pub(super) fn handle_bundle_events(&mut self, key: TunnelKey, now: Instant) {
        while let Some(tunnel) = self.tunnels.get_mut(&key)
            && tunnel.has_bundle_events()
        {
            for event in tunnel.take_bundle_events() {
                match event {
                    BundleEvent::Ended { reason } => {
                        self.handle_tunnel_ended(key, reason, now);
                        self.update_bulk(now);
                    }
                    BundleEvent::BulkChanged => self.update_bulk(now),
                    BundleEvent::BulkDemand { connections } => {
                        self.handle_bulk_demand(connections, now)
                    }
                    BundleEvent::QueueDelay { delay } => self.handle_queue_delay(key, delay, now),
                    BundleEvent::Resume { session, point } => {
                        self.handle_resume(key, session, &point, now)
                    }
                    BundleEvent::Abandon { connection_seq } => {
                        self.handle_abandon(key, connection_seq, now)
                    }
                    BundleEvent::ResumeDone { connection_seq } => {
                        self.handle_resume_done(connection_seq, now)
                    }
                    BundleEvent::Completed { session } => self.completed.insert(session),
                }
            }
        }
    }

    /// Parks the sessions of an ended tunnel until they can resume, which is immediately if another
    /// tunnel is available.
    fn handle_tunnel_ended(&mut self, key: TunnelKey, reason: CloseReason, now: Instant) {
        let Some(tunnel) = self.tunnels.get_mut(&key) else {
            return;
        };
        let connection_seq = tunnel.connection_seq();
        let resumable = if reason.allows_resume() {
            tunnel.take_resumable_sessions()
        } else {
            Vec::new()
        };
        self.abandoned.record_ended(key, connection_seq);

        let next_tunnel = self.best_tunnel(now);
        for (id, entry) in resumable {
            self.session_tunnels.remove(&id);
            let must_reset = entry.forbids_delay() && reason == CloseReason::ConnectionLost;
            let can_move_now = next_tunnel.is_some() && !must_reset;

            let deadline = self.resume_deadline(&entry, now);
            let parked = ParkedSession {
                entry,
                connection_seq,
                deadline,
            };

            // If the agent cannot know of the session, or no data was sent with the open, retrying
            // on another agent is better than waiting for this one.
            if !can_move_now && parked.entry.open_unsent {
                if !parked.entry.released {
                    self.events.push_back(TunnelEvent::Opened {
                        session: id,
                        result: OpenResult::TunnelLost,
                        detail: "the session request was not sent".to_owned(),
                    });
                }
            } else if !can_move_now && parked.is_pending_open_without_data() {
                let detail = "tunnel lost while the session was opening";
                self.drop_parked_session(id, parked, ResetReason::TunnelLost, detail, now);
            } else if must_reset {
                let detail = "the tunnel broke, and the resume timeout is 0s";
                self.drop_parked_session(id, parked, ResetReason::TunnelLost, detail, now);
            } else {
                self.parked.insert(id, parked);
            }
        }

        if let Some(next_tunnel) = next_tunnel {
            self.migrate_to(next_tunnel);
        }
    }

    /// When a session that is parked at `now` stops waiting for another tunnel.
    fn resume_deadline(&self, entry: &SessionEntry, now: Instant) -> Instant {
        let timeout = entry.resume_timeout.unwrap_or(self.config.resume_timeout);
        let wait = if entry.forbids_delay() {
            NO_DELAY_RESUME_TIMEOUT
        } else {
            match self.role {
                TunnelRole::Gateway => timeout,
                TunnelRole::Agent => timeout + AGENT_GRACE,
            }
        };

        entry
            .phase
            .open_deadline()
            .map_or(now + wait, |deadline| deadline.min(now + wait))
    }

    /// Selects the tunnel to migrate sessions to, if any is alive.
    fn best_tunnel(&self, now: Instant) -> Option<TunnelKey> {
        self.tunnels
            .iter()
            .filter(|(_, tunnel)| tunnel.carries_sessions() && tunnel.liveness() == Liveness::Alive)
            .min_by_key(|(key, tunnel)| {
                let stale = tunnel.time_since_last_frame(now) > RECENT_ACTIVITY;
                (
                    stale,
                    tunnel.is_peer_draining(),
                    tunnel.session_count(),
                    **key,
                )
            })
            .map(|(key, _)| *key)
    }

    /// Closes all tunnels whose peer has gone silent, provided that a healthy tunnel remains.
    pub(super) fn abandon_suspect_tunnels(&mut self, now: Instant) {
        if self.config.resume_timeout.is_zero() || self.best_tunnel(now).is_none() {
            return;
        }

        let suspects: Vec<_> = self
            .tunnels
            .iter()
            .filter(|(_, tunnel)| tunnel.is_ready() && tunnel.liveness() == Liveness::Suspect)
            .map(|(key, _)| *key)
            .collect();
        for key in suspects {
            let detail = "moved sessions from an unresponsive tunnel to another tunnel";
            self.close_tunnel(key, CloseReason::ConnectionLost, detail, now);
        }
    }

    /// Moves the sessions of abandoned tunnels to tunnel `key`. Both sides send an `Abandon` frame
    /// for each abandoned tunnel. The gateway then sends a `Resume` for each waiting session,
    /// followed by `ResumeDone`.
    pub(super) fn migrate_to(&mut self, key: TunnelKey) {
        let Some(tunnel) = self.tunnels.get_mut(&key) else {
            return;
        };

        let abandoned = self.abandoned.take_announcements(key);
        // Sent first, so that late frames on the old tunnels cannot undo the resumes.
        for connection_seq in &abandoned {
            tunnel.queue_abandon(*connection_seq);
        }

        if self.role == TunnelRole::Gateway {
            for (id, ParkedSession { entry, .. }) in self.parked.take_all() {
                // The application never looks up a released session.
                if !entry.released {
                    self.session_tunnels.insert(id, key);
                }
                tunnel.request_resume(id, entry);
            }
            for connection_seq in abandoned {
                tunnel.queue_resume_done(connection_seq);
            }
        }
        self.modified.push(key);
    }

    /// Agent: handles the gateway's request to resume a session on tunnel `key`.
    fn handle_resume(&mut self, key: TunnelKey, id: u64, point: &ResumePoint, now: Instant) {
        let parked_entry = self.parked.remove(id).map(|parked| parked.entry);
        // The gateway may notice the failure first, in which case the session is still on its old
        // tunnel.
        let entry = parked_entry.or_else(|| {
            self.tunnels
                .values_mut()
                .find_map(|tunnel| tunnel.detach_session(id))
        });

        let failure = if self.completed.contains(id) {
            ResumeResult::Finished
        } else if !self.offered_before.may_include(id) && self.offered.was_never_inserted(id) {
            ResumeResult::NotReceived
        } else {
            ResumeResult::Unknown
        };

        let Some(tunnel) = self.tunnels.get_mut(&key) else {
            return;
        };
        match entry {
            Some(entry) => {
                if !entry.released {
                    self.session_tunnels.insert(id, key);
                }
                tunnel.accept_resume(id, entry, point, now);
            }
            None => tunnel.reject_resume(id, failure),
        }
    }

    fn handle_abandon(&mut self, sender: TunnelKey, connection_seq: u64, now: Instant) {
        self.history.record_abandoned(connection_seq);

        let abandoned = self.tunnels.iter().find(|(key, tunnel)| {
            tunnel.connection_seq() == connection_seq
                && **key != sender
                && !tunnel.is_ended()
                && !tunnel.is_bulk()
        });
        if let Some((&key, _)) = abandoned {
            self.close_tunnel(key, CloseReason::ConnectionLost, ABANDONED_BY_PEER, now);
        } else if self.role == TunnelRole::Gateway
            && !self.abandoned.may_have_ended(connection_seq)
            && let Some(tunnel) = self.tunnels.get_mut(&sender)
        {
            // A bundle is dropped with its last session, so the tunnel may belong to an earlier
            // one. Without an answer, the peer's sessions would wait out their resume timeout.
            tunnel.queue_resume_done(connection_seq);
        }
    }

    /// Handles `ResumeDone` on the agent: resets the sessions from tunnel `connection_seq` that the
    /// gateway did not resume.
    fn handle_resume_done(&mut self, connection_seq: u64, now: Instant) {
        for id in self.parked.ids_from_tunnel(connection_seq) {
            if let Some(parked) = self.parked.remove(id) {
                let detail = "the gateway no longer has this session";
                self.drop_parked_session(id, parked, ResetReason::Unknown, detail, now);
            }
        }
    }

    pub(super) fn drop_parked_session(
        &mut self,
        session: u64,
        parked: ParkedSession,
        reason: ResetReason,
        detail: &str,
        now: Instant,
    ) {
        self.session_tunnels.remove(&session);
        let ParkedSession { entry, .. } = parked;
        let detail = detail.to_owned();
        let released = entry.released;
        let done = entry.is_finished_locally();
        let timed_out = entry
            .phase
            .open_deadline()
            .is_some_and(|deadline| deadline <= now);

        if !released && (done || entry.is_fully_delivered()) {
            self.parked.keep_for_reader(session, entry);
        }

        // The application needs no event if it has released the session or seen both directions
        // close.
        if released || done {
            return;
        }

        self.events.push_back(if timed_out {
            TunnelEvent::Opened {
                session,
                result: OpenResult::AgentTimeout,
                detail,
            }
        } else {
            TunnelEvent::Reset {
                session,
                reason,
                detail,
                by_peer: false,
            }
        });
    }
}
