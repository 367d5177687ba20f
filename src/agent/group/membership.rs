//! Membership changes on the leader: adding, updating, promoting, demoting and removing members
//! (Raft thesis, chapter 4). Each change adds or removes at most one voter, so it is one log entry
//! and needs no joint consensus (section 4.1).
//!
//! Each member is both a node in the Raft membership and a record in the state machine, which users
//! see. A joining member gets its node first, then its record. A departing member loses its record
//! first, which bans its ID, then its node. Both steps run under one lock, and if the leader dies
//! between them, the next leader's autopilot finishes the change. Every record therefore has a
//! node, and only an explicit removal bans an agent.

pub(crate) mod autopilot;
pub(crate) mod join;
pub(crate) mod recover;

use std::{collections::BTreeSet, sync::Arc};

use openraft::ChangeMembers;
use tokio::{
    sync::MutexGuard,
    time::{Instant, timeout, timeout_at},
};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::state::{
        AppliedProposal, GroupCommand, MAX_GROUP_MEMBERS, ProposalRejection, ProposalResult,
    },
    id::AgentId,
};

use crate::{
    error::ProposeError,
    local_member_state::LocalMember,
    proposals::{
        commit::{await_while_leader, commit_own_command, map_write_error},
        leader_message_types::LeaderError,
    },
    raft::types::{RaftMembership, RaftNode},
};

/// An agent that has asked to join the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JoiningMember {
    pub(crate) agent: AgentId,
    pub(crate) node: RaftNode,
    pub(crate) version: String,
    /// The highest feature level that the agent supports.
    pub(crate) level: FeatureLevel,
}

/// Adds an agent as a learner (Raft thesis, section 4.2.1), or updates an existing member's
/// address, name and version. Does nothing if they are unchanged. A voter that returns with another
/// log is demoted first.
///
/// The inner error rejects an agent that was removed or is too old, or one that would exceed the
/// group's size limit.
pub(crate) async fn add_member(
    member: &Arc<LocalMember>,
    joining: &JoiningMember,
    deadline: Instant,
) -> Result<Result<RaftMembership, ProposalRejection>, LeaderError> {
    let _guard = lock_membership(member, deadline).await?;
    let JoiningMember {
        agent,
        node,
        version,
        level: known,
    } = joining;
    if member.state().departed.contains(agent) {
        return Ok(Err(ProposalRejection::Departed(*agent)));
    }

    // The lock keeps the autopilot from raising the level after this check.
    let level = member.state().level;
    if *known < level {
        return Ok(Err(ProposalRejection::Outdated {
            known: *known,
            level,
        }));
    }

    let mut nodes = member.membership().nodes;
    let count = nodes.len();
    let existing = nodes.remove(agent);
    if existing.is_none() && count >= MAX_GROUP_MEMBERS {
        return Ok(Err(ProposalRejection::TooManyMembers(count)));
    }

    let nodes = [(agent.number(), node.clone())].into();
    match existing {
        // An earlier attempt may have added the node but not the record, so this goes on to check
        // the record.
        Some(existing) if existing == *node => {}
        Some(existing) => {
            // An unknown log ID, as after a quorum recovery, is no sign of a lost log.
            if [RaftNode::UNKNOWN_LOG, node.log_id].contains(&existing.log_id) {
                tracing::info!(%agent, address = node.address, "updating member address");
            } else {
                // Demote first. Listing the new log ID admits the log, and a voter that has
                // forgotten its votes could then vote twice in one term.
                demote_voter_without_log(member, *agent, deadline).await?;
                tracing::info!(%agent, address = node.address, "member has a new Raft log, adding it as a learner");
            }
            commit_membership_change(member, ChangeMembers::SetNodes(nodes), deadline).await?;
        }
        None => {
            tracing::info!(%agent, name = node.name, address = node.address, "adding learner");
            commit_membership_change(member, ChangeMembers::AddNodes(nodes), deadline).await?;
        }
    }

    let state = member.state();
    let recorded = state.members.get(agent).is_some_and(|existing| {
        existing.name == node.name
            && existing.peer_address == node.address
            && existing.version == *version
    });
    if !recorded && let Err(rejection) = write_member_record(member, joining, deadline).await? {
        // A new leader may not have applied its whole log yet. Its autopilot will remove the node
        // again.
        return Ok(Err(rejection));
    }

    Ok(Ok(member.membership()))
}

/// Demotes `agent` if it is a voter. It has forgotten its votes, so the others must form a quorum
/// without it.
async fn demote_voter_without_log(
    member: &LocalMember,
    agent: AgentId,
    deadline: Instant,
) -> Result<(), LeaderError> {
    let mut membership = member.membership();
    let voters = membership.voters.len();
    let majority = membership.majority();
    if !membership.voters.remove(&agent) {
        return Ok(());
    }

    let reachable = member
        .peers
        .count_responsive(&membership.voters, member.me());
    if reachable < majority {
        return Err(LeaderError::Failed(ProposeError::NoQuorum {
            voters,
            reachable,
            sent: false,
        }));
    }

    commit_membership_change(
        member,
        ChangeMembers::RemoveVoters([agent.number()].into()),
        deadline,
    )
    .await
}

/// Commits a member's record to the state machine.
pub(crate) async fn write_member_record(
    member: &Arc<LocalMember>,
    joining: &JoiningMember,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    let JoiningMember {
        agent,
        node,
        version,
        ..
    } = joining.clone();
    let command = GroupCommand::Join {
        member: agent,
        name: node.name,
        peer_address: node.address,
        version,
    };
    commit_own_command(member, command, deadline).await
}

/// Permanently removes an agent, even one that has not joined yet.
pub(crate) async fn remove_member(
    member: &Arc<LocalMember>,
    leaver: AgentId,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    let _guard = lock_membership(member, deadline).await?;
    let membership = member.membership();
    // `remove_raft_node` checks this too, but only after the ban, which cannot be undone.
    check_removal_keeps_quorum(member, &membership, leaver)?;

    let state = member.state();
    // An earlier attempt may have committed the ban and left the node, which still has to go.
    let result = if state.departed.contains(&leaver) {
        Ok(AppliedProposal {
            config: state.signed_config.version(),
            previous_revision: state.revision,
        })
    } else {
        commit_own_command(member, GroupCommand::Leave { member: leaver }, deadline).await?
    };

    if result.is_ok() {
        tracing::info!(agent = %leaver, "agent permanently removed from the group");
        remove_raft_node(member, &membership, leaver, deadline).await?;
    }
    Ok(result)
}

/// Removes an agent from the Raft membership, first as a voter and then as a learner. The caller
/// must hold the membership lock.
pub(crate) async fn remove_raft_node(
    member: &LocalMember,
    membership: &RaftMembership,
    leaver: AgentId,
    deadline: Instant,
) -> Result<(), LeaderError> {
    check_removal_keeps_quorum(member, membership, leaver)?;

    if membership.voters.contains(&leaver) {
        tracing::info!(agent = %leaver, "removing voter");
        let change = ChangeMembers::RemoveVoters([leaver.number()].into());
        if leaver == member.me() {
            // This member leads on as a learner, until its autopilot removes it.
            return commit_self_demotion(member, change).await;
        }
        commit_membership_change(member, change, deadline).await?;
    }

    if membership.nodes.contains_key(&leaver) {
        tracing::info!(agent = %leaver, "removing learner");
        commit_membership_change(
            member,
            ChangeMembers::RemoveNodes([leaver.number()].into()),
            deadline,
        )
        .await?;
    }

    Ok(())
}

/// Promotes a learner to voter.
pub(crate) async fn promote_learner(
    member: &LocalMember,
    learner: AgentId,
    deadline: Instant,
) -> Result<(), LeaderError> {
    tracing::info!(agent = %learner, "promoting learner to voter");
    commit_membership_change(
        member,
        ChangeMembers::AddVoterIds([learner.number()].into()),
        deadline,
    )
    .await
}

/// Demotes a voter to learner, so that another member can take its place.
pub(crate) async fn demote_voter(
    member: &LocalMember,
    membership: &RaftMembership,
    voter: AgentId,
    deadline: Instant,
) -> Result<(), LeaderError> {
    check_removal_keeps_quorum(member, membership, voter)?;
    tracing::info!(agent = %voter, "demoting unreachable voter to learner");
    commit_membership_change(
        member,
        ChangeMembers::RemoveVoters([voter.number()].into()),
        deadline,
    )
    .await
}

/// Serializes membership changes. A local lock is enough, because only the leader changes the
/// membership.
async fn lock_membership(
    member: &LocalMember,
    deadline: Instant,
) -> Result<MutexGuard<'_, ()>, LeaderError> {
    let deadline = deadline.min(Instant::now() + member.timeouts.membership_change);
    timeout_at(deadline, member.membership_lock.lock())
        .await
        .map_err(|_| LeaderError::Failed(ProposeError::Busy))
}

/// Commits a Raft membership change. Any voter that loses its vote stays in the group as a learner.
async fn commit_membership_change(
    member: &LocalMember,
    change: ChangeMembers<u64, RaftNode>,
    deadline: Instant,
) -> Result<(), LeaderError> {
    let deadline = deadline.min(Instant::now() + member.timeouts.membership_change);
    let changing = member.raft.change_membership(change, true);
    let changed = await_while_leader(member, deadline, changing).await?;
    changed.map(drop).map_err(map_write_error)
}

/// Commits a change that removes the leader's own vote (Raft thesis, section 4.2.2).
async fn commit_self_demotion(
    member: &LocalMember,
    change: ChangeMembers<u64, RaftNode>,
) -> Result<(), LeaderError> {
    let changing = member.raft.change_membership(change, true);
    let changed = timeout(member.timeouts.membership_change, changing).await;
    changed
        .map_err(|_| LeaderError::Failed(ProposeError::Timeout))?
        .map(drop)
        .map_err(map_write_error)
}

fn check_removal_keeps_quorum(
    member: &LocalMember,
    membership: &RaftMembership,
    leaver: AgentId,
) -> Result<(), LeaderError> {
    if !membership.voters.contains(&leaver) {
        return Ok(());
    }

    check_remaining_quorum(membership, leaver, |voters| {
        member.peers.count_responsive(voters, member.me())
    })
    .map_err(LeaderError::Failed)
}

/// Checks that a majority of the remaining voters is reachable once `leaver` is gone.
fn check_remaining_quorum(
    membership: &RaftMembership,
    leaver: AgentId,
    reachable: impl Fn(&BTreeSet<AgentId>) -> usize,
) -> Result<(), ProposeError> {
    let remaining: BTreeSet<_> = membership
        .voters
        .iter()
        .copied()
        .filter(|voter| *voter != leaver)
        .collect();
    let reachable = reachable(&remaining);

    // Raft uses a membership as soon as it is appended. Without a majority of the remaining voters,
    // the group could commit neither this change nor one that reverts it.
    if remaining.is_empty() || reachable < remaining.len() / 2 + 1 {
        return Err(ProposeError::WouldLoseQuorum {
            voters: remaining.len(),
            reachable,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_that_loses_quorum_is_rejected() {
        let voters = |numbers: &[u64]| numbers.iter().map(|n| AgentId::from_random(*n)).collect();
        let membership = RaftMembership {
            voters: voters(&[1, 2, 3]),
            ..RaftMembership::default()
        };
        let leaver = AgentId::from_random(3);
        assert_eq!(
            check_remaining_quorum(&membership, leaver, BTreeSet::len),
            Ok(())
        );
        let error = check_remaining_quorum(&membership, leaver, |_| 1);
        assert_eq!(
            error,
            Err(ProposeError::WouldLoseQuorum {
                voters: 2,
                reachable: 1
            })
        );
        let last = RaftMembership {
            voters: voters(&[3]),
            ..RaftMembership::default()
        };
        assert!(check_remaining_quorum(&last, leaver, BTreeSet::len).is_err());
    }
}
