//! The state of the gateways together.

use super::{StateReason, count, decide_state};
use crate::condition::{Condition, ConditionKind, ConditionSet, Severity};

/// Decides the state of the deployment from each gateway's conditions, which are `None` for one that
/// does not respond.
pub fn assess_deployment(gateways: &[Option<ConditionSet>]) -> StateReason {
    let responding = || gateways.iter().flatten();
    let total = count(gateways.iter());
    // An offline peer is counted itself.
    let is_own_problem = |one: &Condition| {
        one.kind.severity() > Severity::Info && one.kind != ConditionKind::PeerGatewayOffline
    };
    let impaired = total - count(responding().filter(|own| !own.iter().any(is_own_problem)));
    let is_critical = responding().any(|own| own.severity() == Some(Severity::Critical));
    decide_state([
        (!responding().any(ConditionSet::is_ready)).then_some(StateReason::NoGatewayReady),
        is_critical.then_some(StateReason::OutageImminent),
        (impaired > 0).then_some(StateReason::GatewaysImpaired {
            impaired,
            gateways: total,
        }),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_is_critical_only_without_a_ready_gateway() {
        let healthy = || Some(ConditionSet::default());
        let with = |kind| Some(ConditionSet::from_iter([Condition::new(kind, "")]));
        let one_dead = assess_deployment(&[with(ConditionKind::PeerGatewayOffline), None]);
        assert_eq!(one_dead.to_string(), "problems at 1 of 2 gateways");
        for (gateways, severity) in [
            (
                [healthy(), with(ConditionKind::NotAccepting)],
                Severity::Info,
            ),
            ([healthy(), None], Severity::Warning),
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
