//! The status of one member.

use std::time::SystemTime;

use super::pluralize;
use crate::{
    condition::{Condition, ConditionKind, ConditionSet, Severity},
    group::state::{HealthState, MemberAdminState},
    id::AgentId,
    message_formatting::display_timestamp,
    status::host_usage::HostUsage,
};

/// The status of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum MemberStatus {
    /// Enrolled, but not in its group yet.
    AwaitingSetup,
    Active,
    /// The member carries sessions, but has a problem.
    Degraded,
    /// Has no tunnel that carries data.
    NoResponse,
    /// Finishes its sessions and gets no new ones.
    Draining,
    /// Disabled by an operator.
    Disabled,
    /// Paused by the site.
    Paused,
}

impl MemberStatus {
    /// The name shown to users.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AwaitingSetup => "Awaiting setup",
            Self::Active => "Active",
            Self::Degraded => "Degraded",
            Self::NoResponse => "No response",
            Self::Draining => "Draining",
            Self::Disabled => "Disabled",
            Self::Paused => "Paused",
        }
    }

    /// Whether a member with this status may receive new sessions.
    pub const fn is_serving(self) -> bool {
        matches!(self, Self::Active | Self::Degraded)
    }
}

/// The inputs from which a member's status is computed.
#[derive(Debug, Clone, Default)]
pub struct MemberObservations {
    /// The state set by operators, or `None` until the group lists the agent as a member.
    pub admin_state: Option<MemberAdminState>,
    /// Verified tunnels that take new sessions.
    pub tunnels_serving: u32,
    /// All verified tunnels, including silent and draining ones.
    pub tunnels: u32,
    /// The agent is shutting down and accepts no new sessions.
    pub draining: bool,
    /// The member's health according to the group's state.
    pub health: HealthState,
    /// Whether the member's peers can currently reach it.
    pub reachability: PeerReachability,
    /// The member's own measurements of CPU, memory, file descriptors and disk.
    pub usage: HostUsage,
    /// The number of resources that are down from this member but reachable from another.
    pub resources_down: u32,
    /// How many config revisions the member is behind its group.
    pub revisions_behind: u64,
    /// Whether the member is a Raft voter.
    pub voter: bool,
    /// The conditions that the agent reports about itself, or that the gateway's tasks have raised.
    /// They count only while the agent has a tunnel.
    pub reported: ConditionSet,
    /// The agent has been revoked, but its group may still list it.
    pub revoked: bool,
    /// The agent's identity has been used from two hosts.
    pub cloned: bool,
    /// A newer agent with the same name enrolled after this one was last seen.
    pub successor: Option<AgentId>,
    /// The gateway is going to remove this agent by itself, because it and its successor are
    /// ephemeral.
    pub is_removal_automatic: bool,
    /// The state of the agent's newest certificate.
    pub certificate: CertificateState,
}

/// Whether an agent's certificate is valid. Each problem has the time at which the validity ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CertificateState {
    #[default]
    Valid,
    RenewalOverdue(SystemTime),
    Expired(SystemTime),
}

/// The status of one member, and the conditions that it follows from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberAssessment {
    pub status: MemberStatus,
    /// The conditions on one line. Empty if the member is active.
    pub reason: String,
    pub conditions: ConditionSet,
}

/// A tally of what the peers' recent reports say about one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerReachability {
    /// The number of peers that can reach the member.
    pub reachable_from: u32,
    /// The number of peers with a recent report.
    pub peers_reporting: u32,
    /// The number of peers that report that the member's process has exited.
    pub exit_reports: u32,
}

impl PeerReachability {
    /// Whether at least one peer has reported, and no reporting peer can reach the member.
    const fn is_unreachable(self) -> bool {
        self.peers_reporting > 0 && self.reachable_from == 0
    }

    /// Whether most of the reporting peers have seen the member's process exit.
    pub const fn has_exited(self) -> bool {
        self.exit_reports * 2 > self.peers_reporting
    }

    /// Explains why a member has no tunnel: it has exited, is isolated, or has lost only its
    /// connection to the gateway.
    fn explain_disconnect(self) -> String {
        let Self {
            reachable_from,
            peers_reporting,
            exit_reports,
        } = self;
        let peers = pluralize(peers_reporting, "peer", "peers");
        if self.has_exited() {
            return format!("process exited (confirmed by {exit_reports} of {peers})");
        }

        match (reachable_from, peers_reporting) {
            (_, 0) => {
                "not connected to this gateway, and no peers are available to report its status"
                    .to_owned()
            }
            (0, _) => format!(
                "down or isolated: not connected to this gateway and unreachable from {peers}"
            ),
            _ => {
                format!(
                    "running but not connected to this gateway (reachable from {reachable_from} of {peers})"
                )
            }
        }
    }
}

impl MemberObservations {
    /// Whether the member counts toward quorum. Peers' reports decide if there are any, because the
    /// member may be connected to another gateway.
    pub(super) fn counts_toward_quorum(&self) -> bool {
        let cannot_vote = [ConditionKind::RaftStopped, ConditionKind::Resynchronizing];
        if self.tunnels > 0
            && cannot_vote
                .into_iter()
                .any(|kind| self.reported.contains(kind))
        {
            false
        } else if self.reachability.peers_reporting > 0 {
            self.reachability.reachable_from > 0
        } else {
            self.tunnels > 0
        }
    }
}

/// Conditions that the gateway determines by itself, so an agent's report of them is ignored.
const DECIDED_BY_GATEWAY: [ConditionKind; 13] = [
    ConditionKind::Revoked,
    ConditionKind::AwaitingApproval,
    ConditionKind::NotEnrolled,
    ConditionKind::Replaced,
    ConditionKind::BeingReplaced,
    ConditionKind::ProxyRejected,
    ConditionKind::IdentityInUse,
    ConditionKind::VersionMismatch,
    ConditionKind::ShuttingDown,
    ConditionKind::NoTunnel,
    ConditionKind::NotJoined,
    ConditionKind::CatchingUp,
    ConditionKind::OutOfService,
];

/// Computes the conditions of a member, and the status that follows from them.
pub fn assess_member(observed: &MemberObservations) -> MemberAssessment {
    let mut conditions = ConditionSet::default();
    if observed.tunnels > 0 {
        let reported = observed
            .reported
            .iter()
            .filter(|condition| !DECIDED_BY_GATEWAY.contains(&condition.kind));
        conditions.extend(reported.cloned());
    }
    conditions.set(ConditionKind::Cloned, observed.cloned.then_some(""));

    match observed.certificate {
        CertificateState::Expired(time) => {
            let detail = format!("valid until {}", display_timestamp(time));
            conditions.raise(ConditionKind::CertificateExpired, &detail);
        }
        // An agent that is offline cannot renew, which needs no separate repair.
        CertificateState::RenewalOverdue(time) if observed.tunnels > 0 => {
            let detail = format!("valid until {}", display_timestamp(time));
            conditions.raise(ConditionKind::CertificateExpiring, &detail);
        }
        CertificateState::RenewalOverdue(_) | CertificateState::Valid => {}
    }

    let status = match out_of_service(observed) {
        Some((status, condition)) => {
            if matches!(
                condition.kind,
                ConditionKind::Revoked | ConditionKind::Replaced | ConditionKind::BeingReplaced
            ) {
                // Nothing else about such an agent is worth repairing.
                conditions = ConditionSet::default();
            }

            let is_not_joined = condition.kind == ConditionKind::NotJoined;
            conditions.extend([condition]);
            if is_not_joined {
                // The advice to check the other agents misleads if this one only needs approval.
                conditions = conditions.without_symptoms();
            }
            status
        }
        None => {
            raise_degradations(observed, &mut conditions);
            if conditions.severity() > Some(Severity::Info) {
                MemberStatus::Degraded
            } else {
                MemberStatus::Active
            }
        }
    };

    let reasons: Vec<_> = conditions
        .iter()
        .filter(|condition| condition.kind.severity() > Severity::Info || !status.is_serving())
        .map(short_reason)
        .collect();

    MemberAssessment {
        status,
        reason: reasons.join(", "),
        conditions,
    }
}

/// Returns the status and the main condition of a member that gets no new sessions.
fn out_of_service(observed: &MemberObservations) -> Option<(MemberStatus, Condition)> {
    use ConditionKind::{BeingReplaced, NoTunnel, NotJoined, OutOfService, Replaced, ShuttingDown};

    if observed.revoked {
        return Some((
            MemberStatus::NoResponse,
            Condition::new(ConditionKind::Revoked, ""),
        ));
    }

    let is_connected = observed.tunnels > 0;
    let peers = observed.reachability;
    let is_gone = !is_connected && peers.reachable_from <= peers.exit_reports;
    if is_gone && let Some(successor) = observed.successor {
        let kind = if observed.is_removal_automatic {
            BeingReplaced
        } else {
            Replaced
        };
        return Some((
            MemberStatus::NoResponse,
            Condition::new(kind, &successor.to_string()),
        ));
    }

    if is_connected && let Some(pause) = observed.reported.get(ConditionKind::Paused) {
        return Some((MemberStatus::Paused, pause.clone()));
    }

    Some(match observed.admin_state {
        None if is_connected => (
            MemberStatus::AwaitingSetup,
            Condition::new(NotJoined, "connected to the gateway"),
        ),
        None => (
            MemberStatus::AwaitingSetup,
            Condition::new(NoTunnel, "has not joined its group yet"),
        ),
        Some(MemberAdminState::Disabled) => (
            MemberStatus::Disabled,
            Condition::new(OutOfService, "disabled"),
        ),
        Some(MemberAdminState::Draining) => (
            MemberStatus::Draining,
            Condition::new(OutOfService, "drained"),
        ),
        Some(MemberAdminState::Enabled) if !is_connected => (
            MemberStatus::NoResponse,
            Condition::new(NoTunnel, &peers.explain_disconnect()),
        ),
        Some(MemberAdminState::Enabled) if observed.draining => {
            (MemberStatus::Draining, Condition::new(ShuttingDown, ""))
        }
        Some(MemberAdminState::Enabled) if observed.tunnels_serving == 0 => (
            MemberStatus::NoResponse,
            Condition::new(NoTunnel, "tunnels are not responding"),
        ),
        Some(MemberAdminState::Enabled) => return None,
    })
}

/// Raises the conditions of a serving member that follow from its peers' reports and its own
/// measurements.
fn raise_degradations(observed: &MemberObservations, conditions: &mut ConditionSet) {
    if observed.reachability.is_unreachable() {
        conditions.raise(
            ConditionKind::PeersUnreachable,
            "unreachable from all of its peers",
        );
    } else if observed.health != HealthState::Up {
        let detail = format!("reported as {} by its peers", observed.health.into_str());
        conditions.raise(ConditionKind::PeersUnreachable, &detail);
    }

    if observed.resources_down > 0 {
        let resources_are = pluralize(observed.resources_down, "resource is", "resources are");
        conditions.raise(
            ConditionKind::TargetsUnreachable,
            &format!("{resources_are} unreachable from this agent"),
        );
    }

    // High CPU or disk usage is shown separately, because the member still serves sessions.
    let exhausted: Vec<String> = observed
        .usage
        .unhealthy_metrics()
        .filter(|(_, reading, _)| reading.status == HealthState::Down)
        .map(|(_, _, message)| message)
        .collect();
    if !exhausted.is_empty() {
        conditions.raise(ConditionKind::HostExhausted, &exhausted.join(", "));
    }

    if observed.revisions_behind > 0 {
        let revisions = u32::try_from(observed.revisions_behind).unwrap_or(u32::MAX);
        let detail = format!(
            "config is {} behind",
            pluralize(revisions, "revision", "revisions")
        );
        conditions.raise(ConditionKind::ConfigBehind, &detail);
    }
}

/// Describes a condition for a member's one-line reason, without a summary that the detail repeats.
fn short_reason(condition: &Condition) -> String {
    use ConditionKind::{
        ConfigBehind, HostExhausted, NoTunnel, NotJoined, PeersUnreachable, TargetsUnreachable,
    };
    match condition.kind {
        ConditionKind::OutOfService => format!("{} by an operator", condition.detail),
        NotJoined => "connected, but has not joined its group yet".to_owned(),
        NoTunnel | PeersUnreachable | TargetsUnreachable | HostExhausted | ConfigBehind
            if !condition.detail.is_empty() =>
        {
            condition.detail.clone()
        }
        _ => condition.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{
        host_usage::UsageMetric,
        testing::{disconnected_member, reachability, serving_member},
    };

    fn reporting(kind: ConditionKind) -> MemberObservations {
        MemberObservations {
            reported: [Condition::new(kind, "")].into_iter().collect(),
            ..serving_member()
        }
    }

    fn codes(observed: &MemberObservations) -> Vec<&'static str> {
        assess_member(observed)
            .conditions
            .iter()
            .map(|condition| condition.kind.code())
            .collect()
    }

    #[test]
    fn only_an_agent_that_nobody_reaches_counts_as_replaced() {
        let successor = Some(AgentId::from_random(2));
        let gone = MemberObservations {
            successor,
            ..disconnected_member()
        };
        assert_eq!(codes(&gone), ["replaced"]);
        assert_eq!(
            codes(&MemberObservations {
                is_removal_automatic: true,
                ..gone.clone()
            }),
            ["being_replaced"]
        );
        assert_eq!(
            codes(&MemberObservations {
                successor,
                ..serving_member()
            }),
            [""; 0]
        );
        assert_eq!(
            codes(&MemberObservations {
                reachability: reachability(1, 2),
                ..gone
            }),
            ["no_tunnel"]
        );
    }

    #[test]
    fn expired_certificate_explains_a_missing_tunnel() {
        let certificate = CertificateState::Expired(SystemTime::UNIX_EPOCH);
        let assessed = assess_member(&MemberObservations {
            certificate,
            ..disconnected_member()
        });
        assert_eq!(assessed.status, MemberStatus::NoResponse);
        assert_eq!(
            assessed.conditions.worst().unwrap().kind,
            ConditionKind::CertificateExpired
        );
        assert!(
            assessed.reason.starts_with("certificate expired"),
            "{}",
            assessed.reason
        );
    }

    #[test]
    fn reports_of_a_disconnected_agent_are_ignored() {
        let stale = MemberObservations {
            tunnels: 0,
            ..reporting(ConditionKind::DiskUnwritable)
        };
        assert_eq!(codes(&stale), ["no_tunnel"]);
        assert_eq!(
            codes(&MemberObservations {
                revoked: true,
                cloned: true,
                ..stale
            }),
            ["revoked"]
        );
    }

    #[test]
    fn member_status_matches_each_situation() {
        let table = [
            (serving_member(), MemberStatus::Active),
            (disconnected_member(), MemberStatus::NoResponse),
            (
                MemberObservations {
                    tunnels_serving: 0,
                    ..serving_member()
                },
                MemberStatus::NoResponse,
            ),
            (
                MemberObservations {
                    tunnels_serving: 0,
                    draining: true,
                    ..serving_member()
                },
                MemberStatus::Draining,
            ),
            (
                MemberObservations {
                    admin_state: Some(MemberAdminState::Draining),
                    ..disconnected_member()
                },
                MemberStatus::Draining,
            ),
            (
                MemberObservations {
                    admin_state: Some(MemberAdminState::Disabled),
                    ..serving_member()
                },
                MemberStatus::Disabled,
            ),
            (
                MemberObservations {
                    admin_state: None,
                    ..serving_member()
                },
                MemberStatus::AwaitingSetup,
            ),
            (
                MemberObservations {
                    health: HealthState::Suspect,
                    ..serving_member()
                },
                MemberStatus::Degraded,
            ),
            (
                MemberObservations {
                    revisions_behind: 1,
                    ..serving_member()
                },
                MemberStatus::Degraded,
            ),
            (
                reporting(ConditionKind::DiskUnwritable),
                MemberStatus::Degraded,
            ),
            (reporting(ConditionKind::PeerRelayed), MemberStatus::Active),
            (reporting(ConditionKind::Replaced), MemberStatus::Active),
            (
                MemberObservations {
                    cloned: true,
                    ..serving_member()
                },
                MemberStatus::Degraded,
            ),
            (
                MemberObservations {
                    reachability: reachability(0, 2),
                    ..serving_member()
                },
                MemberStatus::Degraded,
            ),
            (
                MemberObservations {
                    reachability: reachability(1, 2),
                    ..serving_member()
                },
                MemberStatus::Active,
            ),
        ];
        for (observed, expected) in table {
            assert_eq!(assess_member(&observed).status, expected, "{observed:?}");
        }
        let assessed = assess_member(&MemberObservations {
            resources_down: 2,
            revisions_behind: 1,
            ..serving_member()
        });
        assert_eq!(
            assessed.reason,
            "2 resources are unreachable from this agent, config is 1 revision behind"
        );
    }

    #[test]
    fn disconnected_member_is_distinguished_from_dead_member() {
        let table = [
            (
                reachability(0, 0),
                "no peers are available to report its status",
            ),
            (
                reachability(0, 2),
                "down or isolated: not connected to this gateway and unreachable from 2 peers",
            ),
            (
                PeerReachability {
                    exit_reports: 2,
                    ..reachability(2, 2)
                },
                "process exited (confirmed by 2 of 2 peers)",
            ),
            (
                PeerReachability {
                    exit_reports: 1,
                    ..reachability(1, 2)
                },
                "running but not connected",
            ),
            (
                reachability(1, 2),
                "running but not connected to this gateway (reachable from 1 of 2 peers)",
            ),
        ];
        for (witness, expected) in table {
            let assessed = assess_member(&MemberObservations {
                reachability: witness,
                ..disconnected_member()
            });
            assert_eq!(assessed.status, MemberStatus::NoResponse);
            assert!(assessed.reason.contains(expected), "{}", assessed.reason);
        }
        let cut_off = assess_member(&MemberObservations {
            reachability: reachability(0, 2),
            health: HealthState::Down,
            ..serving_member()
        });
        assert_eq!(cut_off.reason, "unreachable from all of its peers");
    }

    #[test]
    fn exhausted_file_descriptors_degrade_the_member() {
        let mut observed = serving_member();
        observed
            .usage
            .record(UsageMetric::FileDescriptors, 97, 100, 1);
        let assessed = assess_member(&observed);
        assert_eq!(
            (assessed.status, assessed.reason.as_str()),
            (MemberStatus::Degraded, "file descriptor usage at 97%")
        );
        let mut busy = serving_member();
        busy.usage.record(UsageMetric::Cpu, 100, 100, 1);
        busy.usage.record(UsageMetric::Disk, 95, 100, 1);
        assert_eq!(
            assess_member(&busy).status,
            MemberStatus::Active,
            "it does its work"
        );
    }

    #[test]
    fn member_that_is_out_of_service_says_why() {
        for (admin_state, member, expected) in [
            (
                None,
                serving_member(),
                "Awaiting setup: connected, but has not joined its group yet",
            ),
            (
                None,
                disconnected_member(),
                "Awaiting setup: has not joined its group yet",
            ),
            (
                Some(MemberAdminState::Draining),
                serving_member(),
                "Draining: drained by an operator",
            ),
        ] {
            let MemberAssessment { status, reason, .. } = assess_member(&MemberObservations {
                admin_state,
                ..member
            });
            assert_eq!(format!("{}: {reason}", status.as_str()), expected);
        }
    }

    #[test]
    fn active_member_has_no_reason() {
        for &kind in ConditionKind::ALL
            .iter()
            .filter(|kind| kind.severity() == Severity::Info)
        {
            let assessment = assess_member(&reporting(kind));
            assert_eq!(
                assessment.reason.is_empty(),
                assessment.status == MemberStatus::Active,
                "{kind:?}"
            );
        }
    }

    #[test]
    fn condition_without_a_detail_is_described_by_its_summary() {
        let condition = Condition::new(ConditionKind::ConfigBehind, "");
        assert_eq!(short_reason(&condition), condition.to_string());
    }

    #[test]
    fn overdue_renewal_matters_only_while_the_agent_is_connected() {
        for (member, is_raised) in [(serving_member(), true), (disconnected_member(), false)] {
            let certificate = CertificateState::RenewalOverdue(SystemTime::UNIX_EPOCH);
            let conditions = assess_member(&MemberObservations {
                certificate,
                ..member
            })
            .conditions;
            assert_eq!(
                conditions.contains(ConditionKind::CertificateExpiring),
                is_raised
            );
        }
    }

    #[test]
    fn report_of_a_stopped_log_costs_the_vote_only_while_it_is_current() {
        let mut member = reporting(ConditionKind::RaftStopped);
        member.reachability = reachability(2, 2);
        assert!(!member.counts_toward_quorum());

        member.tunnels = 0;
        assert!(member.counts_toward_quorum());
    }

    #[test]
    fn agent_that_has_not_joined_shows_only_the_cause() {
        for &kind in ConditionKind::ALL {
            let member = MemberObservations {
                admin_state: None,
                ..reporting(kind)
            };
            let assessment = assess_member(&member);
            if assessment.status == MemberStatus::AwaitingSetup {
                assert_eq!(
                    assessment.conditions.clone().without_symptoms(),
                    assessment.conditions
                );
            }
        }
    }
}
