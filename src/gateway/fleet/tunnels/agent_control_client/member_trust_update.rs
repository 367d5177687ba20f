//! Builds the trust update that tells a member about revoked agents, the group's voters and the
//! gateway's signing key.

use std::time::Duration;

use warren_api::v1::UpdateTrustRequest;
use warren_core::group::membership::VoterSet;
use warren_store::{AgentRecord, Approval};

use crate::registry::RoutingTable;

/// Maximum number of revoked agents per update. Members remember those from earlier updates.
pub(super) const MAX_REVOKED: usize = 1_024;
/// Delay before members are notified of a revocation, in seconds. A group with quorum removes the
/// revoked member well within this time, and a group of two needs that member's vote to do so.
const REVOCATION_DELAY_S: u64 = 3;
/// How long a swept ephemeral agent stays on the revocation list after its certificate expires, in
/// seconds. This allows for clocks at a site that run behind.
const MAX_CLOCK_SKEW_S: u64 = 86_400;

/// Builds the trust update for a group from its `agents`. Also returns the time until the next
/// delayed revocation must be announced, if there is one.
///
/// The epoch and voters come from `settled`, the last state that a majority agreed on. The gateway
/// therefore never relays a minority's claims to members that reconnect.
pub(super) fn build_trust_update(
    agents: &[AgentRecord],
    view: Option<&RoutingTable>,
    settled: &VoterSet,
    signers: &[[u8; 32]],
    now_s: u64,
) -> (UpdateTrustRequest, Option<Duration>) {
    let has_quorum = view.is_some_and(|view| view.quorum);
    let mut revoked = Vec::new();
    let mut recheck_after = None::<u64>;
    for agent in agents {
        let Some(revoked_s) = agent.revoked_s() else {
            continue;
        };

        let announce_s = if has_quorum {
            revoked_s + REVOCATION_DELAY_S
        } else {
            revoked_s
        };
        if announce_s > now_s {
            let wait = announce_s - now_s;
            if recheck_after.is_none_or(|earliest| wait < earliest) {
                recheck_after = Some(wait);
            }
        } else if is_permanently_listed(agent) || agent.not_after_s + MAX_CLOCK_SKEW_S > now_s {
            revoked.push(agent);
        }
    }

    // List current members first, then the latest revocations. Anyone with a registration token
    // could fill the list by enrolling agents that then get revoked.
    revoked.sort_by_key(|agent| {
        let is_member = view.is_some_and(|view| view.members.contains_key(&agent.id));
        (
            !is_member,
            agent.is_swept(),
            std::cmp::Reverse(agent.revoked_s()),
            agent.id,
        )
    });

    let update = UpdateTrustRequest {
        revocation_proofs: Vec::new(),
        revoked: revoked
            .iter()
            .take(MAX_REVOKED)
            .map(|agent| agent.id.to_string())
            .collect(),
        epoch: settled.epoch,
        voters: settled.voters.iter().map(ToString::to_string).collect(),
        signers: signers.iter().map(|key| key.to_vec().into()).collect(),
        committed_index: settled.applied,
        ..Default::default()
    };
    (update, recheck_after.map(Duration::from_secs))
}

/// Returns whether a revocation matters even after the certificate has expired, because a gateway
/// whose store has forgotten the revocation would renew it.
pub(super) fn is_permanently_listed(agent: &AgentRecord) -> bool {
    !agent.is_swept() && (agent.approval != Approval::Pending || agent.history.is_adopted)
}

#[cfg(test)]
mod tests {
    use warren_store::{
        AgentState,
        testing::{test_agent_id, test_agent_record},
    };

    use super::*;
    use crate::testing::group_at;

    const NOW_S: u64 = 1_000_000;

    fn agent_record(number: u64, revoked_s: Option<u64>, not_after_s: u64) -> AgentRecord {
        let state = revoked_s.map_or(AgentState::Enrolled, |at_s| AgentState::Swept { at_s });
        AgentRecord {
            state,
            not_after_s,
            ..test_agent_record(test_agent_id(number))
        }
    }

    fn ids(numbers: &[u64]) -> Vec<String> {
        numbers
            .iter()
            .map(|number| test_agent_id(*number).to_string())
            .collect()
    }

    #[test]
    fn update_lists_unexpired_revocations_members_first() {
        let agents = [
            agent_record(1, None, NOW_S),
            agent_record(2, Some(NOW_S - 90), NOW_S),
            agent_record(3, Some(NOW_S - 50), NOW_S - MAX_CLOCK_SKEW_S),
            agent_record(4, Some(NOW_S - 70), NOW_S),
            agent_record(5, Some(NOW_S - 80), NOW_S),
        ];
        let mut view = group_at(1, &[1, 5], &[]).table();
        view.quorum = false;
        let known = VoterSet {
            epoch: 1,
            applied: 7,
            voters: [test_agent_id(1), test_agent_id(5)].into(),
        };
        let (request, recheck_after) =
            build_trust_update(&agents, Some(&view), &known, &[[7; 32]], NOW_S);
        assert_eq!((request.revoked, recheck_after), (ids(&[5, 4, 2]), None));
        assert_eq!(
            (request.epoch, request.voters.len(), request.signers.len()),
            (1, 2, 1)
        );
        let (request, _) = build_trust_update(&agents, None, &VoterSet::default(), &[], NOW_S);
        assert_eq!(
            (request.revoked, request.epoch, request.voters.len()),
            (ids(&[4, 5, 2]), 0, 0)
        );
    }

    #[test]
    fn admins_revocation_outlives_the_certificate() {
        let agents = [AgentRecord {
            state: AgentState::Revoked { at_s: 1 },
            ..test_agent_record(test_agent_id(1))
        }];
        assert_eq!(
            build_trust_update(&agents, None, &VoterSet::default(), &[], NOW_S)
                .0
                .revoked,
            ids(&[1])
        );
    }

    #[test]
    fn revocation_is_delayed_only_while_group_has_quorum() {
        let agents = [agent_record(2, Some(NOW_S), NOW_S)];
        let mut view = group_at(1, &[1, 2], &[]).table();
        let known = VoterSet::default();
        let update = |view: &RoutingTable, now_s| {
            build_trust_update(&agents, Some(view), &known, &[], now_s)
        };
        let (request, recheck_after) = update(&view, NOW_S);
        assert_eq!(
            (request.revoked, recheck_after),
            (Vec::new(), Some(Duration::from_secs(REVOCATION_DELAY_S)))
        );
        assert_eq!(
            update(&view, NOW_S + REVOCATION_DELAY_S).0.revoked,
            ids(&[2])
        );
        view.quorum = false;
        assert_eq!(update(&view, NOW_S).0.revoked, ids(&[2]), "at once");
    }
}
