//! What the gateway tells a member about its group, so that the member refuses the same agents as the
//! gateway.

use std::time::Duration;

use warren_api::{convert::Snapshot, v1::UpdateTrustRequest};
use warren_core::belief::Electorate;
use warren_store::AgentRecord;

/// Revoked agents that one notice names. Members keep those of earlier notices.
const REVOKED_MAX: usize = 1_024;
/// A group with a quorum removes a revoked member by itself, within a fraction of this time. A group of two
/// needs the revoked member's own vote for that, so members are told to refuse it a little later.
const GOES_WITHIN_S: u64 = 3;
/// Clocks on site may lag by this much, and still accept a certificate after its end.
const CLOCKS_DIFFER_S: u64 = 86_400;

/// The notice due at `now_s`, and after how long to look again even if nothing has changed. `agents` are
/// those of the group. Epoch and voters are the `settled` ones: the gateway must not spread the claims of a
/// minority to members that were away.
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
    // Agents still in the group come first, then the latest revocations: with a registration token, anyone
    // can enrol many agents that are then revoked.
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
