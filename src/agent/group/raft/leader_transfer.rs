//! Leadership transfer before a planned shutdown (Raft thesis, section 3.10), which spares the
//! group an election timeout.
//!
//! ```text
//! leader blocks writes ─▶ a successor has the whole log ─▶ the other voters vote for it ─▶ it campaigns
//! ```
//! Voters reject all candidates during the leader's lease (section 4.2.3). When the leader itself
//! names a successor, they grant that successor their vote for the next term in advance, and
//! persist it like any other vote. If the successor fails, the group elects a leader as it would
//! after a crash.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use openraft::{
    CommittedLeaderId, ServerState,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Status};
use warren_api::v1::TransferLeadershipRequest;
use warren_core::id::AgentId;

use crate::{
    local_member_state::LocalMember,
    raft::{
        pre_vote,
        types::{LogId, RaftMembership, RaftMetrics, Types, Vote, agent_id},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the first other voter that is `eligible` and has replicated the log up to `last`.
fn choose_successor(
    metrics: &RaftMetrics,
    last: Option<LogId>,
    membership: &RaftMembership,
    me: AgentId,
    eligible: impl Fn(&AgentId) -> bool,
) -> Option<AgentId> {
    let replication = metrics.replication.as_ref()?;
    let is_caught_up = |id: &AgentId| {
        replication
            .get(&id.number())
            .is_some_and(|matched| *matched == last)
    };
    membership
        .voters
        .iter()
        .copied()
        .find(|voter| *voter != me && eligible(voter) && is_caught_up(voter))
}

/// Transfers leadership if this member is the leader and another voter can take over. Also marks
/// this member as shutting down, so that it starts an election only if no other voter does.
pub(crate) async fn prepare_for_shutdown(member: &Arc<LocalMember>) {
    member.context.shutting_down.store(true, Relaxed);
    member.transferring.store(true, Relaxed);
    transfer_leadership(member).await;
    member.transferring.store(false, Relaxed);
}

async fn transfer_leadership(member: &Arc<LocalMember>) {
    let metrics = member.metrics();
    if metrics.state != ServerState::Leader
        || RaftMembership::from_stored(&metrics.membership_config)
            .voters
            .len()
            < 2
    {
        return;
    }
    let started = Instant::now();
    let term = metrics.current_term;
    let ready = async {
        // A new entry would exist only in this member's log, and could keep the successor from
        // being elected.
        let write_guard = member.write_gate.write().await;
        Some((wait_for_successor(member).await?, write_guard))
    };
    let Ok(Some((successor, _write_guard))) =
        timeout(member.timing.transfer_timeout(), ready).await
    else {
        tracing::info!("skipping leadership transfer: no eligible voter");
        return;
    };
    let membership = member.membership();
    let others = membership
        .voters
        .iter()
        .filter(|voter| ![successor, member.me()].contains(voter));
    let requests =
        others.map(|voter| send_transfer_request(member, &membership, *voter, successor, term));
    let accepted = join_all(requests)
        .await
        .into_iter()
        .filter(|accepted| *accepted)
        .count();
    // The successor and this member count too.
    if accepted + 2 < membership.majority()
        || vote_for_successor(member, successor, term).await.is_err()
    {
        tracing::info!("leadership transfer aborted: too few voters agreed");
        return;
    }
    if send_transfer_request(member, &membership, successor, successor, term).await {
        let elected = async {
            while member.metrics().current_leader.and_then(agent_id).is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let elected = timeout(member.timing.transfer_timeout() * 2, elected)
            .await
            .is_ok();
        tracing::info!(successor = %successor, elected, duration = %warren_core::message_formatting::display_duration(started.elapsed()), "leadership transfer finished");
    }
}

/// Waits until all entries are applied and an eligible voter has replicated them, and returns that
/// voter. The caller must block writes.
async fn wait_for_successor(member: &LocalMember) -> Option<AgentId> {
    // Raft handles calls in order, so this waits for writes whose callers have stopped waiting.
    member.raft.with_raft_state(|_| ()).await.ok()?;
    let last = member.log.last_log_id();
    loop {
        let metrics = member.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let candidates = member.peers.transfer_candidates();
        let membership = RaftMembership::from_stored(&metrics.membership_config);
        let eligible =
            |voter: &AgentId| candidates.contains(voter) && !member.trust.is_revoked(*voter);
        let successor = choose_successor(&metrics, last, &membership, member.me(), eligible);
        if metrics.last_applied == last && successor.is_some() {
            return successor;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends a `TransferLeadership` RPC to one voter, and returns whether it was accepted.
async fn send_transfer_request(
    member: &LocalMember,
    membership: &RaftMembership,
    voter: AgentId,
    successor: AgentId,
    term: u64,
) -> bool {
    let Some(node) = membership
        .nodes
        .get(&voter)
        .filter(|_| !member.trust.is_revoked(voter))
    else {
        return false;
    };
    let envelope = member
        .pool
        .envelope(voter, member.log.identity(), node.log_id);
    let mut request = Request::new(TransferLeadershipRequest {
        envelope,
        to: successor.to_string(),
        term,
    });
    let rpc_timeout = member.timing.transfer_timeout();
    request.set_timeout(rpc_timeout);
    let mut client = member.pool.client(voter, &node.address);
    match timeout(rpc_timeout, client.transfer_leadership(request)).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => {
            tracing::debug!(%voter, error = status.message(), "a voter rejected the leadership transfer");
            false
        }
        Err(_) => false,
    }
}

/// Handles a `TransferLeadership` RPC: campaigns if this member is the successor, and votes for the
/// successor otherwise.
pub(crate) async fn handle_transfer_request(
    member: &Arc<LocalMember>,
    caller: AgentId,
    successor: AgentId,
    term: u64,
) -> Result<(), Status> {
    let metrics = member.metrics();
    let from_leader =
        metrics.current_leader.and_then(agent_id) == Some(caller) && metrics.current_term == term;
    // A member that has already voted in the next term has no leader, so it rejects the request
    // here.
    if !from_leader {
        return Err(Status::failed_precondition(format!(
            "agent {caller} is not the leader in term {term}"
        )));
    }
    if successor == member.me() {
        if member.context.shutting_down.load(Relaxed) {
            return Err(Status::failed_precondition(format!(
                "agent {successor} is also shutting down"
            )));
        }
        pre_vote::campaign(member).await;
        return Ok(());
    }
    vote_for_successor(member, successor, term).await
}

/// Grants this member's vote in the next term to the successor, bypassing the leader's lease.
///
/// openraft adopts the vote in an `AppendEntries` request before it checks the entries. This
/// request refers to an entry that no member has, so openraft keeps the vote and rejects the rest.
async fn vote_for_successor(
    member: &LocalMember,
    successor: AgentId,
    term: u64,
) -> Result<(), Status> {
    member.election_timer.reset(Instant::now());
    let missing_entry = LogId::new(
        CommittedLeaderId::new(term + 1, successor.number()),
        u64::MAX / 2,
    );
    let request = AppendEntriesRequest::<Types> {
        vote: Vote::new(term + 1, successor.number()),
        prev_log_id: Some(missing_entry),
        entries: Vec::new(),
        leader_commit: None,
    };
    match timeout(
        member.timing.transfer_timeout(),
        member.raft.append_entries(request),
    )
    .await
    {
        Ok(Ok(AppendEntriesResponse::Conflict)) => Ok(()),
        Ok(Ok(_)) => Err(Status::failed_precondition(
            "this agent has already voted for another candidate",
        )),
        Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
        Err(_) => Err(Status::deadline_exceeded("timed out waiting for Raft")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn successor_is_responsive_caught_up_voter() {
        let id = AgentId::from_random;
        let at = |index| Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        let mut metrics = RaftMetrics::new_initial(id(1).number());
        metrics.replication = Some(BTreeMap::from([
            (id(1).number(), at(9)),
            (id(2).number(), at(8)),
            (id(3).number(), at(9)),
            (id(4).number(), at(9)),
            (id(5).number(), at(9)),
        ]));
        let membership = RaftMembership {
            voters: [id(1), id(2), id(3), id(4)].into(),
            ..RaftMembership::default()
        };
        let chosen = |silent: &[AgentId]| {
            choose_successor(&metrics, at(9), &membership, id(1), |id| {
                !silent.contains(id)
            })
        };
        let eligible = [id(3), id(4)];
        assert!(chosen(&[]).is_some_and(|successor| eligible.contains(&successor)));
        assert_eq!(chosen(&[id(3)]), Some(id(4)));
        assert_eq!(
            chosen(&eligible),
            None,
            "the lagging voter and the learner are not eligible"
        );
    }
}
