//! Membership changes on the leader: adding, updating, promoting, demoting and removing members (Raft thesis,
//! chapter 4). Voter changes use joint consensus (section 4.3).
//!
//! Each member is both a node in the Raft membership and a record in the state machine, which users see. A
//! joining member gets its node first, then its record. A departing member loses its record first, which bans
//! its ID, then its node. Both steps run under one lock, and if the leader dies between them, the next
//! leader's autopilot finishes the change. Every record therefore has a node, and only an explicit removal
//! bans an agent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::ChangeMembers;
use tokio::{
    sync::MutexGuard,
    time::{Instant, timeout, timeout_at},
};
use warren_core::{
    id::AgentId,
    state::{Accepted, Answer, Command, Level, MEMBERS_MAX, Proposal, Refusal, RequestId},
};

use crate::{
    commit::{denied, while_leading, write, write_own},
    error::ProposeError,
    member::Member,
    raft::{Roster, Seat},
    request::Denied,
};

/// Timeout for one membership change.
pub(crate) const CHANGE_DEADLINE: Duration = Duration::from_secs(5);

/// An agent that has asked to join the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Newcomer {
    pub(crate) agent: AgentId,
    pub(crate) seat: Seat,
    pub(crate) version: String,
    /// The highest feature level that the agent supports.
    pub(crate) level: Level,
}

/// Adds an agent as a learner (Raft thesis, section 4.2.1), or updates an existing member's address, name and
/// version. Does nothing if they are unchanged.
///
/// The inner error rejects an agent that was removed or is too old, or one that would exceed the group's size
/// limit.
pub(crate) async fn admit(
    member: &Arc<Member>,
    newcomer: &Newcomer,
    deadline: Instant,
) -> Result<Result<Roster, Refusal>, Denied> {
    let _changing = lock(member, deadline).await?;
    let Newcomer { agent, seat, version, level: known } = newcomer;
    if member.state().departed.contains(agent) {
        return Ok(Err(Refusal::Departed(*agent)));
    }
    // The lock keeps the autopilot from raising the level after this check.
    let level = member.state().level;
    if *known < level {
        return Ok(Err(Refusal::Outdated { known: *known, level }));
    }
    let mut seats = member.roster().seats;
    let (count, known) = (seats.len(), seats.remove(agent));
    if known.is_none() && count >= MEMBERS_MAX {
        return Ok(Err(Refusal::TooManyMembers(count)));
    }
    let seats = [(agent.number(), seat.clone())].into();
    match known {
        Some(known) if known == *seat => {}
        Some(_) => {
            tracing::info!(%agent, address = seat.address, "updating member address");
            commit(member, ChangeMembers::SetNodes(seats), deadline).await?;
        }
        None => {
            tracing::info!(%agent, name = seat.name, address = seat.address, "adding learner");
            commit(member, ChangeMembers::AddNodes(seats), deadline).await?;
        }
    }
    let state = member.state();
    let recorded = state.members.get(agent).is_some_and(|record| {
        record.name == seat.name && record.peer_address == seat.address && record.version == *version
    });
    if !recorded && let Err(refusal) = record(member, newcomer, deadline).await? {
        // A new leader may not have applied its whole log yet. Its autopilot will remove the node again.
        return Ok(Err(refusal));
    }
    Ok(Ok(member.roster()))
}

/// Commits a member's record to the state machine.
pub(crate) async fn record(
    member: &Arc<Member>,
    newcomer: &Newcomer,
    deadline: Instant,
) -> Result<Answer, Denied> {
    let Newcomer { agent, seat, version, .. } = newcomer.clone();
    let command = Command::Join { member: agent, name: seat.name, peer_address: seat.address, version };
    write_own(member, command, deadline).await
}

/// Permanently removes an agent, even one that has not joined yet. `author` is recorded as the requester.
pub(crate) async fn remove(
    member: &Arc<Member>,
    request: RequestId,
    author: &str,
    leaver: AgentId,
    deadline: Instant,
) -> Result<Answer, Denied> {
    let _changing = lock(member, deadline).await?;
    let roster = member.roster();
    may_go(member, &roster, leaver)?;
    let state = member.state();
    let answer = if state.departed.contains(&leaver) {
        Ok(Accepted { revision: state.revision })
    } else {
        let (author, command) = (author.to_owned(), Command::Leave { member: leaver });
        write(member, Proposal { request, author, through: None, at_ms: 0, command }, deadline).await?
    };
    if answer.is_ok() {
        tracing::info!(agent = %leaver, author, "agent permanently removed from the group");
        unseat(member, &roster, leaver, deadline).await?;
    }
    Ok(answer)
}

/// Removes an agent from the Raft membership, first as a voter and then as a learner. The caller must hold
/// the membership lock.
pub(crate) async fn unseat(
    member: &Member,
    roster: &Roster,
    leaver: AgentId,
    deadline: Instant,
) -> Result<(), Denied> {
    may_go(member, roster, leaver)?;
    if roster.voters.contains(&leaver) {
        tracing::info!(agent = %leaver, "removing voter");
        let change = ChangeMembers::RemoveVoters([leaver.number()].into());
        if leaver == member.me() {
            // The next leader removes the learner.
            return resign(member, change).await;
        }
        commit(member, change, deadline).await?;
    }
    if roster.seats.contains_key(&leaver) {
        tracing::info!(agent = %leaver, "removing learner");
        commit(member, ChangeMembers::RemoveNodes([leaver.number()].into()), deadline).await?;
    }
    Ok(())
}

/// Promotes a learner to voter.
pub(crate) async fn promote(member: &Member, learner: AgentId, deadline: Instant) -> Result<(), Denied> {
    tracing::info!(agent = %learner, "promoting learner to voter");
    commit(member, ChangeMembers::AddVoterIds([learner.number()].into()), deadline).await
}

/// Demotes a voter to learner, so that another member can take its place.
pub(crate) async fn demote(
    member: &Member,
    roster: &Roster,
    voter: AgentId,
    deadline: Instant,
) -> Result<(), Denied> {
    may_go(member, roster, voter)?;
    tracing::info!(agent = %voter, "demoting unreachable voter to learner");
    commit(member, ChangeMembers::RemoveVoters([voter.number()].into()), deadline).await
}

/// Completes a joint consensus that a previous leader started. A voter that it drops becomes a learner, and
/// its record decides whether it is removed afterward.
pub(crate) async fn end_joint(member: &Member, deadline: Instant) -> Result<(), Denied> {
    let membership = member.metrics().membership_config;
    let [_, .., goal] = membership.membership().get_joint_config().as_slice() else { return Ok(()) };
    commit(member, ChangeMembers::ReplaceAllVoters(goal.clone()), deadline).await
}

/// Serializes membership changes. A local lock is enough, because only the leader changes the membership.
async fn lock(member: &Member, deadline: Instant) -> Result<MutexGuard<'_, ()>, Denied> {
    let busy = |_| Denied::Final(ProposeError::Busy);
    timeout_at(deadline.min(Instant::now() + CHANGE_DEADLINE), member.changing.lock()).await.map_err(busy)
}

/// Commits a membership change. Voters that it drops stay as learners, including those dropped by an
/// unfinished change of a previous leader.
async fn commit(member: &Member, change: ChangeMembers<u64, Seat>, deadline: Instant) -> Result<(), Denied> {
    let deadline = deadline.min(Instant::now() + CHANGE_DEADLINE);
    let changing = member.write(member.raft.change_membership(change, true));
    let changed = while_leading(member, deadline, changing).await?;
    changed.map(drop).map_err(denied)
}

/// Commits a change that removes the leader's own vote (Raft thesis, section 4.2.2). Losing leadership along
/// the way is expected.
async fn resign(member: &Member, change: ChangeMembers<u64, Seat>) -> Result<(), Denied> {
    let changing = member.write(member.raft.change_membership(change, true));
    let changed = timeout(CHANGE_DEADLINE, changing).await;
    changed.map_err(|_| Denied::Final(ProposeError::Timeout))?.map(drop).map_err(denied)
}

fn may_go(member: &Member, roster: &Roster, leaver: AgentId) -> Result<(), Denied> {
    if !roster.voters.contains(&leaver) {
        return Ok(());
    }
    let rest = rest_keeps_quorum(roster, leaver, |rest| member.watched.in_touch(rest, member.me()));
    rest.map_err(Denied::Final)
}

/// Checks that a majority of the remaining voters is reachable once `leaver` is gone.
fn rest_keeps_quorum(
    roster: &Roster,
    leaver: AgentId,
    in_touch: impl Fn(&BTreeSet<AgentId>) -> usize,
) -> Result<(), ProposeError> {
    let rest: BTreeSet<_> = roster.voters.iter().copied().filter(|voter| *voter != leaver).collect();
    let in_touch = in_touch(&rest);
    if rest.is_empty() || in_touch < rest.len() / 2 + 1 {
        return Err(ProposeError::WouldLoseQuorum { voters: rest.len(), in_touch });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_never_goes_below_quorum() {
        let voters = |numbers: &[u64]| numbers.iter().map(|n| AgentId::from_random(*n)).collect();
        let roster = Roster { voters: voters(&[1, 2, 3]), ..Roster::default() };
        let leaver = AgentId::from_random(3);
        assert_eq!(rest_keeps_quorum(&roster, leaver, BTreeSet::len), Ok(()));
        let error = rest_keeps_quorum(&roster, leaver, |_| 1);
        assert_eq!(error, Err(ProposeError::WouldLoseQuorum { voters: 2, in_touch: 1 }));
        let last = Roster { voters: voters(&[3]), ..Roster::default() };
        assert!(rest_keeps_quorum(&last, leaver, BTreeSet::len).is_err());
    }
}
