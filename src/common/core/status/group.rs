//! The status of a group.

use std::fmt;

use super::{ConditionKind, ConditionSet, MemberObservations, MemberStatus, pluralize};
use crate::group::state::MemberAdminState;

/// The largest number of agents that a group can be expected to have.
pub const MAX_EXPECTED_AGENTS: u32 = 1_000;

/// The health of a group, from good to bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum ServiceState {
    /// The group has no members yet.
    AwaitingSetup,
    Healthy,
    /// Everything works, but one more failure would cause an outage.
    AtRisk,
    /// Config changes fail, or a resource is unreachable.
    Degraded,
    /// No session can be opened.
    Down,
}

impl ServiceState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AwaitingSetup => "Awaiting setup",
            Self::Healthy => "Healthy",
            Self::AtRisk => "At risk",
            Self::Degraded => "Degraded",
            Self::Down => "Down",
        }
    }
}

macro_rules! health_reasons {
    ($($(#[$doc:meta])* $name:ident $({ $($count:ident),+ })?: $health:ident $code:literal,)+) => {
        /// The reason for a group's health, from worst to best. Only the worst one is shown.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum StateReason {
            $($(#[$doc])* $name $({ $($count: u32),+ })?,)+
        }

        impl StateReason {
            /// A stable reason code for API clients and metrics.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name { .. } => $code,)+
                }
            }

            const fn health(self) -> ServiceState {
                match self {
                    $(Self::$name { .. } => ServiceState::$health,)+
                }
            }
        }
    };
}

health_reasons! {
    /// No agent has joined yet.
    NoAgentsJoined: AwaitingSetup "no_agents_joined",
    /// Agents are enrolled, and none has a tunnel.
    NoTunnel: Down "no_tunnel",
    NoMembers: Down "group_empty",
    NoAgentsServing { members }: Down "no_agents_serving",
    /// The agents may be healthy, but callers cannot use them.
    Locked: Degraded "group_locked",
    NoQuorum: Degraded "no_quorum",
    ConfigRolledBack: Degraded "config_rolled_back",
    /// The ports of these resources are not listening on some gateway.
    PortsUnavailable { resources }: Degraded "ports_unavailable",
    /// No agent can serve these resources. Their conditions say why.
    ResourcesUnreachable { resources }: Degraded "resources_unreachable",
    SingleAgent: AtRisk "single_agent",
    OneAgentServing { members }: AtRisk "one_agent_serving",
    /// Losing one more voter would lose quorum.
    QuorumAtRisk { reachable, voters }: AtRisk "quorum_at_risk",
    FewerAgentsThanExpected { online, expected }: AtRisk "fewer_agents_than_expected",
    /// Only one serving member reaches these resources.
    ResourcesAtRisk { resources }: AtRisk "resources_at_risk",
    SomeAgentsServing { serving, members }: Healthy "some_agents_serving",
    AllAgentsServing: Healthy "all_agents_serving",
}

/// A human-readable explanation, which is empty if all members are serving.
impl fmt::Display for StateReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let are = |count| pluralize(count, "resource is", "resources are");
        match self {
            Self::NoAgentsJoined => write!(f, "no agents have joined yet"),
            Self::NoTunnel => write!(f, "no agents are connected to this gateway"),
            Self::NoMembers => write!(f, "the group has no agents"),
            Self::NoAgentsServing { members } => {
                write!(
                    f,
                    "0 of {} available",
                    pluralize(*members, "agent", "agents")
                )
            }
            Self::NoQuorum => write!(
                f,
                "no quorum: sessions continue, but config changes are rejected"
            ),
            Self::Locked => f.write_str(ConditionKind::GroupLocked.summary()),
            Self::ConfigRolledBack => f.write_str(ConditionKind::ConfigRolledBack.summary()),
            Self::PortsUnavailable { resources } => write!(f, "{} not listening", are(*resources)),
            Self::ResourcesUnreachable { resources } => {
                write!(f, "{} unavailable", are(*resources))
            }
            Self::SingleAgent => write!(f, "only one agent, so there is no failover"),
            Self::OneAgentServing { members } => write!(f, "only 1 of {members} agents available"),
            Self::QuorumAtRisk { reachable, voters } => {
                write!(
                    f,
                    "quorum will be lost if one more agent fails ({reachable} of {voters} voters reachable)"
                )
            }
            Self::FewerAgentsThanExpected { online, expected } => {
                write!(f, "only {online} of {expected} expected agents online")
            }
            Self::ResourcesAtRisk { resources } => {
                write!(f, "{} reachable from only one agent", are(*resources))
            }
            Self::SomeAgentsServing { serving, members } => {
                write!(f, "{serving} of {members} agents available")
            }
            Self::AllAgentsServing => Ok(()),
        }
    }
}

/// The health of a group, and the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupAssessment {
    pub status: ServiceState,
    pub reason: StateReason,
}

/// The inputs from which a group's health is computed.
#[derive(Debug, Clone, Default)]
pub struct GroupObservations {
    /// Every member and every agent that has enrolled.
    pub members: Vec<(MemberObservations, MemberStatus)>,
    /// Whether this gateway has received any report from the group.
    pub has_reported: bool,
    /// Whether the group reports that it has quorum.
    pub quorum: bool,
    /// Resources that no serving member reaches.
    pub unreachable_resources: u32,
    /// Resources that only one serving member reaches.
    pub single_agent_resources: u32,
    /// Resources whose port is not listening on some gateway.
    pub unavailable_ports: u32,
    /// The conditions of the group that the gateway's tasks have raised.
    pub raised: ConditionSet,
    /// The number of agents that the group should have, or 0 if that is not set. With 1, the group
    /// needs no failover and is never at risk.
    pub expected_agents: u32,
}

impl GroupObservations {
    /// Counts the members that are running. Those that are drained, or connected only to another
    /// gateway, are included.
    fn online_agents(&self) -> u32 {
        let is_online = |member: &MemberObservations| {
            member.tunnels > 0 || member.reachability.reachable_from > 0
        };
        let members = self.members.iter().map(|(member, _)| member);
        count(
            members.filter(|member| {
                member.admin_state.is_some() && !member.revoked && is_online(member)
            }),
        )
    }
}

/// Returns the conditions of a group as a whole. `assessment` is the result of [`assess_group`].
pub fn group_conditions(observed: &GroupObservations, assessment: GroupAssessment) -> ConditionSet {
    let mut conditions = observed.raised.clone();
    let online = observed.online_agents();
    let expected = observed.expected_agents;
    // A group that serves nothing has a worse condition.
    if online < expected
        && !matches!(
            assessment.status,
            ServiceState::AwaitingSetup | ServiceState::Down
        )
    {
        conditions.raise(
            ConditionKind::FewerAgentsThanExpected,
            &format!("{online} of {expected}"),
        );
    }
    let is_enabled = |(member, _): &(MemberObservations, _)| {
        member.admin_state == Some(MemberAdminState::Enabled)
    };
    let kind = match assessment.reason {
        StateReason::NoAgentsJoined | StateReason::NoMembers => ConditionKind::NoAgents,
        StateReason::NoAgentsServing { .. } if !observed.members.iter().any(is_enabled) => {
            ConditionKind::AllAgentsDrained
        }
        StateReason::NoAgentsServing { .. } | StateReason::NoTunnel => {
            ConditionKind::NoAgentsServing
        }
        StateReason::NoQuorum => ConditionKind::NoQuorum,
        _ => return conditions,
    };
    if !conditions.contains(kind) {
        conditions.raise(kind, "");
    }
    conditions
}

/// Computes the health of a group and the reason for it.
pub fn assess_group(observed: &GroupObservations) -> GroupAssessment {
    let reason = worst_reason(observed);
    GroupAssessment {
        status: reason.health(),
        reason,
    }
}

fn worst_reason(observed: &GroupObservations) -> StateReason {
    let joined = || {
        observed
            .members
            .iter()
            .filter(|(member, _)| member.admin_state.is_some())
    };
    let members = count(joined());
    if members == 0 {
        let may_join = observed.members.is_empty()
            || observed
                .members
                .iter()
                .any(|(member, _)| member.tunnels > 0);
        return match (observed.has_reported, may_join) {
            (true, _) => StateReason::NoMembers,
            (false, true) => StateReason::NoAgentsJoined,
            (false, false) => StateReason::NoTunnel,
        };
    }
    let serving = count(joined().filter(|(_, status)| status.is_serving()));
    let voters = count(joined().filter(|(member, _)| member.voter));
    let reachable =
        count(joined().filter(|(member, _)| member.voter && member.counts_toward_quorum()));
    let online = observed.online_agents();
    let expected = observed.expected_agents;
    let needs_failover = expected != 1;
    match serving {
        0 => StateReason::NoAgentsServing { members },
        _ if observed.raised.contains(ConditionKind::GroupLocked) => StateReason::Locked,
        _ if !observed.quorum => StateReason::NoQuorum,
        _ if observed.raised.contains(ConditionKind::ConfigRolledBack) => {
            StateReason::ConfigRolledBack
        }
        _ if observed.unavailable_ports > 0 => StateReason::PortsUnavailable {
            resources: observed.unavailable_ports,
        },
        _ if observed.unreachable_resources > 0 => StateReason::ResourcesUnreachable {
            resources: observed.unreachable_resources,
        },
        1 if members == 1 && expected == 0 => StateReason::SingleAgent,
        1 if members > 1 && needs_failover => StateReason::OneAgentServing { members },
        // The gateway breaks the tie between two voters, so either may fail.
        2.. if needs_failover
            && voters > 0
            && (reachable, voters) != (2, 2)
            && reachable <= voters / 2 + 1 =>
        {
            StateReason::QuorumAtRisk { reachable, voters }
        }
        _ if online < expected => StateReason::FewerAgentsThanExpected { online, expected },
        _ if needs_failover && observed.single_agent_resources > 0 => {
            StateReason::ResourcesAtRisk {
                resources: observed.single_agent_resources,
            }
        }
        _ if serving == members => StateReason::AllAgentsServing,
        _ => StateReason::SomeAgentsServing { serving, members },
    }
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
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
            has_reported: true,
            quorum: true,
            ..Default::default()
        }
    }

    fn unreported_group(members: &[MemberObservations]) -> GroupObservations {
        GroupObservations {
            has_reported: false,
            quorum: false,
            ..group(members)
        }
    }

    #[test]
    fn group_health_and_reason_match_each_situation() {
        use ServiceState::{AtRisk, AwaitingSetup, Degraded, Down, Healthy};
        let three = || group(&[serving_member(), serving_member(), serving_member()]);
        let lost = |unreachable_resources, single_agent_resources| GroupObservations {
            unreachable_resources,
            single_agent_resources,
            ..three()
        };
        let table = [
            (
                GroupObservations::default(),
                AwaitingSetup,
                "no agents have joined yet",
            ),
            (
                unreported_group(&[MemberObservations {
                    tunnels: 1,
                    ..enrolled()
                }]),
                AwaitingSetup,
                "no agents have joined yet",
            ),
            (
                unreported_group(&[enrolled()]),
                Down,
                "no agents are connected to this gateway",
            ),
            (group(&[enrolled()]), Down, "the group has no agents"),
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
                GroupObservations {
                    unavailable_ports: 1,
                    ..three()
                },
                Degraded,
                "1 resource is not listening",
            ),
            (lost(1, 1), Degraded, "1 resource is unavailable"),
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
                lost(0, 2),
                AtRisk,
                "2 resources are reachable from only one agent",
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
            let assessed = assess_group(&observed);
            assert_eq!(
                (assessed.status, assessed.reason.to_string().as_str()),
                (status, reason)
            );
            let is_ready = group_conditions(&observed, assessed).is_ready();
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
            (1, vec![up()], "all_agents_serving", false),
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
            (2, vec![up(), up(), up()], "all_agents_serving", false),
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
            let assessed = assess_group(&observed);
            let is_raised = group_conditions(&observed, assessed)
                .contains(ConditionKind::FewerAgentsThanExpected);
            assert_eq!(
                (assessed.reason.as_str(), is_raised),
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
            group_conditions(&observed, assess_group(&observed))
                .worst()
                .unwrap()
                .kind
        };
        assert_eq!(
            worst(&[drained.clone(), disconnected_member()]),
            ConditionKind::NoAgentsServing
        );
        assert_eq!(worst(&[drained]), ConditionKind::AllAgentsDrained);
    }
}
