//! Leadership transfer before a planned shutdown (Raft thesis, section 3.10), which spares the group an
//! election timeout.
//!
//! ```text
//! leader blocks writes ─▶ a successor has the whole log ─▶ the other voters vote for it ─▶ it campaigns
//! ```
//! Voters reject all candidates during the leader's lease (section 4.2.3). When the leader itself names a
//! successor, they grant that successor their vote for the next term in advance, and persist it like any
//! other vote. If the successor fails, the group elects a leader as it would after a crash.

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
    ballot,
    member::Member,
    raft::{LogId, Metrics, Roster, Types, Vote, agent},
};

const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Returns the first other voter that is `eligible` and has replicated the log up to `last`.
fn successor(
    metrics: &Metrics,
    last: Option<LogId>,
    roster: &Roster,
    me: AgentId,
    able: impl Fn(&AgentId) -> bool,
) -> Option<AgentId> {
    let replication = metrics.replication.as_ref()?;
    let whole = |id: &AgentId| replication.get(&id.number()).is_some_and(|matched| *matched == last);
    roster.voters.iter().copied().find(|voter| *voter != me && able(voter) && whole(voter))
}

/// Transfers leadership if this member is the leader and a voter can take over. Otherwise, its role is
/// unchanged. In both cases, it campaigns afterward only if no other voter does.
pub(crate) async fn resign(member: &Arc<Member>) {
    member.leaving.store(true, Relaxed);
    member.resigning.store(true, Relaxed);
    hand_over(member).await;
    member.resigning.store(false, Relaxed);
}

async fn hand_over(member: &Arc<Member>) {
    let metrics = member.metrics();
    if metrics.state != ServerState::Leader || Roster::of(&metrics.membership_config).voters.len() < 2 {
        return;
    }
    let begun = Instant::now();
    let term = metrics.current_term;
    let ready = async {
        // A new entry would exist only in this member's log, and could keep the successor from being elected.
        let alone = member.writing.write().await;
        Some((find(member).await?, alone))
    };
    let Ok(Some((heir, _alone))) = timeout(member.timing.hand_over(), ready).await else {
        tracing::info!("skipping leadership transfer: no eligible voter");
        return;
    };
    let roster = member.roster();
    let others = roster.voters.iter().filter(|voter| ![heir, member.me()].contains(voter));
    let asked = others.map(|voter| ask(member, &roster, *voter, heir, term));
    let yielded = join_all(asked).await.into_iter().filter(|yielded| *yielded).count();
    // The successor and this member count too.
    if yielded + 2 < roster.majority() || promise(member, heir, term).await.is_err() {
        tracing::info!("leadership transfer aborted: too few voters agreed");
        return;
    }
    if ask(member, &roster, heir, heir, term).await {
        let elected = async {
            while member.metrics().current_leader.and_then(agent).is_none() {
                sleep(LOOK_EVERY).await;
            }
        };
        let elected = timeout(member.timing.hand_over() * 2, elected).await.is_ok();
        tracing::info!(successor = %heir, elected, duration = %warren_core::text::duration(begun.elapsed()), "leadership transfer finished");
    }
}

/// Waits until all entries are applied and an eligible voter has replicated them, and returns that voter. The
/// caller must block writes.
async fn find(member: &Member) -> Option<AgentId> {
    // Raft handles calls in order, so this waits for writes whose callers have stopped waiting.
    member.raft.with_raft_state(|_| ()).await.ok()?;
    let last = member.log.last();
    loop {
        let metrics = member.metrics();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let stay = member.watched.stay();
        let roster = Roster::of(&metrics.membership_config);
        let able = |voter: &AgentId| stay.contains(voter) && !member.trust.is_revoked(*voter);
        let heir = successor(&metrics, last, &roster, member.me(), able);
        if metrics.last_applied == last && heir.is_some() {
            return heir;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Sends a `TransferLeadership` RPC to one voter, and returns whether it was accepted.
async fn ask(member: &Member, roster: &Roster, voter: AgentId, heir: AgentId, term: u64) -> bool {
    let Some(seat) = roster.seats.get(&voter).filter(|_| !member.trust.is_revoked(voter)) else {
        return false;
    };
    let envelope = member.pool.envelope(voter, member.log.mark(), seat.log);
    let mut request = Request::new(TransferLeadershipRequest { envelope, to: heir.to_string(), term });
    let within = member.timing.hand_over();
    request.set_timeout(within);
    let mut client = member.pool.client(voter, &seat.address);
    match timeout(within, client.transfer_leadership(request)).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => {
            tracing::debug!(%voter, error = status.message(), "a voter rejected the leadership transfer");
            false
        }
        Err(_) => false,
    }
}

/// Handles a `TransferLeadership` RPC: campaigns if this member is the successor, and votes for the successor
/// otherwise.
pub(crate) async fn take(
    member: &Arc<Member>,
    caller: AgentId,
    heir: AgentId,
    term: u64,
) -> Result<(), Status> {
    let metrics = member.metrics();
    let leads = metrics.current_leader.and_then(agent) == Some(caller) && metrics.current_term == term;
    // A member that has already voted in the next term has no leader, so it rejects the request here.
    if !leads {
        return Err(Status::failed_precondition(format!("agent {caller} is not the leader in term {term}")));
    }
    if heir == member.me() {
        if member.leaving.load(Relaxed) {
            return Err(Status::failed_precondition(format!("agent {heir} is also shutting down")));
        }
        ballot::stand(member).await;
        return Ok(());
    }
    promise(member, heir, term).await
}

/// Grants this member's vote in the next term to the successor, bypassing the leader's lease.
///
/// openraft adopts the vote in an `AppendEntries` request before it checks the entries. This request refers
/// to an entry that no member has, so openraft keeps the vote and rejects the rest.
async fn promise(member: &Member, heir: AgentId, term: u64) -> Result<(), Status> {
    member.heard.calm(Instant::now());
    let nowhere = LogId::new(CommittedLeaderId::new(term + 1, heir.number()), u64::MAX / 2);
    let promise = AppendEntriesRequest::<Types> {
        vote: Vote::new(term + 1, heir.number()),
        prev_log_id: Some(nowhere),
        entries: Vec::new(),
        leader_commit: None,
    };
    match timeout(member.timing.hand_over(), member.raft.append_entries(promise)).await {
        Ok(Ok(AppendEntriesResponse::Conflict)) => Ok(()),
        Ok(Ok(_)) => Err(Status::failed_precondition("this agent has already voted for another candidate")),
        Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
        Err(_) => Err(Status::deadline_exceeded("timed out waiting for Raft")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_successor_answers_and_has_everything() {
        let id = AgentId::from_random;
        let at = |index| Some(LogId::new(CommittedLeaderId::new(1, 1), index));
        let mut metrics = Metrics::new_initial(id(1).number());
        metrics.replication = Some(BTreeMap::from([
            (id(1).number(), at(9)),
            (id(2).number(), at(8)),
            (id(3).number(), at(9)),
            (id(4).number(), at(9)),
            (id(5).number(), at(9)),
        ]));
        let roster = Roster { voters: [id(1), id(2), id(3), id(4)].into(), ..Roster::default() };
        let chosen =
            |silent: &[AgentId]| successor(&metrics, at(9), &roster, id(1), |id| !silent.contains(id));
        let able = [id(3), id(4)];
        assert!(chosen(&[]).is_some_and(|heir| able.contains(&heir)));
        assert_eq!(chosen(&[id(3)]), Some(id(4)));
        assert_eq!(chosen(&able), None, "the lagging voter and the learner are not eligible");
    }
}
