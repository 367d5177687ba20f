//! The simulated applications on both sides, which use sessions at random and verify the data.

use std::time::Duration;

use rand::RngExt;

use super::{
    network::{AGENT, GATEWAY, ObservedEvent, SIDES},
    oracle::LossCause,
    session_record::{SessionRecord, pattern},
    simulation::BundleSimulation,
};
use crate::{
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::{Liveness, RecvOutcome, SessionSendError, Tunnel, TunnelEvent},
};

const MAX_WRITE_SIZE: usize = 20_000;

impl BundleSimulation {
    pub(super) fn open_session(&mut self) {
        let alive = |tunnel: &Tunnel| tunnel.is_ready() && tunnel.liveness() == Liveness::Alive;
        let tunnels = self.net.hosts[GATEWAY].bundle.tunnels();
        let keys: Vec<_> = tunnels
            .filter(|(_, tunnel)| alive(tunnel))
            .map(|(key, _)| key)
            .collect();
        if keys.is_empty() {
            return;
        }
        let key = keys[self.rng.random_range(0..keys.len())];
        let id = self.next_id;
        self.next_id += self.rng.random_range(1..3);
        let now = self.net.now;
        if self.net.hosts[GATEWAY]
            .bundle
            .open(key, id, OpenRequest::resource("r"), now)
            .is_err()
        {
            return;
        }
        self.stats.opened += 1;
        self.sessions.insert(id, SessionRecord::new(id, now));
        if self.rng.random_bool(0.4) {
            self.write_to(GATEWAY, id);
            if self.rng.random_bool(0.3) {
                self.finish_session(GATEWAY, id);
            }
        }
    }

    pub(super) fn write_random(&mut self) {
        if let Some((side, id)) = self.pick_session() {
            self.write_to(side, id);
        }
    }

    fn write_to(&mut self, side: usize, id: u64) {
        let small = self.rng.random_bool(0.5);
        let len = self
            .rng
            .random_range(1..if small { 40 } else { MAX_WRITE_SIZE });
        let view = &mut self.sessions.get_mut(&id).unwrap().views[side];
        if view.finished || view.write_blocked {
            return;
        }
        let mut bytes = pattern(id, side, view.written, len);
        match self.net.hosts[side].bundle.send(id, &mut bytes) {
            Ok(0) => view.write_blocked = true,
            Ok(count) => view.written += count as u64,
            Err(error) => {
                assert_eq!(
                    error,
                    SessionSendError::Gone,
                    "seed {} side {side} session {id}",
                    self.seed
                );
                self.assert_loss_was_reported(side, id);
            }
        }
    }

    pub(super) fn read_random(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        let max = self.rng.random_range(1..30_000);
        let pause = self
            .rng
            .random_bool(0.1)
            .then(|| self.rng.random_range(0..5000));
        let now = self.net.now;
        let view = &mut self.sessions.get_mut(&id).unwrap().views[side];
        if view.pauses_until.is_some_and(|until| now < until) {
            return;
        }
        view.pauses_until = pause.map(|pause| now + Duration::from_millis(pause));
        if !view.read_blocked {
            self.read(side, id, max);
        }
    }

    /// Reads once, and returns whether there was data.
    pub(super) fn read(&mut self, side: usize, id: u64, max: usize) -> bool {
        let seed = self.seed;
        let now = self.net.now;
        let [ours, theirs] = {
            let views = &self.sessions[&id].views;
            [&views[side], &views[1 - side]]
        };
        match self.net.hosts[side].bundle.recv(id, max, now) {
            RecvOutcome::Bytes(bytes) => {
                assert!(bytes.len() <= max);
                let expected = pattern(id, 1 - side, ours.read, bytes.len());
                assert!(
                    bytes == expected,
                    "seed {seed} side {side} session {id}: wrong bytes at {}",
                    ours.read
                );
                assert!(
                    ours.read + bytes.len() as u64 <= theirs.written,
                    "seed {seed}: more than was written"
                );
                assert!(
                    !ours.saw_eof,
                    "seed {seed} side {side} session {id}: data after EOF"
                );
                self.stats.bytes += bytes.len() as u64;
                self.sessions.get_mut(&id).unwrap().views[side].read += bytes.len() as u64;
                true
            }
            RecvOutcome::Finished => {
                let whole = theirs.finished && ours.read == theirs.written;
                assert!(whole, "seed {seed} side {side} session {id}: premature EOF");
                self.sessions.get_mut(&id).unwrap().views[side].saw_eof = true;
                false
            }
            RecvOutcome::WouldBlock => {
                assert!(
                    !ours.saw_eof,
                    "seed {seed} side {side} session {id}: blocked after EOF"
                );
                self.sessions.get_mut(&id).unwrap().views[side].read_blocked = true;
                false
            }
            RecvOutcome::Gone => {
                self.assert_loss_was_reported(side, id);
                false
            }
        }
    }

    /// Asserts that an application whose session is gone has been notified, or is notified now.
    fn assert_loss_was_reported(&mut self, side: usize, id: u64) {
        if !self.sessions[&id].views[side].lost {
            self.net.collect_all_events();
            self.process_events();
        }
        assert!(
            self.sessions[&id].views[side].lost,
            "seed {} side {side} session {id}: gone without an event",
            self.seed
        );
    }

    pub(super) fn finish_random(&mut self) {
        if let Some((side, id)) = self.pick_session() {
            self.finish_session(side, id);
        }
    }

    pub(super) fn finish_session(&mut self, side: usize, id: u64) {
        self.sessions.get_mut(&id).unwrap().views[side].finished = true;
        self.net.hosts[side].bundle.finish(id);
    }

    /// Resets a session, or releases it early.
    pub(super) fn abort_random(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        if self.rng.random_bool(0.5) {
            self.sessions.get_mut(&id).unwrap().views[side].aborted = true;
            let reason = if side == GATEWAY {
                ResetReason::CallerDisconnected
            } else {
                ResetReason::TargetReset
            };
            self.net.hosts[side]
                .bundle
                .reset(id, reason, "reset by the application");
        }
        self.release(side, id);
    }

    fn release(&mut self, side: usize, id: u64) {
        let view = &mut self.sessions.get_mut(&id).unwrap().views[side];
        view.aborted |= !view.is_done() && !view.lost;
        view.held = false;
        self.net.hosts[side].bundle.release(id, self.net.now);
        self.net.collect_parked_events(side);
    }

    /// Picks a random side and a session that it may use. The agent uses only accepted sessions.
    fn pick_session(&mut self) -> Option<(usize, u64)> {
        let side = self.rng.random_range(0..2);
        let ids = self.usable_sessions(side);
        (!ids.is_empty()).then(|| (side, ids[self.rng.random_range(0..ids.len())]))
    }

    pub(super) fn usable_sessions(&self, side: usize) -> Vec<u64> {
        let accepted = |record: &SessionRecord| side == GATEWAY || record.answered.is_some();
        let usable = self
            .sessions
            .values()
            .filter(|record| record.views[side].held && accepted(record));
        usable.map(|record| record.id).collect()
    }

    /// Lets the agent's application answer pending opens promptly, late or never.
    fn answer_pending_opens(&mut self) {
        let pending =
            |record: &&SessionRecord| record.views[AGENT].held && record.answered.is_none();
        let pending: Vec<u64> = self
            .sessions
            .values()
            .filter(pending)
            .map(|record| record.id)
            .collect();
        for id in pending {
            // Some opens are never answered, so that they time out.
            let slow = id % 16 == 0 && !self.winding_down;
            if slow || self.rng.random_bool(0.4) && !self.winding_down {
                continue;
            }
            let accepted = self.winding_down || self.rng.random_bool(0.93);
            let record = self.sessions.get_mut(&id).unwrap();
            record.answered = Some((self.net.now, accepted));
            let bundle = &mut self.net.hosts[AGENT].bundle;
            if accepted {
                bundle.accept(id);
            } else {
                record.views[AGENT].held = false;
                bundle.reject(id, OpenResult::Refused, "");
            }
        }
    }

    /// Checks the state machines' events, and releases finished sessions.
    pub(super) fn process_events(&mut self) {
        while let Some(observed) = self.net.events.pop_front() {
            self.handle_event(observed);
        }
        self.answer_pending_opens();
        for side in SIDES {
            let finished = |record: &&SessionRecord| {
                record.views[side].held && (record.views[side].lost || record.views[side].is_done())
            };
            let finished: Vec<u64> = self
                .sessions
                .values()
                .filter(finished)
                .map(|record| record.id)
                .collect();
            for id in finished {
                let done = self.sessions[&id].views[side].is_done();
                let lost = self.sessions[&id].views[side].lost;
                if lost && self.rng.random_bool(0.7) {
                    // Data that was fully delivered must still be readable.
                    while self.read(side, id, usize::MAX) {}
                }
                if lost || done && (self.winding_down || self.rng.random_bool(0.5)) {
                    self.release(side, id);
                }
            }
        }
    }

    fn handle_event(&mut self, observed: ObservedEvent) {
        let seed = self.seed;
        let side = observed.side;
        match observed.event.clone() {
            TunnelEvent::Incoming { session, .. } => {
                let record = self.sessions.get_mut(&session).unwrap();
                record.offered += 1;
                assert_eq!(
                    record.offered, 1,
                    "seed {seed} session {session}: offered again"
                );
                assert!(
                    !record.open_not_received,
                    "seed {seed} session {session}: offered after all"
                );
                record.views[AGENT].held = true;
            }
            TunnelEvent::Readable { session } => {
                self.sessions.get_mut(&session).unwrap().views[side].read_blocked = false
            }
            TunnelEvent::Writable { session } => {
                self.sessions.get_mut(&session).unwrap().views[side].write_blocked = false
            }
            TunnelEvent::Opened {
                session,
                result: OpenResult::Ok,
                ..
            } => {
                let record = self.sessions.get_mut(&session).unwrap();
                let accepted = record.answered.is_some_and(|(_, accepted)| accepted);
                assert!(
                    accepted && !record.opened,
                    "seed {seed} session {session}: opened without being accepted"
                );
                record.opened = true;
            }
            TunnelEvent::Opened {
                session,
                result,
                detail,
            } => {
                let cause = self.classify_open_failure(session, result);
                let description = format!("{result}: {detail}");
                self.record_loss(side, session, cause, &description);
            }
            TunnelEvent::Reset {
                session,
                reason,
                detail,
                by_peer,
            } => {
                if !self.sessions[&session].views[side].held {
                    return;
                }
                let cause = self.classify_reset(&observed, session, reason, by_peer);
                let description = format!(
                    "reset {reason} by_peer {by_peer} line {:?}: {detail}",
                    observed.link
                );
                self.record_loss(side, session, cause, &description);
            }
            TunnelEvent::Resumed { .. } => self.stats.resumed += 1,
            _ => {}
        }
    }

    /// Records that `side` lost a session, and panics unless there is an acceptable cause.
    fn record_loss(&mut self, side: usize, id: u64, cause: Option<LossCause>, description: &str) {
        let Some(cause) = cause else {
            let record = &self.sessions[&id];
            let good = self.last_healthy_at.map(|at| self.net.now - at);
            panic!(
                "seed {} side {side}: lost without an acceptable cause: {description}; healthy {good:?} ago\n{record:#?}",
                self.seed
            );
        };
        *self.stats.losses.entry(cause).or_default() += 1;
        let record = self.sessions.get_mut(&id).unwrap();
        record.open_not_received |= cause == LossCause::OpenNotReceived;
        record.lost_before_data |= cause == LossCause::OpenWithoutData;
        record.views[side].lost = true;
    }
}
