//! Decides when an ephemeral agent that is offline is gone for good.
//!
//! Time counts only while another agent of the group is connected. That agent shows that the
//! gateway and the site's network work, so an outage of either never removes anyone.

use std::{fmt, time::Duration};

use warren_core::{group::timing::Timing, id::AgentId, message_formatting::display_duration};
use warren_store::AgentRecord;

/// How long a replacement waits for an agent that announced its shutdown, or whose peers saw it
/// exit.
const WAIT_AFTER_EXIT: Duration = Duration::from_secs(3);
/// For this long after losing its tunnels, a running agent redials at least every four seconds.
const FAST_REDIAL_PERIOD: Duration = Duration::from_secs(30);
/// An agent that ran beside its namesake for longer than this is a sibling, not a replacement.
const MAX_OVERLAP: Duration = Duration::from_secs(30);

/// An ephemeral agent that has no tunnel to any gateway.
#[derive(Debug, Clone, Copy)]
pub(super) struct OfflineAgent<'a> {
    pub(super) agent: &'a AgentRecord,
    /// How long this gateway has known that the agent is offline.
    pub(super) offline_for: Duration,
    /// Whether the agent was online just before that.
    pub(super) was_seen_leaving: bool,
    pub(super) has_exited: bool,
    /// Whether any of its peers can still reach it.
    pub(super) is_reachable: bool,
}

/// Another agent of the group, which has a tunnel to this gateway.
#[derive(Debug, Clone, Copy)]
pub(super) struct OnlineAgent<'a> {
    pub(super) agent: &'a AgentRecord,
    pub(super) online_for: Duration,
    /// Whether it has joined the group.
    pub(super) is_member: bool,
}

impl OnlineAgent<'_> {
    /// Returns whether this agent's presence and reports count toward the removal of `offline`. If
    /// every agent's did, a stolen token would be enough to take over the group during a
    /// redeployment or an outage of the site.
    pub(super) fn is_trusted_about(&self, offline: &AgentRecord) -> bool {
        self.is_member || self.agent.ephemeral && self.agent.has_site_key_of(offline)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SweepReason {
    /// This newer ephemeral agent has the same name, or cannot join the group.
    ReplacedBy(AgentId),
    OfflineFor(Duration),
}

impl fmt::Display for SweepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReplacedBy(agent) => write!(f, "was replaced by {agent}"),
            Self::OfflineFor(time) => write!(f, "was offline for {}", display_duration(*time)),
        }
    }
}

/// Returns why `offline` must be removed now, if it must.
pub(super) fn sweep_reason(
    offline: &OfflineAgent<'_>,
    online: &[OnlineAgent<'_>],
    timeout: Duration,
) -> Option<SweepReason> {
    if offline.is_reachable {
        return None;
    }

    let wait = if offline.has_exited {
        WAIT_AFTER_EXIT
    } else if offline.was_seen_leaving && offline.offline_for <= FAST_REDIAL_PERIOD {
        Timing::current().sweep_wait_while_redialing
    } else {
        Timing::current().sweep_wait_after_outage
    };

    // The time offline counts only while a trusted agent was online. Otherwise, the whole site may
    // have been cut off.
    let mut longest_witnessed = None;
    for witness in online
        .iter()
        .filter(|witness| witness.is_trusted_about(offline.agent))
    {
        let witnessed = witness.online_for.min(offline.offline_for);
        if witnessed >= wait && may_replace(witness, offline) {
            return Some(SweepReason::ReplacedBy(witness.agent.id));
        }
        longest_witnessed = longest_witnessed.max(Some(witnessed));
    }

    let timeout = timeout.max(wait);
    match longest_witnessed {
        Some(witnessed) if witnessed >= timeout => Some(SweepReason::OfflineFor(timeout)),
        _ => None,
    }
}

/// Returns whether `online` looks like the successor of `offline`.
fn may_replace(online: &OnlineAgent<'_>, offline: &OfflineAgent<'_>) -> bool {
    let is_newer = online.agent.ephemeral && online.agent.enrolled_s >= offline.agent.enrolled_s;
    let took_its_name = online.agent.name == offline.agent.name
        && online.online_for <= offline.offline_for + MAX_OVERLAP;
    is_newer && (took_its_name || !online.is_member)
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{name, test_agent_id, test_agent_record};

    use super::*;

    #[test]
    fn only_agents_that_are_gone_are_swept() {
        let seconds = Duration::from_secs;
        let record = |number, text, ephemeral| AgentRecord {
            name: name(text),
            enrolled_s: number,
            ephemeral,
            ..test_agent_record(test_agent_id(number))
        };
        let elder = record(1, "a", true);
        let old = record(2, "a", true);
        let namesake = record(3, "a", true);
        let other = record(3, "b", true);
        let durable = record(3, "a", false);
        let lost = |offline_s| OfflineAgent {
            agent: &old,
            offline_for: seconds(offline_s),
            was_seen_leaving: true,
            has_exited: false,
            is_reachable: false,
        };
        let member = |agent, online_s| OnlineAgent {
            agent,
            online_for: seconds(online_s),
            is_member: true,
        };
        let waiting = |agent, online_s| OnlineAgent {
            is_member: false,
            ..member(agent, online_s)
        };
        let replaced = Some(SweepReason::ReplacedBy(test_agent_id(3)));
        let cases = [
            ("namesake", lost(12), member(&namesake, 10), replaced),
            ("it may still redial", lost(12), member(&namesake, 9), None),
            (
                "it has exited",
                OfflineAgent {
                    has_exited: true,
                    ..lost(3)
                },
                member(&namesake, 3),
                replaced,
            ),
            (
                "peers reach it",
                OfflineAgent {
                    is_reachable: true,
                    ..lost(999)
                },
                waiting(&namesake, 999),
                None,
            ),
            (
                "a newcomer cannot join",
                lost(12),
                waiting(&other, 10),
                replaced,
            ),
            ("a newcomer has joined", lost(12), member(&other, 10), None),
            (
                "timeout",
                lost(300),
                member(&other, 900),
                Some(SweepReason::OfflineFor(seconds(300))),
            ),
            (
                "the site was offline",
                lost(9_999),
                member(&other, 299),
                None,
            ),
            (
                "it is backing off",
                lost(9_999),
                waiting(&namesake, 44),
                None,
            ),
            (
                "it had time to redial",
                lost(9_999),
                waiting(&namesake, 45),
                replaced,
            ),
            (
                "gateway restart",
                OfflineAgent {
                    was_seen_leaving: false,
                    ..lost(12)
                },
                waiting(&other, 12),
                None,
            ),
            ("sibling", lost(12), member(&namesake, 900), None),
            ("older namesake", lost(12), member(&elder, 12), None),
            (
                "stolen ordinary token",
                lost(9_999),
                waiting(&durable, 9_999),
                None,
            ),
        ];
        for (case, offline, online, expected) in cases {
            assert_eq!(
                sweep_reason(&offline, &[online], seconds(300)),
                expected,
                "{case}"
            );
        }
        assert_eq!(
            sweep_reason(&lost(9_999), &[], seconds(300)),
            None,
            "nobody is online"
        );
    }
}
