//! Lets a new agent bootstrap a group again after every agent that had its Raft log is gone.
//!
//! The log lives on the members' disks and is lost with them, for example when a container has no volume.
//! Once the new group connects, the gateway restores its config from the checkpoint in the store.

use prost::Message;
use warren_api::v1::GroupSnapshot;
use warren_core::{id::AgentId, timing::Timing};
use warren_proxy::{
    checkpoint_store,
    registry::{CheckpointStatus, Registry},
    replacement::{last_members, may_replace},
};
use warren_store::{
    AgentRecord, Approval, Result, Store,
    clock::{now_ms, now_s},
};

/// What an agent without a Raft log should do.
#[derive(Debug, Default)]
pub(super) struct FirstJoin {
    /// The epoch in which the agent bootstraps the group (0 for a new group), or `None` if it must join the other agents.
    pub(super) bootstrap_epoch: Option<u64>,
    /// The other agents that are known to have had the log and are not revoked.
    pub(super) log_holders: Vec<AgentId>,
    /// No such agent is left, and this one may not replace them without an admin's approval.
    pub(super) needs_approval: bool,
}

/// Decides whether `agent`, which has no Raft log, bootstraps its group.
pub(super) async fn plan_first_join(
    registry: &Registry,
    store: &Store,
    agent: &AgentRecord,
) -> Result<FirstJoin> {
    let group = agent.group;
    let agents = store.agents().list_in_group(group).await?;
    // Until a restored store has caught up with the agents, their group looks new or abandoned.
    let status = registry.checkpoint_status(group);
    let log_holders = adopted_log_holders(&status, agent, &agents);
    if status.has_checkpoint_to_adopt() || !log_holders.is_empty() {
        return Ok(FirstJoin { log_holders, ..FirstJoin::default() });
    }
    // The view is deleted when an agent is chosen, and that agent may be swept before it has bootstrapped.
    let mut former = last_members(registry, group);
    if !(may_replace(agent, &agents, &former) && store.bootstrap().claim(group, agent.id).await?) {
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
            agents.iter().filter(|other| !other.is_revoked()).map(|other| other.id).collect();
        former.extend(&members);
        // If the store was restored, its view may predate the members that the checkpoint names.
        let log_holders: Vec<_> =
            active.iter().copied().filter(|id| *id != agent.id && former.contains(id)).collect();
        let has_holder = members.contains(&agent.id) || !log_holders.is_empty();
        // Without a view, any other agent might have joined.
        let may_have_holder = view.is_none() && active.iter().any(|id| *id != agent.id);
        let is_allowed = may_replace(agent, &agents, &former);
        if members.is_empty()
            || has_holder
            || may_have_holder
            || !is_allowed
            || !store.bootstrap().rebootstrap(group, agent.id).await?
        {
            let needs_approval = !is_allowed && !active.iter().any(|id| former.contains(id));
            return Ok(FirstJoin { bootstrap_epoch: None, log_holders, needs_approval });
        }
    }
    checkpoint_store::load(registry, store, group).await?;
    let last_epoch = registry.checkpoint_status(group).stored().map(|stored| stored.voter_set.epoch);
    let ledger = store.epoch_grants().ledger(group).await?;
    let epoch = last_epoch.map_or(0, |last| ledger.next_epoch(last, now_ms()));
    Ok(FirstJoin { bootstrap_epoch: Some(epoch), ..FirstJoin::default() })
}

/// Returns the other agents that a restored store had forgotten, and that may have the group's Raft log.
fn adopted_log_holders(
    status: &CheckpointStatus,
    agent: &AgentRecord,
    agents: &[AgentRecord],
) -> Vec<AgentId> {
    let may_have_log = |other: &&AgentRecord| match status.reports.get(&other.id) {
        Some(report) => !report.raft.voters.is_empty(),
        // It cannot report before it is approved. Ephemeral agents must be replaced without an admin.
        None if other.awaits_approval() && !other.ephemeral => true,
        None => {
            let admitted_s = match other.approval {
                Approval::Approved { at_s } => at_s.max(other.enrolled_s),
                Approval::NotRequired | Approval::Pending => other.enrolled_s,
            };
            now_s() < admitted_s + Timing::current().adoption_timeout.as_secs()
        }
    };
    let others = agents.iter().filter(|other| other.id != agent.id && !other.is_revoked());
    others.filter(|other| other.history.is_adopted).filter(may_have_log).map(|other| other.id).collect()
}
