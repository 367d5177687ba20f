//! The state of the gateways together.

use super::{StateReason, count, decide_state};
use crate::condition::{Condition, ConditionKind, ConditionSet, Severity};

/// Decides the state of the deployment from each gateway's conditions, which are `None` for one that
/// does not respond.
pub fn assess_deployment(gateways: &[Option<ConditionSet>]) -> StateReason {
    let total = count(gateways.iter());
    let mut responding = gateways.iter().flatten();
    let healthy = count(
        responding
            .clone()
            .filter(|conditions| !conditions.iter().any(is_own_problem)),
    );
    let impaired = total - healthy;

    let is_any_ready = responding.clone().any(ConditionSet::is_ready);
    // A gateway that is not ready has no callers to fail.
    let is_critical = responding.any(|conditions| {
        conditions.is_ready() && conditions.severity() == Some(Severity::Critical)
    });

    decide_state([
        (!is_any_ready).then_some(StateReason::NoGatewayReady),
        is_critical.then_some(StateReason::ServiceFailing),
        (impaired > 0).then_some(StateReason::GatewaysImpaired {
            impaired,
            gateways: total,
        }),
    ])
}

/// Whether `condition` impairs the gateway that reports it.
fn is_own_problem(condition: &Condition) -> bool {
    // An offline peer is counted itself, and a token is its owner's problem.
    condition.kind.severity() > Severity::Info
        && !matches!(
            condition.kind,
            ConditionKind::PeerGatewayOffline | ConditionKind::TokensExpiring
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_is_critical_only_if_callers_are_affected() {
        let healthy = || Some(ConditionSet::default());
        let with = |kind| Some(ConditionSet::from_iter([Condition::new(kind, "")]));
        let without_store = with(ConditionKind::StoreUnreachable);
        let mut draining = without_store.clone().unwrap();
        draining.raise(ConditionKind::StoreIsolated, "");
        let one_dead = assess_deployment(&[with(ConditionKind::PeerGatewayOffline), None]);
        assert_eq!(one_dead.to_string(), "problems at 1 of 2 gateways");
        for (gateways, severity) in [
            (
                [healthy(), with(ConditionKind::NotAccepting)],
                Severity::Info,
            ),
            (
                [healthy(), with(ConditionKind::TokensExpiring)],
                Severity::Info,
            ),
            ([healthy(), None], Severity::Warning),
            ([healthy(), Some(draining)], Severity::Warning),
            ([without_store.clone(), without_store], Severity::Critical),
            (
                [healthy(), with(ConditionKind::Isolated)],
                Severity::Warning,
            ),
            ([None, with(ConditionKind::Isolated)], Severity::Critical),
        ] {
            assert_eq!(
                assess_deployment(&gateways).severity(),
                severity,
                "{gateways:?}"
            );
        }
    }
}
