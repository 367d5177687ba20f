//! The status of a group.

use super::{MemberObservations, MemberStatus, ServiceState, StateReason, count, decide_state};
use crate::{
    condition::{ConditionKind, ConditionSet, Severity},
    group::state::MemberAdminState,
};

/// The largest number of agents that a group can be expected to have.
pub const MAX_EXPECTED_AGENTS: u32 = 1_000;

/// The inputs from which a group's health is computed.
#[derive(Debug, Clone, Default)]
pub struct GroupObservations {
    /// Every member and every agent that has enrolled.
    pub members: Vec<(MemberObservations, MemberStatus)>,
    /// One of the group's resources has worked, now or earlier.
    pub has_worked: bool,
    /// Agents may be serving through another gateway, whose report this one cannot use.
    pub is_view_partial: bool,
    /// Whether the group reports that it has quorum.
    pub quorum: bool,
    /// The conditions of the group that the gateway's tasks have raised.
    pub raised: ConditionSet,
    /// The number of agents that the group should have, or 0 if that is not set. With 1, the group
    /// needs no failover and is never at risk.
    pub expected_agents: u32,
}

impl GroupObservations {
    /// Returns why the group serves no resource at all, if it does not.
    pub fn outage(&self) -> Option<StateReason> {
        if self.raised.contains(ConditionKind::GroupLocked) {
            return Some(StateReason::Locked);
        }

        let members = count(self.joined());
        if members == 0 {
            // An enrolled agent may have been serving, in a group whose members the store lacks.
            let is_joining = self.members.iter().any(|(member, _)| member.tunnels > 0);
            return Some(match count(self.members.iter()) {
                enrolled @ 1.. if !is_joining => self.without_agents(enrolled),
                _ => StateReason::NoAgentsJoined,
            });
        }

        if self.joined().any(|(_, status)| status.is_serving()) {
            return None;
        }

        let is_any_paused = self
            .joined()
            .any(|(_, status)| *status == MemberStatus::Paused);
        let is_any_enabled = self
            .joined()
            .any(|(member, _)| member.admin_state == Some(MemberAdminState::Enabled));
        Some(if is_any_paused {
            StateReason::Paused
        } else if !is_any_enabled {
            StateReason::Disabled
        } else if self.is_view_partial {
            StateReason::AgentsElsewhere
        } else {
            self.without_agents(members)
        })
    }

    const fn without_agents(&self, members: u32) -> StateReason {
        if self.has_worked {
            StateReason::NoAgentsServing { members }
        } else {
            StateReason::NoAgentsServingYet { members }
        }
    }

    /// Returns whether having only one serving agent is a finding.
    pub const fn needs_failover(&self) -> bool {
        self.expected_agents != 1 && !self.is_view_partial
    }

    fn joined(&self) -> impl Iterator<Item = &(MemberObservations, MemberStatus)> {
        self.members
            .iter()
            .filter(|(member, _)| member.admin_state.is_some())
    }

    /// Counts the members that are running. Those that are drained, or connected only to another
    /// gateway, are included.
    fn online_agents(&self) -> u32 {
        count(self.members.iter().filter(|(member, _)| {
            let is_online = member.tunnels > 0 || member.reachability.reachable_from > 0;
            member.admin_state.is_some() && !member.revoked && is_online
        }))
    }
}

/// Returns the conditions of a group as a whole.
pub fn group_conditions(observed: &GroupObservations) -> ConditionSet {
    let mut conditions = observed.raised.clone();
    let online = observed.online_agents();
    let expected = observed.expected_agents;
    let outage = observed.outage();

    // A group that serves nothing has a worse condition.
    if online < expected && outage.is_none() {
        conditions.raise(
            ConditionKind::FewerAgentsThanExpected,
            &format!("{online} of {expected}"),
        );
    }

    let kind = match outage {
        Some(StateReason::NoAgentsJoined) => ConditionKind::NoAgents,
        Some(StateReason::Disabled) => ConditionKind::AllAgentsDrained,
        Some(StateReason::NoAgentsServing { .. } | StateReason::NoAgentsServingYet { .. }) => {
            ConditionKind::NoAgentsServing
        }
        None if !observed.quorum => ConditionKind::NoQuorum,
        _ => return conditions,
    };
    if !conditions.contains(kind) {
        conditions.raise(kind, "");
    }

    conditions
}

/// Decides the state of a group from that of its `site`, and those of its `resources`.
pub fn assess_group(
    site: StateReason,
    resources: impl Iterator<Item = StateReason>,
) -> StateReason {
    let mut failing = 0;
    let mut degraded = 0;
    let mut at_risk = 0;
    let mut are_all_down = true;
    for resource in resources {
        let state = resource.state();
        if state.is_intended() {
            continue;
        }

        are_all_down &= state == ServiceState::Down;
        match resource.severity() {
            Severity::Critical => failing += 1,
            Severity::Warning if state == ServiceState::AtRisk => at_risk += 1,
            Severity::Warning => degraded += 1,
            Severity::Info => {}
        }
    }
    if failing + degraded + at_risk == 0 {
        return site;
    }

    decide_state([
        Some(site),
        (failing > 0 && are_all_down).then_some(StateReason::AllResourcesDown),
        (failing > 0).then_some(StateReason::ResourcesFailing { resources: failing }),
        (degraded > 0).then_some(StateReason::ResourcesDegraded {
            resources: degraded,
        }),
        (at_risk > 0).then_some(StateReason::ResourcesAtRisk { resources: at_risk }),
    ])
}

/// Decides the state of a group's agents together. No resource affects it, so a broken one cannot
/// hide that the site has failed too.
pub fn assess_site(observed: &GroupObservations) -> StateReason {
    if let Some(outage) = observed.outage() {
        return outage;
    }

    let members = count(observed.joined());
    let serving = count(observed.joined().filter(|(_, status)| status.is_serving()));
    let voters = count(observed.joined().filter(|(member, _)| member.voter));
    let reachable = count(
        observed
            .joined()
            .filter(|(member, _)| member.voter && member.counts_toward_quorum()),
    );
    let online = observed.online_agents();
    let expected = observed.expected_agents;

    let needs_failover = observed.needs_failover() && members > 1;
    // The gateway breaks the tie between two voters, so either may fail.
    let is_quorum_at_risk =
        voters > 0 && (reachable, voters) != (2, 2) && reachable <= voters / 2 + 1;
    let is_rolled_back = observed.raised.contains(ConditionKind::ConfigRolledBack);
    let is_pending = observed.raised.contains(ConditionKind::ConfigPending);

    decide_state([
        (!observed.quorum).then_some(StateReason::NoQuorum),
        is_rolled_back.then_some(StateReason::ConfigRolledBack),
        is_pending.then_some(StateReason::ConfigPending),
        (needs_failover && serving == 1).then_some(StateReason::OneAgentServing { members }),
        (needs_failover && is_quorum_at_risk)
            .then_some(StateReason::QuorumAtRisk { reachable, voters }),
        (online < expected).then_some(StateReason::FewerAgentsThanExpected { online, expected }),
        (members == 1 && expected == 0).then_some(StateReason::SingleAgent),
        (serving < members).then_some(StateReason::SomeAgentsServing { serving, members }),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{
        assess_member,
        testing::{disconnected_member, reachability, serving_member},
    };

    fn enrolled() -> MemberObservations {
        MemberObservations::default()
    }

    fn group(members: &[MemberObservations]) -> GroupObservations {
        let assessed = members
            .iter()
            .map(|observed| (observed.clone(), assess_member(observed).status));
        GroupObservations {
            members: assessed.collect(),
            has_worked: true,
            quorum: true,
            ..Default::default()
        }
    }

    #[test]
    fn group_follows_its_resources_unless_they_are_closed_on_purpose() {
        use StateReason::{Locked, NeverWorked, Ok, SessionsFailing, SomeTargetsDown};
        let pair = group(&[serving_member(), serving_member()]);
        for (resources, reason) in [
            ([Ok, Locked], "ok"),
            ([Ok, SomeTargetsDown], "resources_at_risk"),
            ([NeverWorked, NeverWorked], "resources_degraded"),
            ([Ok, SessionsFailing], "resources_failing"),
            ([Locked, SessionsFailing], "all_resources_down"),
        ] {
            assert_eq!(
                assess_group(assess_site(&pair), resources.into_iter()).as_str(),
                reason
            );
        }
    }

    #[test]
    fn site_that_has_never_worked_is_not_critical() {
        for (has_worked, severity) in [(false, Severity::Warning), (true, Severity::Critical)] {
            let observed = GroupObservations {
                has_worked,
                ..group(&[disconnected_member()])
            };
            assert_eq!(assess_site(&observed).severity(), severity);
        }
    }

    #[test]
    fn pending_config_degrades_only_a_site_that_is_serving() {
        for (member, reason) in [
            (serving_member(), "config_pending"),
            (disconnected_member(), "no_agents_serving"),
        ] {
            let mut observed = group(&[member]);
            observed.raised.raise(ConditionKind::ConfigPending, "");
            assert_eq!(assess_site(&observed).as_str(), reason);
        }
    }

    #[test]
    fn paused_group_needs_no_attention() {
        let mut member = serving_member();
        member.reported.raise(ConditionKind::Paused, "");
        let observed = group(&[member, disconnected_member()]);
        assert_eq!(assess_site(&observed), StateReason::Paused);
        assert!(group_conditions(&observed).is_empty());
    }

    #[test]
    fn group_health_and_reason_match_each_situation() {
        use ServiceState::{AtRisk, AwaitingSetup, Degraded, Down, Healthy};
        let three = || group(&[serving_member(), serving_member(), serving_member()]);
        let table = [
            (
                GroupObservations::default(),
                AwaitingSetup,
                "no agents have joined yet",
            ),
            (group(&[enrolled()]), Down, "0 of 1 agent available"),
            (
                group(&[
                    disconnected_member(),
                    disconnected_member(),
                    disconnected_member(),
                ]),
                Down,
                "0 of 3 agents available",
            ),
            (
                GroupObservations {
                    quorum: false,
                    ..group(&[
                        serving_member(),
                        disconnected_member(),
                        disconnected_member(),
                    ])
                },
                Degraded,
                "no quorum: sessions continue, but config changes are rejected",
            ),
            (
                group(&[serving_member()]),
                AtRisk,
                "only one agent, so there is no failover",
            ),
            (
                group(&[serving_member(), disconnected_member()]),
                AtRisk,
                "only 1 of 2 agents available",
            ),
            (group(&[serving_member(), serving_member()]), Healthy, ""),
            (
                group(&[serving_member(), serving_member(), disconnected_member()]),
                AtRisk,
                "quorum will be lost if one more agent fails (2 of 3 voters reachable)",
            ),
            (
                group(&[
                    serving_member(),
                    serving_member(),
                    serving_member(),
                    serving_member(),
                    disconnected_member(),
                ]),
                Healthy,
                "4 of 5 agents available",
            ),
            (three(), Healthy, ""),
            // Connected to another gateway: its peers still reach it.
            (
                group(&[
                    serving_member(),
                    serving_member(),
                    MemberObservations {
                        reachability: reachability(2, 2),
                        ..disconnected_member()
                    },
                ]),
                Healthy,
                "2 of 3 agents available",
            ),
            (
                group(&[
                    serving_member(),
                    serving_member(),
                    MemberObservations {
                        reachability: reachability(0, 2),
                        ..serving_member()
                    },
                ]),
                AtRisk,
                "quorum will be lost if one more agent fails (2 of 3 voters reachable)",
            ),
        ];
        for (observed, status, reason) in table {
            let assessed = assess_site(&observed);
            assert_eq!(
                (assessed.state(), assessed.to_string().as_str()),
                (status, reason)
            );
            let is_ready = group_conditions(&observed).is_ready();
            assert_eq!(
                is_ready,
                !matches!(status, AwaitingSetup | Down),
                "{reason}"
            );
        }
    }

    #[test]
    fn expected_size_decides_whether_a_group_is_at_risk() {
        let up = serving_member;
        let down = disconnected_member;
        let elsewhere = || MemberObservations {
            reachability: reachability(2, 2),
            ..down()
        };
        let drained = || MemberObservations {
            admin_state: Some(MemberAdminState::Draining),
            ..up()
        };
        for (expected_agents, members, reason, has_too_few) in [
            (0, vec![up()], "single_agent", false),
            (1, vec![up()], "ok", false),
            (1, vec![up(), down()], "some_agents_serving", false),
            (1, vec![down()], "no_agents_serving", false),
            (2, vec![up()], "fewer_agents_than_expected", true),
            (
                2,
                vec![up(), enrolled()],
                "fewer_agents_than_expected",
                true,
            ),
            (2, vec![up(), down()], "one_agent_serving", true),
            (2, vec![up(), up(), up()], "ok", false),
            (3, vec![up(), up()], "fewer_agents_than_expected", true),
            (3, vec![up(), up(), down()], "quorum_at_risk", true),
            (
                3,
                vec![up(), up(), elsewhere()],
                "some_agents_serving",
                false,
            ),
            (3, vec![up(), up(), drained()], "some_agents_serving", false),
            (
                5,
                vec![up(), up(), up(), up(), down()],
                "fewer_agents_than_expected",
                true,
            ),
        ] {
            let observed = GroupObservations {
                expected_agents,
                ..group(&members)
            };
            let assessed = assess_site(&observed);
            let is_raised =
                group_conditions(&observed).contains(ConditionKind::FewerAgentsThanExpected);
            assert_eq!(
                (assessed.as_str(), is_raised),
                (reason, has_too_few),
                "{observed:?}"
            );
        }
    }

    #[test]
    fn drained_group_is_distinguished_from_failed_group() {
        let drained = MemberObservations {
            admin_state: Some(MemberAdminState::Draining),
            ..serving_member()
        };
        let worst = |members: &[MemberObservations]| {
            let observed = group(members);
            group_conditions(&observed).worst().unwrap().kind
        };
        assert_eq!(
            worst(&[drained.clone(), disconnected_member()]),
            ConditionKind::NoAgentsServing
        );
        assert_eq!(worst(&[drained]), ConditionKind::AllAgentsDrained);
    }

    #[test]
    fn group_without_members_is_offline_unless_an_agent_is_joining() {
        let joining = MemberObservations {
            tunnels: 1,
            ..enrolled()
        };
        assert_eq!(
            group(&[joining]).outage(),
            Some(StateReason::NoAgentsJoined)
        );

        let offline = MemberObservations {
            tunnels: 0,
            ..enrolled()
        };
        assert_eq!(
            group(&[offline]).outage().unwrap().as_str(),
            "no_agents_serving"
        );
    }

    #[test]
    fn serving_group_has_a_condition_only_without_quorum() {
        for quorum in [false, true] {
            let observed = GroupObservations {
                quorum,
                ..group(&[serving_member()])
            };
            assert_eq!(
                group_conditions(&observed).contains(ConditionKind::NoQuorum),
                !quorum
            );
        }
    }

    #[test]
    fn quorum_is_at_risk_if_it_needs_every_reachable_voter() {
        let learner = MemberObservations {
            voter: false,
            ..serving_member()
        };
        let voters = [
            serving_member(),
            serving_member(),
            serving_member(),
            disconnected_member(),
        ];
        assert_eq!(
            assess_site(&group(&voters)),
            StateReason::QuorumAtRisk {
                reachable: 3,
                voters: 4
            }
        );
        assert_eq!(
            assess_site(&group(&[learner.clone(), learner])),
            StateReason::Ok
        );
    }

    #[test]
    fn reason_counts_the_failing_resources() {
        let resources = [
            StateReason::SessionsFailing,
            StateReason::PortUnavailable,
            StateReason::Ok,
        ];
        let reason = assess_group(StateReason::Ok, resources.into_iter());
        assert_eq!(reason.to_string(), "2 resources are failing");
    }
}
