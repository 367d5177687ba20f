//! Lets a new agent bootstrap a group again after every agent that had its Raft log is gone.
//!
//! The log lives on the members' disks and is lost with them, for example when a container has no volume.
//! Once the new group connects, the gateway restores its config from the checkpoint in the store.

use prost::Message;
use warren_api::v1::GroupSnapshot;
use warren_core::id::AgentId;
use warren_proxy::{checkpoint_store, registry::Registry};
use warren_store::{AgentRecord, Result, Store, clock::now_ms};

/// What an agent without a Raft log should do.
#[derive(Debug, Default)]
pub(super) struct FirstJoin {
    /// The epoch in which the agent bootstraps the group (0 for a new group), or `None` if it must join the other agents.
    pub(super) bootstrap_epoch: Option<u64>,
    /// The other agents that are known to have had the log and are not revoked.
    pub(super) log_holders: Vec<AgentId>,
}

/// Decides whether `agent`, which has no Raft log, bootstraps its group.
pub(super) async fn plan_first_join(
    registry: &Registry,
    store: &Store,
    agent: &AgentRecord,
) -> Result<FirstJoin> {
    let group = agent.group;
    let agents = store.agents().list_in_group(group).await?;
    // The view is deleted when an agent is chosen, and that agent may be swept before it has bootstrapped.
    let last_voters =
        registry.checkpoint_status(group).stored().map(|stored| stored.voter_set.voters.clone());
    let may_claim = may_replace(agent, &agents, |id| last_voters.iter().any(|voters| voters.contains(id)));
    if !(may_claim && store.bootstrap().claim(group, agent.id).await?) {
        let view = store.snapshots().get(group).await?;
        let view = view.and_then(|view| GroupSnapshot::decode(view.snapshot.as_slice()).ok());
        let members: Vec<AgentId> = match &view {
            Some(view) => view.members.iter().filter_map(|member| member.id.parse().ok()).collect(),
            None => {
                let mut summaries = store.snapshots().list_summaries().await?.into_iter();
                summaries
                    .find(|summary| summary.group == group)
                    .and_then(|found| found.bootstrap_agent)
                    .into_iter()
                    .collect()
            }
        };
        let active: Vec<_> =
            agents.iter().filter(|other| other.revoked_s.is_none()).map(|other| other.id).collect();
        let has_holder = active.iter().any(|id| members.contains(id));
        // Without a view, any other agent might have joined.
        let may_have_holder = view.is_none() && active.iter().any(|id| *id != agent.id);
        if members.is_empty()
            || has_holder
            || may_have_holder
            || !(may_claim && may_replace(agent, &agents, |id| members.contains(id)))
            || !store.bootstrap().rebootstrap(group, agent.id).await?
        {
            let log_holders =
                active.into_iter().filter(|id| *id != agent.id && members.contains(id)).collect();
            return Ok(FirstJoin { bootstrap_epoch: None, log_holders });
        }
    }
    checkpoint_store::load(registry, store, group).await?;
    let last_epoch = registry.checkpoint_status(group).stored().map(|stored| stored.voter_set.epoch);
    let ledger = store.epoch_grants().ledger(group).await?;
    let epoch = last_epoch.map_or(0, |last| ledger.next_epoch(last, now_ms()));
    Ok(FirstJoin { bootstrap_epoch: Some(epoch), log_holders: Vec::new() })
}

/// Returns whether `agent` may take the place of the log's former holders among `agents`.
///
/// No admin decides when ephemeral holders are swept. An agent with a stolen default token could wait for that
/// moment and get the group's config and sessions, so it needs an approval.
fn may_replace(agent: &AgentRecord, agents: &[AgentRecord], was_holder: impl Fn(&AgentId) -> bool) -> bool {
    agent.ephemeral
        || agent.may_join_by_relay()
        || !agents.iter().any(|other| other.history.is_swept && was_holder(&other.id))
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{test_agent_id, test_agent_record};

    use super::*;

    #[test]
    fn default_token_cannot_replace_swept_agents() {
        let new = test_agent_record(test_agent_id(2));
        let mut old = [AgentRecord { revoked_s: Some(1), ..test_agent_record(test_agent_id(1)) }];
        assert!(may_replace(&new, &old, |_| true), "an admin revoked the holder");
        old[0].history.is_swept = true;
        assert!(!may_replace(&new, &old, |_| true));
        assert!(may_replace(&new, &old, |_| false), "the swept agent had left the group");
        assert!(may_replace(&AgentRecord { ephemeral: true, ..new.clone() }, &old, |_| true));
        assert!(may_replace(&AgentRecord { approved_s: Some(1), ..new }, &old, |_| true));
    }
}
