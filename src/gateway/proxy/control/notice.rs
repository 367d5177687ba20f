//! Builds the trust update that tells a member about revoked agents, the group's voters and the gateway's
//! signing key.

use std::time::Duration;

use warren_api::{convert::Snapshot, v1::UpdateTrustRequest};
use warren_core::belief::Electorate;
use warren_store::AgentRecord;

/// Maximum number of revoked agents per update. Members remember those from earlier updates.
const REVOKED_MAX: usize = 1_024;
/// Delay before members are told of a revocation, in seconds. A group with quorum removes the revoked member
/// well within this time, and a group of two needs that member's vote to do so.
const GOES_WITHIN_S: u64 = 3;
/// How long after its certificate expires an agent stays on the list, in seconds. A site's clocks may lag.
const CLOCKS_DIFFER_S: u64 = 86_400;

/// Returns the trust update for the group's `agents` at `now_s`, and the delay until a pending revocation is
/// due.
///
/// The epoch and voters come from `settled`, so that the gateway never relays a minority's claims to
/// returning members.
pub(super) fn notice(
    agents: &[AgentRecord],
    view: Option<&Snapshot>,
    settled: &Electorate,
    signer: Option<[u8; 32]>,
    now_s: u64,
) -> (UpdateTrustRequest, Option<Duration>) {
    let decides = view.is_some_and(|view| view.quorum);
    let (mut revoked, mut again) = (Vec::new(), None::<u64>);
    for agent in agents {
        let Some(revoked_s) = agent.revoked_s else { continue };
        let told_s = if decides { revoked_s + GOES_WITHIN_S } else { revoked_s };
        if told_s > now_s {
            let wait = told_s - now_s;
            again = Some(again.map_or(wait, |again| again.min(wait)));
        } else if agent.not_after_s + CLOCKS_DIFFER_S > now_s {
            revoked.push(agent);
        }
    }
    // List current members first, then the latest revocations. Anyone with a registration token could fill
    // the list by enrolling agents that then get revoked.
    let counted = |agent: &AgentRecord| view.is_some_and(|view| view.members.contains_key(&agent.id));
    revoked.sort_by_key(|agent| (!counted(agent), std::cmp::Reverse(agent.revoked_s), agent.id));
    let notice = UpdateTrustRequest {
        revoked: revoked.iter().take(REVOKED_MAX).map(|agent| agent.id.to_string()).collect(),
        epoch: settled.epoch,
        voters: settled.voters.iter().map(ToString::to_string).collect(),
        signers: signer.iter().map(|key| key.to_vec().into()).collect(),
    };
    (notice, again.map(Duration::from_secs))
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{agent, group, name};

    use super::*;
    use crate::testing::snapshot;

    const NOW_S: u64 = 1_000_000;

    fn record(number: u64, revoked_s: Option<u64>, not_after_s: u64) -> AgentRecord {
        AgentRecord {
            id: agent(number),
            group: group(),
            name: name("a"),
            serial: String::new(),
            not_after_s,
            peer_address: String::new(),
            version: String::new(),
            enrolled_s: 1,
            revoked_s,
            held: String::new(),
            held_s: 0,
            copied_s: None,
            approved_s: None,
            generation: 0,
        }
    }

    fn ids(numbers: &[u64]) -> Vec<String> {
        numbers.iter().map(|number| agent(*number).to_string()).collect()
    }

    #[test]
    fn who_may_still_hold_a_certificate_is_named_members_first() {
        let agents = [
            record(1, None, NOW_S),
            record(2, Some(NOW_S - 90), NOW_S),
            record(3, Some(NOW_S - 50), NOW_S - CLOCKS_DIFFER_S),
            record(4, Some(NOW_S - 70), NOW_S),
            record(5, Some(NOW_S - 80), NOW_S),
        ];
        let mut view = snapshot(1, &[1, 5], &[]);
        view.quorum = false;
        let known = Electorate { epoch: 1, applied: 7, voters: [agent(1), agent(5)].into() };
        let (told, again) = notice(&agents, Some(&view), &known, Some([7; 32]), NOW_S);
        assert_eq!((told.revoked, again), (ids(&[5, 4, 2]), None));
        assert_eq!((told.epoch, told.voters.len(), told.signers.len()), (1, 2, 1));
        let (told, _) = notice(&agents, None, &Electorate::default(), None, NOW_S);
        assert_eq!((told.revoked, told.epoch, told.voters.len()), (ids(&[4, 5, 2]), 0, 0));
    }

    #[test]
    fn a_group_that_can_decide_lets_a_member_go_first() {
        let agents = [record(2, Some(NOW_S), NOW_S)];
        let mut view = snapshot(1, &[1, 2], &[]);
        let known = Electorate::default();
        let notice = |view: &Snapshot, now_s| notice(&agents, Some(view), &known, None, now_s);
        let (told, again) = notice(&view, NOW_S);
        assert_eq!((told.revoked, again), (Vec::new(), Some(Duration::from_secs(GOES_WITHIN_S))));
        assert_eq!(notice(&view, NOW_S + GOES_WITHIN_S).0.revoked, ids(&[2]));
        view.quorum = false;
        assert_eq!(notice(&view, NOW_S).0.revoked, ids(&[2]), "at once");
    }
}
