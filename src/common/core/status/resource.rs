//! The state of a resource.

use super::{OutcomeSummary, StateReason, decide_state};

/// How long a successful session stands for a resource without a passing health check, in seconds.
const SUCCESS_TTL_S: u64 = 60;
/// How much older a peer gateway's session can be than its report says, in seconds.
const REPORT_DELAY_S: u64 = 3;

/// What a gateway knows about a resource, apart from its sessions.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceObservations {
    /// Why the whole group serves nothing, if it does not.
    pub group_outage: Option<StateReason>,
    pub is_locked: bool,
    pub is_in_conflict: bool,
    /// The port is not listening on some gateway.
    pub has_port_error: bool,
    pub has_health_checks: bool,
    /// One of several targets is down.
    pub has_down_target: bool,
    /// See [`super::GroupObservations::is_view_partial`].
    pub is_view_partial: bool,
    /// Peer gateways serve the group, and their reports have stopped arriving.
    pub lacks_peer_reports: bool,
    pub needs_failover: bool,
    /// The numbers of agents that the resource selects, and of those that are enabled and serving.
    pub selected: u32,
    pub enabled: u32,
    pub serving: u32,
    /// The numbers of serving agents whose health check passes and fails. An overdue one does
    /// neither.
    pub passing: u32,
    pub failing: u32,
    /// The number of serving agents that neither fail their check nor are ejected.
    pub usable: u32,
}

impl ResourceObservations {
    /// Returns why sessions are expected to fail, if they are.
    pub fn expected_outage(&self) -> Option<StateReason> {
        let cause = match self.serving {
            0 if self.selected > 0 && self.enabled == 0 => Some(StateReason::Disabled),
            0 if self.selected > 0 && self.is_view_partial => Some(StateReason::AgentsElsewhere),
            0 => Some(StateReason::NoSelectedAgent),
            serving => (self.failing == serving).then_some(StateReason::HealthChecksFailing),
        };
        let reasons = [
            self.group_outage.or(cause),
            self.is_locked.then_some(StateReason::Locked),
            self.is_in_conflict.then_some(StateReason::ConfigConflict),
            self.has_port_error.then_some(StateReason::PortUnavailable),
        ];
        reasons.into_iter().flatten().min()
    }
}

/// Decides the state of a resource. Sessions outrank health checks, unless they are older:
/// [`ResourceObservations::expected_outage`] last changed `unchanged_for_s` seconds ago.
pub fn assess_resource(
    observed: &ResourceObservations,
    sessions: &OutcomeSummary,
    unchanged_for_s: u64,
) -> StateReason {
    let period_s = unchanged_for_s.saturating_sub(REPORT_DELAY_S);
    let has_succeeded = sessions.has_succeeded_within(period_s.min(SUCCESS_TTL_S));
    let outage = match observed.expected_outage() {
        Some(StateReason::HealthChecksFailing) if has_succeeded => {
            Some(StateReason::OnlyHealthChecksFailing)
        }
        outage => outage,
    };
    let unknown = match observed.has_health_checks {
        true => StateReason::NotChecked,
        false => StateReason::HealthChecksOff,
    };
    // A resource that selects a single agent has no failover by design.
    let members = observed.selected;
    let has_lost_failover =
        observed.needs_failover && members > 1 && observed.usable <= 1 && outage.is_none();
    decide_state([
        outage,
        sessions.judge(period_s),
        has_lost_failover.then_some(StateReason::OneAgentServing { members }),
        observed
            .has_down_target
            .then_some(StateReason::SomeTargetsDown),
        (observed.lacks_peer_reports && !has_succeeded).then_some(StateReason::SessionsElsewhere),
        (observed.passing == 0 && !has_succeeded).then_some(unknown),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{CallerOutcome, OutcomeWindow};

    fn sessions(outcome: CallerOutcome) -> OutcomeSummary {
        let mut window = OutcomeWindow::default();
        (0..5).for_each(|second| window.record(1, outcome, second));
        window.summarize(5).unwrap()
    }

    #[test]
    fn intent_outranks_sessions_which_outrank_older_health_checks() {
        let up = ResourceObservations {
            has_health_checks: true,
            needs_failover: true,
            selected: 2,
            enabled: 2,
            serving: 2,
            passing: 2,
            usable: 2,
            ..Default::default()
        };
        let overdue = ResourceObservations { passing: 0, ..up };
        let down = ResourceObservations {
            failing: 2,
            usable: 0,
            ..overdue
        };
        let ejected = ResourceObservations { usable: 1, ..up };
        let locked = ResourceObservations {
            is_locked: true,
            ..down
        };
        let elsewhere = ResourceObservations {
            serving: 0,
            is_view_partial: true,
            ..overdue
        };
        let none = &OutcomeSummary::default();
        let good = &sessions(CallerOutcome::Answered { has_sent: true });
        let bad = &sessions(CallerOutcome::Failed("reset"));
        for (observed, sessions, unchanged_for_s, reason) in [
            (up, none, 60, "ok"),
            (up, bad, 60, "sessions_failing"),
            (up, bad, 1, "ok"),
            (down, none, 60, "health_checks_failing"),
            (down, good, 60, "only_health_checks_failing"),
            (down, good, 1, "health_checks_failing"),
            (overdue, none, 60, "not_checked"),
            (overdue, good, 60, "ok"),
            (ejected, good, 60, "one_agent_serving"),
            (locked, bad, 60, "locked"),
            (elsewhere, none, 60, "agents_elsewhere"),
            (elsewhere, bad, 60, "sessions_failing"),
        ] {
            let assessed = assess_resource(&observed, sessions, unchanged_for_s);
            assert_eq!(assessed.as_str(), reason, "{observed:?}");
        }
    }
}
