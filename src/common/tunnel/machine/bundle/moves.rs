//! Parks the sessions of a failed tunnel, and resumes them on another.

use std::time::{Duration, Instant};

use super::{Bundle, GIVEN_UP, TunnelKey, parked::Waiting};
use crate::{
    frame::{CloseReason, OpenResult, ResetReason, ResumePoint, ResumeResult},
    machine::{Event, Liveness, Role, Tunnel, Upcall},
};

/// Migration prefers tunnels that received a frame within this time, since others may be about to turn
/// suspect.
const FRESH: Duration = Duration::from_millis(2_500);
/// How much longer the agent waits than the gateway, so that the gateway decides.
const AGENT_GRACE: Duration = Duration::from_secs(5);

impl Bundle {
    pub(super) fn answer_upcalls(&mut self, key: TunnelKey, now: Instant) {
        while let Some(tunnel) = self.tunnels.get_mut(&key).filter(|tunnel| tunnel.has_upcalls()) {
            for upcall in tunnel.take_upcalls() {
                match upcall {
                    Upcall::Ended { reason } => self.ended(key, reason, now),
                    Upcall::Resume { session, point } => self.resume_here(key, session, &point, now),
                    Upcall::Abandon { epoch } => self.forsaken(key, epoch, now),
                    Upcall::ResumeDone { epoch } => self.settled(epoch, now),
                    Upcall::Over { session } => self.over.insert(session),
                }
            }
        }
    }

    /// Parks the sessions of an ended tunnel, and resumes them if another tunnel is available.
    fn ended(&mut self, key: TunnelKey, reason: CloseReason, now: Instant) {
        let Some(tunnel) = self.tunnels.get_mut(&key) else { return };
        let epoch = tunnel.epoch();
        let kept = if reason.keeps_sessions() { tunnel.take_kept() } else { Vec::new() };
        self.news.ended(key, epoch);
        let other = self.best(now);
        let wait = match self.role {
            Role::Gateway => self.config.resume_timeout,
            Role::Agent => self.config.resume_timeout + AGENT_GRACE,
        };
        for (id, entry) in kept {
            self.homes.remove(&id);
            let until = entry.phase.open_deadline().map_or(now + wait, |deadline| deadline.min(now + wait));
            let waiting = Waiting { entry, epoch, until };
            // If the agent cannot know of the session, or no data was sent with the open, retrying on another
            // agent is better than waiting for this one.
            if other.is_none() && waiting.entry.unasked {
                if !waiting.entry.released {
                    let (result, detail) =
                        (OpenResult::Internal, "the tunnel was lost before the session request was sent");
                    self.events.push_back(Event::Opened { session: id, result, detail: detail.to_owned() });
                }
                continue;
            }
            if other.is_none() && waiting.is_unsaid_open() {
                self.give_up(
                    id,
                    waiting,
                    ResetReason::TunnelLost,
                    "tunnel lost while the session was opening",
                    now,
                );
                continue;
            }
            self.parked.insert(id, waiting);
        }
        if let Some(other) = other {
            self.carry_on(other);
        }
    }

    /// Selects the tunnel to migrate sessions to, if any is alive.
    fn best(&self, now: Instant) -> Option<TunnelKey> {
        let fit = |tunnel: &Tunnel| tunnel.is_ready() && tunnel.liveness() == Liveness::Alive;
        let fit = self.tunnels.iter().filter(|(_, tunnel)| fit(tunnel));
        fit.min_by_key(|(key, tunnel)| {
            let stale = tunnel.silence(now) > FRESH;
            (stale, tunnel.is_peer_draining(), tunnel.sessions(), **key)
        })
        .map(|(key, _)| *key)
    }

    /// Closes all suspect tunnels, provided that another one is alive.
    pub(super) fn give_up_suspects(&mut self, now: Instant) {
        if self.config.resume_timeout.is_zero() || self.best(now).is_none() {
            return;
        }
        let suspect = |(key, tunnel): (&TunnelKey, &Tunnel)| {
            (tunnel.is_ready() && tunnel.liveness() == Liveness::Suspect).then_some(*key)
        };
        let suspects: Vec<_> = self.tunnels.iter().filter_map(suspect).collect();
        for key in suspects {
            let detail = "moved sessions from an unresponsive tunnel to another tunnel";
            self.act(key, now, |tunnel| tunnel.close(CloseReason::NotAlive, detail));
            self.touched.push(key);
        }
    }

    /// Announces the abandoned tunnels on tunnel `key`. A gateway then resumes all parked sessions there and
    /// sends `ResumeDone`, which tells the agent that the remaining sessions of those tunnels have ended.
    pub(super) fn carry_on(&mut self, key: TunnelKey) {
        let Some(tunnel) = self.tunnels.get_mut(&key) else { return };
        let epochs = self.news.tell(key);
        // Sent first, so that late frames on the old tunnels cannot undo the resumes.
        for epoch in &epochs {
            tunnel.say_forsaken(*epoch);
        }
        if self.role == Role::Gateway {
            for (id, Waiting { entry, .. }) in self.parked.take() {
                // The application never looks up a released session.
                if !entry.released {
                    self.homes.insert(id, key);
                }
                tunnel.resume(id, entry);
            }
            epochs.into_iter().for_each(|epoch| tunnel.say_settled(epoch));
        }
        self.touched.push(key);
    }

    /// Agent: handles the gateway's request to resume a session on tunnel `key`.
    fn resume_here(&mut self, key: TunnelKey, id: u64, point: &ResumePoint, now: Instant) {
        let parked = self.parked.remove(id).map(|waiting| waiting.entry);
        // The gateway may notice the failure first, in which case the session is still on its old tunnel.
        let entry = parked.or_else(|| self.tunnels.values_mut().find_map(|tunnel| tunnel.detach(id)));
        let otherwise = if self.over.contains(id) {
            ResumeResult::Over
        } else if self.opened.never_had(id) {
            ResumeResult::Unheard
        } else {
            ResumeResult::Unknown
        };
        let Some(tunnel) = self.tunnels.get_mut(&key) else { return };
        match entry {
            Some(entry) => {
                if !entry.released {
                    self.homes.insert(id, key);
                }
                tunnel.take_over(id, entry, point, now);
            }
            None => tunnel.decline(id, otherwise),
        }
    }

    fn forsaken(&mut self, by: TunnelKey, epoch: u64, now: Instant) {
        let given_up = |(key, tunnel): (&TunnelKey, &Tunnel)| {
            (tunnel.epoch() == epoch && *key != by && !tunnel.is_ended()).then_some(*key)
        };
        self.news.heard(epoch);
        let Some(key) = self.tunnels.iter().find_map(given_up) else { return };
        self.act(key, now, |tunnel| tunnel.close(CloseReason::NotAlive, GIVEN_UP));
        self.touched.push(key);
    }

    /// Agent: resets the sessions of that tunnel that the gateway did not resume.
    fn settled(&mut self, epoch: u64, now: Instant) {
        for id in self.parked.ids_of(epoch) {
            if let Some(waiting) = self.parked.remove(id) {
                self.give_up(
                    id,
                    waiting,
                    ResetReason::Unknown,
                    "the gateway no longer has this session",
                    now,
                );
            }
        }
    }

    pub(super) fn give_up(
        &mut self,
        session: u64,
        waiting: Waiting,
        reason: ResetReason,
        detail: &str,
        now: Instant,
    ) {
        self.homes.remove(&session);
        let Waiting { entry, .. } = waiting;
        let detail = detail.to_owned();
        let (released, done) = (entry.released, entry.is_done());
        let timed_out = entry.phase.open_deadline().is_some_and(|deadline| deadline <= now);
        if !released && (done || entry.is_whole()) {
            self.parked.put_aside(session, entry);
        }
        // The application needs no event if it has released the session or seen both directions close.
        if released || done {
            return;
        }
        self.events.push_back(if timed_out {
            Event::Opened { session, result: OpenResult::Timeout, detail }
        } else {
            Event::Reset { session, reason, detail, by_peer: false }
        });
    }
}
