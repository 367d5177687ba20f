//! The status of one member.

use super::{ExplainedStatus, pluralize};
use crate::{
    host_usage::HostUsage,
    state::{HealthState, MemberAdminState},
};

/// The status of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
}

impl MemberStatus {
    pub const ALL: [Self; 6] =
        [Self::AwaitingSetup, Self::Active, Self::Degraded, Self::NoResponse, Self::Draining, Self::Disabled];

    /// The name shown to users.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AwaitingSetup => "Awaiting setup",
            Self::Active => "Active",
            Self::Degraded => "Degraded",
            Self::NoResponse => "No response",
            Self::Draining => "Draining",
            Self::Disabled => "Disabled",
        }
    }

    /// The name of this status in metric labels.
    pub const fn metric_label(self) -> &'static str {
        match self {
            Self::AwaitingSetup => "awaiting_setup",
            Self::Active => "active",
            Self::Degraded => "degraded",
            Self::NoResponse => "no_response",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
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
    /// A drill has taken the member out of service.
    pub in_drill: bool,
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
    /// Why the member cannot participate in its group, such as a full disk. Empty if it can.
    pub error: String,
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

    /// Explains why a member has no tunnel: it has exited, is isolated, or has lost only its connection to
    /// the gateway.
    fn explain_disconnect(self) -> String {
        let Self { reachable_from, peers_reporting, exit_reports } = self;
        let peers = pluralize(peers_reporting, "peer", "peers");
        if exit_reports * 2 > peers_reporting {
            return format!("process exited (confirmed by {exit_reports} of {peers})");
        }
        match (reachable_from, peers_reporting) {
            (_, 0) => {
                "not connected to this gateway, and no peers are available to report its status".to_owned()
            }
            (0, _) => format!("down or isolated: not connected to this gateway and unreachable from {peers}"),
            _ => {
                format!(
                    "running but not connected to this gateway (reachable from {reachable_from} of {peers})"
                )
            }
        }
    }
}

impl MemberObservations {
    /// Whether the member counts toward quorum. Peers' reports decide if there are any, because the member
    /// may be connected to another gateway.
    pub(super) const fn counts_toward_quorum(&self) -> bool {
        if self.reachability.peers_reporting > 0 {
            self.reachability.reachable_from > 0
        } else {
            self.tunnels > 0
        }
    }
}

/// Computes the status of a member and the reason for it.
pub fn assess_member(observed: &MemberObservations) -> ExplainedStatus<MemberStatus> {
    let explained = |status, reason: &str| ExplainedStatus { status, reason: reason.to_owned() };
    let Some(admin_state) = observed.admin_state else {
        let reason = if !observed.error.is_empty() {
            &observed.error
        } else if observed.tunnels > 0 {
            "connected, but has not joined its group yet"
        } else {
            "has not joined its group yet"
        };
        return explained(MemberStatus::AwaitingSetup, reason);
    };
    match admin_state {
        MemberAdminState::Disabled => return explained(MemberStatus::Disabled, "disabled by an operator"),
        MemberAdminState::Draining => return explained(MemberStatus::Draining, "drained by an operator"),
        MemberAdminState::Enabled if observed.in_drill => {
            let status =
                if observed.tunnels == 0 { MemberStatus::NoResponse } else { MemberStatus::Draining };
            return explained(status, "out of service for a drill");
        }
        MemberAdminState::Enabled if observed.tunnels == 0 => {
            return explained(MemberStatus::NoResponse, &observed.reachability.explain_disconnect());
        }
        MemberAdminState::Enabled if observed.draining => {
            return explained(MemberStatus::Draining, "shutting down");
        }
        MemberAdminState::Enabled if observed.tunnels_serving == 0 => {
            return explained(MemberStatus::NoResponse, "tunnels are not responding");
        }
        MemberAdminState::Enabled => {}
    }
    let mut reasons = Vec::new();
    if !observed.error.is_empty() {
        reasons.push(observed.error.clone());
    }
    if observed.reachability.is_unreachable() {
        reasons.push("unreachable from all of its peers".to_owned());
    } else if observed.health != HealthState::Up {
        reasons.push(format!("reported as {} by its peers", observed.health.as_str()));
    }
    if observed.resources_down > 0 {
        let resources_are = pluralize(observed.resources_down, "resource is", "resources are");
        reasons.push(format!("{resources_are} unreachable from this agent"));
    }
    // High CPU or disk usage is shown separately, because the member still serves sessions.
    let exhausted =
        observed.usage.unhealthy_metrics().filter(|(_, reading, _)| reading.status == HealthState::Down);
    reasons.extend(exhausted.map(|(_, _, explained)| explained));
    if observed.revisions_behind > 0 {
        let revisions = u32::try_from(observed.revisions_behind).unwrap_or(u32::MAX);
        reasons.push(format!("config is {} behind", pluralize(revisions, "revision", "revisions")));
    }
    let status = if reasons.is_empty() { MemberStatus::Active } else { MemberStatus::Degraded };
    ExplainedStatus { status, reason: reasons.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        host_usage::UsageMetric,
        status::testing::{disconnected_member, reachability, serving_member},
    };

    #[test]
    fn member_status_matches_each_situation() {
        let table = [
            (serving_member(), MemberStatus::Active),
            (disconnected_member(), MemberStatus::NoResponse),
            (MemberObservations { tunnels_serving: 0, ..serving_member() }, MemberStatus::NoResponse),
            (
                MemberObservations { tunnels_serving: 0, draining: true, ..serving_member() },
                MemberStatus::Draining,
            ),
            (
                MemberObservations { admin_state: Some(MemberAdminState::Draining), ..disconnected_member() },
                MemberStatus::Draining,
            ),
            (MemberObservations { in_drill: true, ..serving_member() }, MemberStatus::Draining),
            (MemberObservations { in_drill: true, ..disconnected_member() }, MemberStatus::NoResponse),
            (
                MemberObservations { admin_state: Some(MemberAdminState::Disabled), ..serving_member() },
                MemberStatus::Disabled,
            ),
            (MemberObservations { admin_state: None, ..serving_member() }, MemberStatus::AwaitingSetup),
            (MemberObservations { health: HealthState::Suspect, ..serving_member() }, MemberStatus::Degraded),
            (MemberObservations { revisions_behind: 1, ..serving_member() }, MemberStatus::Degraded),
            (
                MemberObservations { error: "its disk is full".into(), ..serving_member() },
                MemberStatus::Degraded,
            ),
            (
                MemberObservations { reachability: reachability(0, 2), ..serving_member() },
                MemberStatus::Degraded,
            ),
            (
                MemberObservations { reachability: reachability(1, 2), ..serving_member() },
                MemberStatus::Active,
            ),
        ];
        for (observed, expected) in table {
            assert_eq!(assess_member(&observed).status, expected, "{observed:?}");
        }
        let assessed =
            assess_member(&MemberObservations { resources_down: 2, revisions_behind: 1, ..serving_member() });
        assert_eq!(
            assessed.reason,
            "2 resources are unreachable from this agent, config is 1 revision behind"
        );
    }

    #[test]
    fn disconnected_member_is_distinguished_from_dead_member() {
        let table = [
            (reachability(0, 0), "no peers are available to report its status"),
            (
                reachability(0, 2),
                "down or isolated: not connected to this gateway and unreachable from 2 peers",
            ),
            (
                PeerReachability { exit_reports: 2, ..reachability(2, 2) },
                "process exited (confirmed by 2 of 2 peers)",
            ),
            (PeerReachability { exit_reports: 1, ..reachability(1, 2) }, "running but not connected"),
            (reachability(1, 2), "running but not connected to this gateway (reachable from 1 of 2 peers)"),
        ];
        for (witness, expected) in table {
            let assessed =
                assess_member(&MemberObservations { reachability: witness, ..disconnected_member() });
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
        observed.usage.record(UsageMetric::FileDescriptors, 97, 100, 1);
        let assessed = assess_member(&observed);
        assert_eq!(
            (assessed.status, assessed.reason.as_str()),
            (MemberStatus::Degraded, "file descriptor usage at 97%")
        );
        let mut busy = serving_member();
        busy.usage.record(UsageMetric::Cpu, 100, 100, 1);
        busy.usage.record(UsageMetric::Disk, 95, 100, 1);
        assert_eq!(assess_member(&busy).status, MemberStatus::Active, "it does its work");
    }
}
