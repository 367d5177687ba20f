//! The status of one member.

use super::{Judged, counted};
use crate::{
    state::{Intent, Verdict},
    vitals::Vitals,
};

/// The status of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberStatus {
    /// Enrolled, but not in its group yet.
    AwaitingSetup,
    Active,
    /// Carries sessions, but something is wrong with it.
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

    /// The value of metric labels.
    pub const fn label(self) -> &'static str {
        match self {
            Self::AwaitingSetup => "awaiting_setup",
            Self::Active => "active",
            Self::Degraded => "degraded",
            Self::NoResponse => "no_response",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
        }
    }

    /// Whether new sessions may go to it.
    pub const fn serves(self) -> bool {
        matches!(self, Self::Active | Self::Degraded)
    }
}

/// The inputs from which a member's status is computed.
#[derive(Debug, Clone, Default)]
pub struct MemberFacts {
    /// `None` until the group lists the agent as a member.
    pub intent: Option<Intent>,
    /// Verified tunnels that take new sessions.
    pub tunnels_serving: u32,
    /// All verified tunnels, including silent and draining ones.
    pub tunnels: u32,
    /// The agent is shutting down and accepts no new sessions.
    pub draining: bool,
    /// A drill has taken the member out of service.
    pub drilled: bool,
    /// The member's health according to the group's state.
    pub verdict: Verdict,
    /// Whether its peers can currently reach it.
    pub witness: Witness,
    /// The member's own measurements of CPU, memory, file descriptors and disk.
    pub vitals: Vitals,
    /// The number of resources that are down from this member but reachable from another.
    pub resources_down: u32,
    /// How many config revisions it is behind the group.
    pub behind: u64,
    /// Whether it is a Raft voter.
    pub voter: bool,
    /// Why the member cannot participate in its group, such as a full disk. Empty if it can.
    pub trouble: String,
}

/// A tally of what the peers' recent reports say about one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Witness {
    /// The number of peers that can reach it.
    pub heard_by: u32,
    /// The number of peers with a recent report.
    pub asked: u32,
    /// The number of peers that report that its process has exited.
    pub ended: u32,
}

impl Witness {
    /// Whether there are reports, and none of them can reach the member.
    const fn is_unheard(self) -> bool {
        self.asked > 0 && self.heard_by == 0
    }

    /// Explains why a member has no tunnel: it has exited, is isolated, or has lost only its connection to
    /// the gateway.
    fn explain(self) -> String {
        let Self { heard_by, asked, ended } = self;
        let peers = counted(asked, "peer", "peers");
        if ended * 2 > asked {
            return format!("process exited (confirmed by {ended} of {peers})");
        }
        match (heard_by, asked) {
            (_, 0) => {
                "not connected to this gateway, and no peers are available to report its status".to_owned()
            }
            (0, _) => format!("down or isolated: not connected to this gateway and unreachable from {peers}"),
            _ => {
                format!("running but not connected to this gateway (reachable from {heard_by} of {peers})")
            }
        }
    }
}

impl MemberFacts {
    /// Whether the member counts toward quorum. Peers' reports decide if there are any, because the member
    /// may be connected to another gateway.
    pub(super) const fn is_in_touch(&self) -> bool {
        if self.witness.asked > 0 { self.witness.heard_by > 0 } else { self.tunnels > 0 }
    }
}

/// Computes the status of a member and the reason for it.
pub fn judge_member(facts: &MemberFacts) -> Judged<MemberStatus> {
    let told = |status, reason: &str| Judged { status, reason: reason.to_owned() };
    let Some(intent) = facts.intent else {
        let reason = if !facts.trouble.is_empty() {
            &facts.trouble
        } else if facts.tunnels > 0 {
            "connected, but has not joined its group yet"
        } else {
            "has not joined its group yet"
        };
        return told(MemberStatus::AwaitingSetup, reason);
    };
    match intent {
        Intent::Disabled => return told(MemberStatus::Disabled, "disabled by an operator"),
        Intent::Draining => return told(MemberStatus::Draining, "drained by an operator"),
        Intent::Enabled if facts.drilled => {
            let status = if facts.tunnels == 0 { MemberStatus::NoResponse } else { MemberStatus::Draining };
            return told(status, "out of service for a drill");
        }
        Intent::Enabled if facts.tunnels == 0 => {
            return told(MemberStatus::NoResponse, &facts.witness.explain());
        }
        Intent::Enabled if facts.draining => {
            return told(MemberStatus::Draining, "shutting down");
        }
        Intent::Enabled if facts.tunnels_serving == 0 => {
            return told(MemberStatus::NoResponse, "tunnels are not responding");
        }
        Intent::Enabled => {}
    }
    let mut reasons = Vec::new();
    if !facts.trouble.is_empty() {
        reasons.push(facts.trouble.clone());
    }
    if facts.witness.is_unheard() {
        reasons.push("unreachable from all of its peers".to_owned());
    } else if facts.verdict != Verdict::Up {
        reasons.push(format!("reported as {} by its peers", facts.verdict.as_str()));
    }
    if facts.resources_down > 0 {
        reasons.push(format!(
            "{} unreachable from this agent",
            counted(facts.resources_down, "resource is", "resources are")
        ));
    }
    // High CPU or disk usage is shown separately, because the member still serves sessions.
    let out_of_it = facts.vitals.troubles().filter(|(_, reading, _)| reading.verdict == Verdict::Down);
    reasons.extend(out_of_it.map(|(_, _, told)| told));
    if facts.behind > 0 {
        let revisions = u32::try_from(facts.behind).unwrap_or(u32::MAX);
        reasons.push(format!("config is {} behind", counted(revisions, "revision", "revisions")));
    }
    let status = if reasons.is_empty() { MemberStatus::Active } else { MemberStatus::Degraded };
    Judged { status, reason: reasons.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        status::testing::{dead, heard, serving},
        vitals::Vital,
    };

    #[test]
    fn a_member_has_one_status_for_each_situation() {
        let table = [
            (serving(), MemberStatus::Active),
            (dead(), MemberStatus::NoResponse),
            (MemberFacts { tunnels_serving: 0, ..serving() }, MemberStatus::NoResponse),
            (MemberFacts { tunnels_serving: 0, draining: true, ..serving() }, MemberStatus::Draining),
            (MemberFacts { intent: Some(Intent::Draining), ..dead() }, MemberStatus::Draining),
            (MemberFacts { drilled: true, ..serving() }, MemberStatus::Draining),
            (MemberFacts { drilled: true, ..dead() }, MemberStatus::NoResponse),
            (MemberFacts { intent: Some(Intent::Disabled), ..serving() }, MemberStatus::Disabled),
            (MemberFacts { intent: None, ..serving() }, MemberStatus::AwaitingSetup),
            (MemberFacts { verdict: Verdict::Suspect, ..serving() }, MemberStatus::Degraded),
            (MemberFacts { behind: 1, ..serving() }, MemberStatus::Degraded),
            (MemberFacts { trouble: "its disk is full".into(), ..serving() }, MemberStatus::Degraded),
            (MemberFacts { witness: heard(0, 2), ..serving() }, MemberStatus::Degraded),
            (MemberFacts { witness: heard(1, 2), ..serving() }, MemberStatus::Active),
        ];
        for (facts, expected) in table {
            assert_eq!(judge_member(&facts).status, expected, "{facts:?}");
        }
        let judged = judge_member(&MemberFacts { resources_down: 2, behind: 1, ..serving() });
        assert_eq!(judged.reason, "2 resources are unreachable from this agent, config is 1 revision behind");
    }

    #[test]
    fn its_internet_is_down_is_told_from_it_is_down() {
        let table = [
            (heard(0, 0), "no peers are available to report its status"),
            (heard(0, 2), "down or isolated: not connected to this gateway and unreachable from 2 peers"),
            (Witness { ended: 2, ..heard(2, 2) }, "process exited (confirmed by 2 of 2 peers)"),
            (Witness { ended: 1, ..heard(1, 2) }, "running but not connected"),
            (heard(1, 2), "running but not connected to this gateway (reachable from 1 of 2 peers)"),
        ];
        for (witness, expected) in table {
            let judged = judge_member(&MemberFacts { witness, ..dead() });
            assert_eq!(judged.status, MemberStatus::NoResponse);
            assert!(judged.reason.contains(expected), "{}", judged.reason);
        }
        let cut_off =
            judge_member(&MemberFacts { witness: heard(0, 2), verdict: Verdict::Down, ..serving() });
        assert_eq!(cut_off.reason, "unreachable from all of its peers");
    }

    #[test]
    fn what_it_says_of_itself_is_a_reason() {
        let mut facts = serving();
        facts.vitals.read(Vital::Files, 97, 100, 1);
        let judged = judge_member(&facts);
        assert_eq!(
            (judged.status, judged.reason.as_str()),
            (MemberStatus::Degraded, "file descriptor usage at 97%")
        );
        let mut busy = serving();
        busy.vitals.read(Vital::Cpu, 100, 100, 1);
        busy.vitals.read(Vital::Disk, 95, 100, 1);
        assert_eq!(judge_member(&busy).status, MemberStatus::Active, "it does its work");
    }
}
