//! The simulation's oracle, which decides whether the loss of a session is acceptable.
//!
//! [`LossCause`] lists the acceptable causes. Any other loss fails the test.

use std::{collections::BTreeMap, time::Duration};

use super::{
    net::{AGENT, GATEWAY, Told},
    world::World,
};
use crate::frame::{OpenResult, ResetReason};

/// A tunnel counts as healthy once it has worked for this long, which covers latency and both sides joining.
pub(super) const PROVEN: Duration = Duration::from_secs(1);
/// How much longer the agent waits than the gateway.
const AGENT_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fair {
    /// An application reset or rejected the session.
    Cut,
    /// The other side had already lost the session for an acceptable cause.
    Follows,
    /// One side closed the session's tunnel for a reason that also ends its sessions.
    Closed,
    /// The open was pending, no data was written and there was no other tunnel, so another agent can be
    /// tried.
    Unsaid,
    /// The tunnel failed before the open reached the agent's application.
    Unheard,
    /// No tunnel worked in both directions for the whole resume timeout.
    Expired,
    /// The application never responded to the open, or the network was disturbed.
    Late,
    /// A limit or an exhausted budget rejected the session.
    Busy,
    /// The peer was reported as restarted.
    Restarted,
}

/// Counters for one or more simulation runs.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) losses: BTreeMap<Fair, u64>,
    pub(super) opened: u64,
    /// Sessions that completed normally on both sides.
    pub(super) whole: u64,
    pub(super) resumed: u64,
    pub(super) tunnels: u64,
    pub(super) bytes: u64,
}

impl Tally {
    pub(super) fn add(&mut self, other: &Self) {
        for (fair, count) in &other.losses {
            *self.losses.entry(*fair).or_default() += count;
        }
        self.opened += other.opened;
        self.whole += other.whole;
        self.resumed += other.resumed;
        self.tunnels += other.tunnels;
        self.bytes += other.bytes;
    }
}

impl World {
    /// Returns the acceptable cause of a reset, if there is one.
    pub(super) fn judge_reset(
        &self,
        told: &Told,
        id: u64,
        reason: ResetReason,
        by_peer: bool,
    ) -> Option<Fair> {
        let Told { side, line, alone, .. } = *told;
        let life = &self.lives[&id];
        let (ours, theirs) = (&life.grips[side], &life.grips[1 - side]);
        let (refused, lost) = (life.answered.is_some_and(|(_, yes)| !yes), theirs.lost);
        match (reason, by_peer) {
            (ResetReason::CallerGone | ResetReason::TargetReset, true) if theirs.cut => Some(Fair::Cut),
            (ResetReason::CallerGone | ResetReason::TargetReset, true) if lost => Some(Fair::Follows),
            (ResetReason::Unknown, _) if theirs.cut || refused => Some(Fair::Cut),
            (ResetReason::Unknown, _) if lost => Some(Fair::Follows),
            // The other application had released the session, and gets no more events.
            (ResetReason::Unknown, _) if theirs.is_done() && self.has_waited(1 - side) => Some(Fair::Expired),
            (ResetReason::Unknown, _) if theirs.is_done() && self.is_ended_for_good(id) => Some(Fair::Closed),
            (ResetReason::TunnelLost | ResetReason::Revoked, false) if line.is_some() => {
                line.filter(|line| self.net.lines[*line].ended_for_good.is_some()).map(|_| Fair::Closed)
            }
            (ResetReason::TunnelLost, false) if alone && self.is_unsaid(side, id) => Some(Fair::Unsaid),
            (ResetReason::TunnelLost, false) if theirs.cut => Some(Fair::Cut),
            (ResetReason::TunnelLost, false) if lost => Some(Fair::Follows),
            (ResetReason::TunnelLost, false) if self.has_waited(side) => Some(Fair::Expired),
            (ResetReason::PeerRestarted, false) if self.restarted => Some(Fair::Restarted),
            _ if self.restarted && ours.held => Some(Fair::Restarted),
            _ => None,
        }
    }

    /// Returns the acceptable cause of a failed open at the gateway, if there is one.
    pub(super) fn judge_answer(&self, id: u64, result: OpenResult) -> Option<Fair> {
        let life = &self.lives[&id];
        let config = &self.net.hosts[GATEWAY].config;
        match result {
            OpenResult::Refused => life.answered.filter(|(_, yes)| !yes).map(|_| Fair::Cut),
            OpenResult::Busy => (self.tight && life.offered == 0).then_some(Fair::Busy),
            // The open never arrived, or the agent's application released it without an answer.
            OpenResult::Internal if life.offered == 0 => Some(Fair::Unheard),
            OpenResult::Internal => life.grips[AGENT].cut.then_some(Fair::Cut),
            OpenResult::Timeout => {
                let in_time = self.net.now < life.opened_at + Duration::from_secs(5) + config.open_grace;
                let disturbed = self.disturbed_at.is_some_and(|at| at >= life.opened_at);
                let unanswered = life.answered.is_none_or(|(at, _)| at + PROVEN >= self.net.now);
                (!in_time && (disturbed || unanswered)).then_some(Fair::Late)
            }
            _ => None,
        }
    }

    /// Whether a tunnel was closed for a non-resumable reason during the session's lifetime.
    fn is_ended_for_good(&self, id: u64) -> bool {
        let since = self.lives[&id].opened_at;
        self.net.lines.iter().any(|line| line.ended_for_good.is_some_and(|at| at >= since))
    }

    fn is_unsaid(&self, side: usize, id: u64) -> bool {
        let life = &self.lives[&id];
        side == GATEWAY && !life.opened && life.grips[GATEWAY].written == 0
    }

    /// Whether no tunnel was healthy for that side's resume timeout, less the time to detect the failure.
    fn has_waited(&self, side: usize) -> bool {
        let config = &self.net.hosts[side].config;
        let wait = config.resume_timeout + if side == AGENT { AGENT_GRACE } else { Duration::ZERO };
        let noticed = config.dead_after;
        self.good_at.is_none_or(|at| self.net.now + noticed >= at + wait)
    }
}
