//! The state of a resource.

use super::{
    FailureLevel, ResourceHistory, ServiceState, SessionOutcomes, StateReason, decide_state,
};

/// How long a successful session stands for a resource without a passing health check, in seconds.
const SUCCESS_TTL_S: u64 = 60;

/// What a gateway knows about a resource, apart from its sessions.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResourceObservations {
    /// Why the whole group serves nothing, if it does not.
    pub group_outage: Option<StateReason>,
    /// A hash of the resource's targets, which is the same at every gateway.
    pub target_digest: u64,
    pub is_locked: bool,
    pub is_in_conflict: bool,
    /// The port is not listening on some gateway.
    pub has_port_error: bool,
    pub has_health_checks: bool,
    /// An agent has reported a passed health check to this gateway itself.
    pub has_passed_check: bool,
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
/// [`ResourceObservations::expected_outage`] last changed at `expected_since_s`. Times are Unix
/// seconds.
pub fn assess_resource(
    observed: &ResourceObservations,
    sessions: &SessionOutcomes,
    history: Option<&ResourceHistory>,
    expected_since_s: u64,
    now_s: u64,
) -> StateReason {
    let last_success_s = sessions.last_success_s();
    let oldest_relevant_s = expected_since_s.max(now_s.saturating_sub(SUCCESS_TTL_S));
    let has_succeeded =
        last_success_s > Some(oldest_relevant_s) && last_success_s >= sessions.last_failure_s();
    let outage = match observed.expected_outage() {
        Some(StateReason::HealthChecksFailing) if has_succeeded => {
            Some(StateReason::OnlyHealthChecksFailing)
        }
        outage => outage,
    };

    let has_recorded_outage = history.is_some_and(|history| history.outage.is_some());
    let failures = match sessions.failure_level() {
        _ if has_recorded_outage => Some(StateReason::SessionsFailing),
        FailureLevel::NearlyAll => Some(StateReason::SessionsFailing),
        FailureLevel::Most => Some(StateReason::SomeSessionsFailing),
        FailureLevel::Few => None,
    };

    let unknown = if observed.has_health_checks {
        StateReason::NotChecked
    } else {
        StateReason::HealthChecksOff
    };

    // A resource that selects a single agent has no failover by design.
    let members = observed.selected;
    let has_lost_failover =
        observed.needs_failover && members > 1 && observed.usable <= 1 && outage.is_none();
    let reason = decide_state([
        outage,
        failures,
        has_lost_failover.then_some(StateReason::OneAgentServing { members }),
        observed
            .has_down_target
            .then_some(StateReason::SomeTargetsDown),
        (observed.lacks_peer_reports && !has_succeeded).then_some(StateReason::SessionsElsewhere),
        (observed.passing == 0 && !has_succeeded).then_some(unknown),
    ]);

    // Somebody is still setting it up, and nobody depends on it yet.
    let is_own_outage =
        reason.state() == ServiceState::Down && observed.group_outage != Some(reason);
    if is_own_outage && history.is_none() {
        return StateReason::NeverWorked;
    }
    reason
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{
        ResponseClass, SessionEvent,
        testing::{healthy_resource, sessions_with},
    };

    const NOW_S: u64 = 100;

    fn responses(status: u16) -> SessionOutcomes {
        let event = SessionEvent::Responded(ResponseClass::from_http_status(status), "");
        sessions_with(event, NOW_S - 10..NOW_S - 2)
    }

    fn failing_checks() -> ResourceObservations {
        ResourceObservations {
            passing: 0,
            failing: 2,
            usable: 0,
            ..healthy_resource()
        }
    }

    #[test]
    fn intent_outranks_sessions_which_outrank_older_health_checks() {
        let up = healthy_resource();
        let overdue = ResourceObservations { passing: 0, ..up };
        let down = failing_checks();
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
        let none = &SessionOutcomes::default();
        let [good, errors, bad] = &[200, 500, 503].map(responses);
        let worked = ResourceHistory::default();
        for (observed, sessions, since_s, reason) in [
            (up, none, 0, "ok"),
            (up, errors, 0, "ok"),
            (up, bad, 0, "sessions_failing"),
            (down, none, 0, "health_checks_failing"),
            (down, errors, 0, "health_checks_failing"),
            (down, good, 0, "only_health_checks_failing"),
            (down, good, NOW_S - 1, "health_checks_failing"),
            (overdue, none, 0, "not_checked"),
            (overdue, good, 0, "ok"),
            (ejected, good, 0, "one_agent_serving"),
            (locked, bad, 0, "locked"),
            (elsewhere, none, 0, "agents_elsewhere"),
            (elsewhere, bad, 0, "sessions_failing"),
        ] {
            let assessed = assess_resource(&observed, sessions, Some(&worked), since_s, NOW_S);
            assert_eq!(assessed.as_str(), reason, "{observed:?}");
        }
    }

    #[test]
    fn resource_that_has_never_worked_has_no_outage_of_its_own() {
        let assess = |observed| assess_resource(&observed, &responses(503), None, 0, NOW_S);
        assert_eq!(assess(failing_checks()), StateReason::NeverWorked);

        let site_down = StateReason::NoAgentsServing { members: 2 };
        let offline = ResourceObservations {
            group_outage: Some(site_down),
            ..failing_checks()
        };
        assert_eq!(assess(offline), site_down);
    }

    #[test]
    fn resource_without_a_serving_agent_names_the_cause() {
        for (selected, enabled, is_view_partial, expected) in [
            (2, 0, false, StateReason::Disabled),
            (2, 2, true, StateReason::AgentsElsewhere),
            (2, 2, false, StateReason::NoSelectedAgent),
            (0, 0, true, StateReason::NoSelectedAgent),
        ] {
            let observed = ResourceObservations {
                selected,
                enabled,
                is_view_partial,
                ..Default::default()
            };
            assert_eq!(observed.expected_outage(), Some(expected));
        }
    }

    #[test]
    fn only_a_recent_success_makes_up_for_missing_reports() {
        let observed = ResourceObservations {
            lacks_peer_reports: true,
            ..healthy_resource()
        };
        let sessions = sessions_with(
            SessionEvent::Responded(ResponseClass::Success, ""),
            100..101,
        );

        for (now_s, expected) in [
            (159, StateReason::Ok),
            (160, StateReason::SessionsElsewhere),
        ] {
            assert_eq!(
                assess_resource(&observed, &sessions, None, 0, now_s),
                expected
            );
        }
    }

    #[test]
    fn recorded_outage_stands_without_new_sessions() {
        let observed = healthy_resource();
        let failures = sessions_with(SessionEvent::OpenFailed("refused"), 0..1_000);
        let history =
            ResourceHistory::update(Some(&Default::default()), &observed, &failures, 1_000);

        let reason = assess_resource(&observed, &Default::default(), history.as_ref(), 0, 2_000);
        assert_eq!(reason, StateReason::SessionsFailing);
    }

    #[test]
    fn resource_with_one_selected_agent_has_lost_no_failover() {
        for (selected, expected) in [
            (1, StateReason::Ok),
            (2, StateReason::OneAgentServing { members: 2 }),
        ] {
            let observed = ResourceObservations {
                selected,
                usable: 1,
                ..healthy_resource()
            };
            assert_eq!(
                assess_resource(&observed, &Default::default(), None, 0, NOW_S),
                expected
            );
        }
    }
}
