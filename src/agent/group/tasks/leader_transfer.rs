//! Leadership transfer before a planned shutdown (Raft thesis, section 3.10), which spares the
//! group an election timeout.
//!
//! This module chooses the successor. openraft then stops accepting writes and tells the successor
//! to campaign. If the successor fails, the group elects a leader as it would after a crash.

use std::sync::atomic::Ordering::Relaxed;

use openraft::ServerState;
use tokio::time::Instant;
use warren_core::{id::AgentId, message_formatting::display_duration};

use crate::{
    local_member_state::LocalMember,
    raft::types::{RaftMetrics, agent_id},
};

/// Transfers leadership if this member is the leader and another voter can take over. Also marks
/// this member as shutting down, so that it starts an election only if no other voter does.
pub(crate) async fn prepare_for_shutdown(member: &LocalMember) {
    member.context.shutting_down.store(true, Relaxed);
    if member.metrics().state != ServerState::Leader || member.membership().voters.len() < 2 {
        return;
    }

    let started = Instant::now();
    let Some(successor) = wait_for_successor(member).await else {
        tracing::info!("skipping leadership transfer: no eligible voter");
        return;
    };

    // An error means that Raft has stopped, which also ends the wait below.
    let _ = member
        .raft
        .trigger()
        .transfer_leader(successor.number())
        .await;

    let wait = member.raft.wait(Some(member.timing.transfer_timeout() * 2));
    let elected = wait
        .metrics(
            |metrics| metrics.current_leader.is_some_and(|id| id != metrics.id),
            "new leader",
        )
        .await
        .is_ok();

    let duration = display_duration(started.elapsed());
    tracing::info!(%successor, elected, %duration, "leadership transfer finished");
}

/// Waits briefly for a voter that can take over, because it may be one entry behind.
async fn wait_for_successor(member: &LocalMember) -> Option<AgentId> {
    let wait = member.raft.wait(Some(member.timing.transfer_timeout()));
    let ready = wait.metrics(
        |metrics| find_successor(member, metrics).is_some(),
        "successor",
    );
    find_successor(member, &ready.await.ok()?)
}

/// Chooses a successor among the peers that are candidates for a transfer and not revoked.
fn find_successor(member: &LocalMember, metrics: &RaftMetrics) -> Option<AgentId> {
    let candidates = member.peers.transfer_candidates();
    choose_successor(metrics, |voter| {
        candidates.contains(&voter) && !member.trust.is_revoked(voter)
    })
}

/// Returns the `eligible` voter with the longest log, if it has every committed entry.
fn choose_successor(metrics: &RaftMetrics, eligible: impl Fn(AgentId) -> bool) -> Option<AgentId> {
    let replication = metrics.replication.as_ref()?;
    let (successor, _) = metrics
        .membership_config
        .voter_ids()
        .filter(|id| *id != metrics.id)
        .filter_map(agent_id)
        .filter(|voter| eligible(*voter))
        .map(|voter| (voter, replication.get(&voter.number()).copied().flatten()))
        .filter(|(_, matched)| *matched >= metrics.local_committed)
        .max_by_key(|(_, matched)| *matched)?;
    Some(successor)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use openraft::Membership;

    use super::*;
    use crate::raft::types::{LeaderId, LogId, StoredMembership};

    #[test]
    fn successor_is_eligible_voter_with_longest_log() {
        let id = AgentId::from_random;
        let number = |n| id(n).number();
        let leader = LeaderId {
            term: 1,
            node_id: number(1),
        };
        let at = |index| Some(LogId::new(leader, index));
        let voters = vec![[1, 2, 3, 4].map(number).into()];
        let membership = Membership::new_with_defaults(voters, [number(5)]);
        let mut metrics = RaftMetrics::new_initial(number(1));
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics.local_committed = at(8);
        let matched = [(1, 9), (2, 7), (3, 9), (4, 8), (5, 9)];
        metrics.replication = Some(matched.map(|(n, index)| (number(n), at(index))).into());
        let chosen = |silent: &[AgentId]| choose_successor(&metrics, |id| !silent.contains(&id));
        assert_eq!(chosen(&[]), Some(id(3)));
        assert_eq!(chosen(&[id(3)]), Some(id(4)));
        assert_eq!(
            chosen(&[id(3), id(4)]),
            None,
            "the lagging voter and the learner are not eligible"
        );
    }
}
