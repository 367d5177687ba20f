//! Decides which agents may take over a group whose members are all gone.
//!
//! A default registration token does not show that an agent is at the site. Reaching a member does, but no
//! member is left, and the agent that starts the next Raft log receives the group's config and sessions. It
//! therefore needs an admin's consent: an approval, a token option, or a token that was created after the
//! members had gone.

use std::collections::BTreeSet;

use warren_core::id::{AgentId, GroupId};
use warren_store::{AgentRecord, Result, Store};

use crate::registry::Registry;

/// How long after an agent has disconnected the store may still record it as seen, in seconds.
const LAST_SEEN_DELAY_S: u64 = 5;

/// Returns the agents that last had the group's Raft log, including revoked ones.
pub fn last_members(registry: &Registry, group: GroupId) -> BTreeSet<AgentId> {
    let status = registry.checkpoint_status(group);
    let voters = status.stored().into_iter().flat_map(|stored| &stored.voter_set.voters);
    voters.chain(status.agreed.iter().flat_map(|agreed| agreed.members.keys())).copied().collect()
}

/// Returns whether the group has had members, and none of them is connected to any gateway.
///
/// # Errors
///
/// Fails if the store cannot be read.
pub async fn are_members_offline(registry: &Registry, store: &Store, group: GroupId) -> Result<bool> {
    let members = last_members(registry, group);
    if members.is_empty() || members.iter().any(|id| registry.is_agent_connected(group, *id)) {
        return Ok(false);
    }
    Ok(!store.is_shared() || store.agents().connected_to_any_gateway().await?.is_disjoint(&members))
}

/// Returns whether `agent` may take the place of `members`. `agents` has the group's records.
pub fn may_replace(agent: &AgentRecord, agents: &[AgentRecord], members: &BTreeSet<AgentId>) -> bool {
    let were_gone_by = |token_s: u64| {
        agents.iter().filter(|other| members.contains(&other.id)).all(|member| {
            member.enrolled_s <= token_s
                && member.history.last_seen_s.is_none_or(|seen_s| seen_s <= token_s + LAST_SEEN_DELAY_S)
        })
    };
    members.is_empty()
        || members.contains(&agent.id)
        || agent.ephemeral
        || agent.may_join_by_relay()
        || agent.history.replacement_token_s.is_some_and(were_gone_by)
}

/// Records an agent's own report that it has its group's Raft log. If the group has no other first member,
/// that makes the agent the only voter, so it counts only from an agent that may replace the last members,
/// or that the store has forgotten.
///
/// # Errors
///
/// Fails if the store is unavailable.
pub async fn record_log_holder(registry: &Registry, store: &Store, agent: &AgentRecord) -> Result<()> {
    let members = last_members(registry, agent.group);
    if members.contains(&agent.id)
        || agent.history.is_adopted
        || may_replace(agent, &store.agents().list_in_group(agent.group).await?, &members)
    {
        store.bootstrap().mark_bootstrapped(agent.group, agent.id).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use warren_store::{
        AgentHistory, AgentState, Approval,
        testing::{test_agent_id, test_agent_record},
    };

    use super::*;

    #[test]
    fn replacement_needs_the_consent_of_an_admin() {
        let history = AgentHistory { last_seen_s: Some(100), ..AgentHistory::default() };
        let old = AgentRecord {
            state: AgentState::Revoked { at_s: 200 },
            history,
            ..test_agent_record(test_agent_id(1))
        };
        let new = || test_agent_record(test_agent_id(2));
        let with_token_from = |token_s| AgentRecord {
            history: AgentHistory { replacement_token_s: Some(token_s), ..AgentHistory::default() },
            ..new()
        };
        let table = [
            (new(), false),
            (with_token_from(99), true),
            // The member came back after this token was created.
            (with_token_from(50), false),
            (AgentRecord { ephemeral: true, ..new() }, true),
            (AgentRecord { allow_relay: true, ..new() }, true),
            (AgentRecord { approval: Approval::Approved { at_s: 1 }, ..new() }, true),
        ];
        let (members, agents) = (BTreeSet::from([old.id]), [old]);
        for (agent, expected) in table {
            assert_eq!(may_replace(&agent, &agents, &members), expected, "{agent:?}");
        }
        assert!(may_replace(&new(), &agents, &BTreeSet::new()), "the group is new");
        assert!(!may_replace(&new(), &[], &members), "the member's record was deleted");
    }
}
