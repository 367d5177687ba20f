//! The simulation's oracle, which decides whether the loss of a session is acceptable.
//!
//! [`LossCause`] lists the acceptable causes. Any other loss fails the test.

use std::{collections::BTreeMap, time::Duration};

use super::{
    network::{AGENT, GATEWAY, ObservedEvent},
    simulation::BundleSimulation,
};
use crate::frame::{OpenResult, ResetReason};

/// A tunnel counts as healthy once it has worked for this long, which covers latency and both sides
/// joining.
pub(super) const HEALTHY_AFTER: Duration = Duration::from_secs(1);
/// How much longer the agent waits than the gateway.
const AGENT_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LossCause {
    /// An application reset or rejected the session.
    Aborted,
    /// The other side had already lost the session for an acceptable cause.
    PeerLost,
    /// One side closed the session's tunnel for a reason that also ends its sessions.
    Closed,
    /// The open was pending, no data was written and there was no other tunnel, so another agent
    /// can be tried.
    OpenWithoutData,
    /// The tunnel failed before the open reached the agent's application.
    OpenNotReceived,
    /// No tunnel worked in both directions for the whole resume timeout.
    Expired,
    /// The application never responded to the open, or the network was disturbed.
    OpenTimedOut,
    /// A limit or an exhausted budget rejected the session.
    Busy,
    /// The peer was reported as restarted.
    Restarted,
}

/// Counters for one or more simulation runs.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct RunStats {
    pub(super) losses: BTreeMap<LossCause, u64>,
    pub(super) opened: u64,
    /// Sessions that completed normally on both sides.
    pub(super) completed: u64,
    pub(super) resumed: u64,
    pub(super) tunnels: u64,
    pub(super) bytes: u64,
}

impl RunStats {
    pub(super) fn add(&mut self, other: &Self) {
        for (cause, count) in &other.losses {
            *self.losses.entry(*cause).or_default() += count;
        }
        self.opened += other.opened;
        self.completed += other.completed;
        self.resumed += other.resumed;
        self.tunnels += other.tunnels;
        self.bytes += other.bytes;
    }
}

impl BundleSimulation {
    /// Returns the acceptable cause of a reset, if there is one.
    pub(super) fn classify_reset(
        &self,
        observed: &ObservedEvent,
        id: u64,
        reason: ResetReason,
        by_peer: bool,
    ) -> Option<LossCause> {
        let ObservedEvent {
            side,
            link,
            no_live_tunnel,
            ..
        } = *observed;
        let record = &self.sessions[&id];
        let ours = &record.views[side];
        let theirs = &record.views[1 - side];
        let refused = record.answered.is_some_and(|(_, accepted)| !accepted);
        let lost = theirs.lost;
        match (reason, by_peer) {
            (ResetReason::CallerDisconnected | ResetReason::TargetReset, true)
                if theirs.aborted =>
            {
                Some(LossCause::Aborted)
            }
            (ResetReason::CallerDisconnected | ResetReason::TargetReset, true) if lost => {
                Some(LossCause::PeerLost)
            }
            (ResetReason::Unknown, _) if theirs.aborted || refused => Some(LossCause::Aborted),
            (ResetReason::Unknown, _) if lost => Some(LossCause::PeerLost),
            // The other application had released the session, and gets no more events.
            (ResetReason::Unknown, _)
                if theirs.is_done() && self.outage_exceeded_resume_timeout(1 - side) =>
            {
                Some(LossCause::Expired)
            }
            (ResetReason::Unknown, _) if theirs.is_done() && self.had_permanent_close(id) => {
                Some(LossCause::Closed)
            }
            (ResetReason::TunnelLost | ResetReason::Revoked, false) if link.is_some() => link
                .filter(|line| self.net.links[*line].closed_permanently_at.is_some())
                .map(|_| LossCause::Closed),
            (ResetReason::TunnelLost, false)
                if no_live_tunnel && self.is_open_without_data(side, id) =>
            {
                Some(LossCause::OpenWithoutData)
            }
            (ResetReason::TunnelLost, false) if theirs.aborted => Some(LossCause::Aborted),
            (ResetReason::TunnelLost, false) if lost => Some(LossCause::PeerLost),
            (ResetReason::TunnelLost, false) if self.outage_exceeded_resume_timeout(side) => {
                Some(LossCause::Expired)
            }
            (ResetReason::PeerRestarted, false) if self.restarted => Some(LossCause::Restarted),
            _ if self.restarted && ours.held => Some(LossCause::Restarted),
            _ => None,
        }
    }

    /// Returns the acceptable cause of a failed open at the gateway, if there is one.
    pub(super) fn classify_open_failure(&self, id: u64, result: OpenResult) -> Option<LossCause> {
        let record = &self.sessions[&id];
        let config = &self.net.hosts[GATEWAY].config;
        match result {
            OpenResult::Refused => record
                .answered
                .filter(|(_, accepted)| !accepted)
                .map(|_| LossCause::Aborted),
            OpenResult::Busy => {
                (self.has_tight_limits && record.offered == 0).then_some(LossCause::Busy)
            }
            OpenResult::TunnelLost => (record.offered == 0).then_some(LossCause::OpenNotReceived),
            // The agent's application released the open without an answer.
            OpenResult::Internal => record.views[AGENT].aborted.then_some(LossCause::Aborted),
            OpenResult::AgentTimeout => {
                let in_time =
                    self.net.now < record.opened_at + Duration::from_secs(5) + config.open_grace;
                let disturbed = self.disturbed_at.is_some_and(|at| at >= record.opened_at);
                let unanswered = record
                    .answered
                    .is_none_or(|(at, _)| at + HEALTHY_AFTER >= self.net.now);
                (!in_time && (disturbed || unanswered)).then_some(LossCause::OpenTimedOut)
            }
            _ => None,
        }
    }

    /// Whether a tunnel was closed for a non-resumable reason during the session's lifetime.
    fn had_permanent_close(&self, id: u64) -> bool {
        let since = self.sessions[&id].opened_at;
        self.net
            .links
            .iter()
            .any(|line| line.closed_permanently_at.is_some_and(|at| at >= since))
    }

    fn is_open_without_data(&self, side: usize, id: u64) -> bool {
        let record = &self.sessions[&id];
        side == GATEWAY && !record.opened && record.views[GATEWAY].written == 0
    }

    /// Whether no tunnel was healthy for that side's resume timeout, less the time to detect the
    /// failure.
    fn outage_exceeded_resume_timeout(&self, side: usize) -> bool {
        let config = &self.net.hosts[side].config;
        let wait = config.resume_timeout
            + if side == AGENT {
                AGENT_GRACE
            } else {
                Duration::ZERO
            };
        let detection_time = config.dead_timeout;
        self.last_healthy_at
            .is_none_or(|at| self.net.now + detection_time >= at + wait)
    }
}
