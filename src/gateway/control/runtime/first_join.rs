//! Decides which agent starts a group's first Raft log, or the next one after every member is gone.
//!
//! The first log starts with an epoch grant too, so exactly one agent initializes it. Agents that
//! enroll later get a list of peers from the gateway, and contact them to join.
//!
//! A default registration token does not show that an agent is at the site. Reaching a member does,
//! but no member is left, and the agent that starts the next log receives the group's config and
//! sessions. It therefore needs an admin's consent: an approval, a token option, or a token that
//! was created after the members had gone.

use std::collections::BTreeSet;

use warren_core::{
    group::{epoch_grant::GrantReason, timing::Timing},
    id::AgentId,
};
use warren_store::{AgentRecord, Approval, Result, Store, clock::now_s};

use super::GroupHandle;
use crate::{Evidence, GroupController};

/// How long after an agent has disconnected the store may still record it as seen, in seconds.
const LAST_SEEN_DELAY_S: u64 = 5;
/// How often a grant is tried after other gateways have changed the site record.
const MAX_GRANT_ATTEMPTS: usize = 3;

/// What an agent without a Raft log should do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstJoin {
    /// Start the group's log in this epoch.
    Bootstrap(u64),
    /// Join the others. These agents are known to have had the log, and are not revoked.
    Join(Vec<AgentId>),
    /// No such agent is left, and this one may not replace them without an admin's approval.
    AwaitApproval,
}

impl GroupHandle {
    /// Decides what `agent`, which has no Raft log, should do. `store` is the request's handle.
    pub async fn plan_first_join(&self, store: &Store, agent: &AgentRecord) -> Result<FirstJoin> {
        for _ in 0..MAX_GRANT_ATTEMPTS {
            self.refresh().await?;
            let agents = self.store().agents().list_in_group(self.id).await?;
            let evidence = self.read(GroupController::evidence);

            let former: BTreeSet<_> = evidence.site.membership.agents().collect();
            let bootstrap = evidence
                .site
                .pending_grant()
                .filter(|grant| grant.reason == GrantReason::Bootstrap);
            let holders: Vec<_> = agents
                .iter()
                .filter(|peer| {
                    let has_log = former.contains(&peer.id)
                        || bootstrap.is_some_and(|grant| grant.seed == peer.id)
                        || may_have_unknown_log(peer, &evidence);
                    peer.id != agent.id && !peer.is_revoked() && has_log
                })
                .map(|peer| peer.id)
                .collect();

            // A member that has lost its log is recovered like any other, over its tunnel.
            if !holders.is_empty() || former.contains(&agent.id) {
                return Ok(FirstJoin::Join(holders));
            }
            if !may_replace(agent, &agents, &former) {
                return Ok(FirstJoin::AwaitApproval);
            }

            // A seed that asks again gets a later epoch, because others may have joined the log
            // that it has lost.
            if let Some(grant) = self
                .grant(store, agent.id, GrantReason::Bootstrap, &evidence)
                .await?
            {
                return Ok(FirstJoin::Bootstrap(grant.epoch));
            }
        }
        Ok(FirstJoin::Join(Vec::new()))
    }

    /// Returns whether the group has had members, and none of them is connected to any gateway.
    pub async fn are_members_offline(&self) -> Result<bool> {
        let members: BTreeSet<_> =
            self.read(|controller| controller.site().membership.agents().collect());
        if members.is_empty()
            || members
                .iter()
                .any(|id| self.services.registry.is_agent_connected(self.id, *id))
        {
            return Ok(false);
        }
        Ok(!self.store().is_shared()
            || self
                .store()
                .connected_agents()
                .filter_connected(members.into_iter().collect())
                .await?
                .is_empty())
    }
}

/// Returns the agents that have a Raft log of their own, and may continue the group with it.
pub(super) async fn list_replacements(handle: &GroupHandle) -> Result<BTreeSet<AgentId>> {
    let agents = handle.store().agents().list_in_group(handle.id).await?;
    let evidence = handle.read(GroupController::evidence);
    let former = evidence.site.membership.agents().collect();
    let allowed = agents.iter().filter(|agent| {
        let has_log = evidence
            .report(agent.id)
            .is_some_and(|report| report.epoch > 0);
        has_log
            && agent.is_admitted()
            && (agent.history.is_adopted || may_replace(agent, &agents, &former))
    });
    Ok(allowed.map(|agent| agent.id).collect())
}

/// Returns whether an agent that is not a known member may have the group's log. Until a restored
/// store has caught up with the agents, their group looks new or abandoned.
fn may_have_unknown_log(agent: &AgentRecord, evidence: &Evidence) -> bool {
    let is_adopted = agent.history.is_adopted;
    if let Some(report) = evidence.report(agent.id) {
        return !report.raft.voters.is_empty()
            && (is_adopted || evidence.site.membership.set.epoch == 0);
    }
    let admitted_s = match agent.approval {
        Approval::Approved { at_s } => at_s.max(agent.enrolled_s),
        Approval::NotRequired | Approval::Pending => agent.enrolled_s,
    };
    // It cannot report before it is approved. Ephemeral agents must be replaced without an admin.
    let is_waiting = agent.awaits_approval() && !agent.ephemeral;
    is_adopted
        && (is_waiting || now_s() < admitted_s + Timing::current().adoption_timeout.as_secs())
}

/// Returns whether `agent` may take the place of `members`. `agents` has the group's records.
fn may_replace(agent: &AgentRecord, agents: &[AgentRecord], members: &BTreeSet<AgentId>) -> bool {
    if members.is_empty() || members.contains(&agent.id) || agent.may_join_by_relay() {
        return true;
    }

    let records: Vec<_> = agents
        .iter()
        .filter(|record| members.contains(&record.id))
        .collect();
    if agent.ephemeral {
        let keyed: Vec<_> = records
            .iter()
            .filter(|member| member.history.proven_site_key.is_some())
            .collect();
        if keyed.is_empty() || keyed.iter().any(|member| agent.has_site_key_of(member)) {
            return true;
        }
    }

    // A replacement token counts only for members that were already gone when it was created.
    let Some(token_s) = agent.history.replacement_token_s else {
        return false;
    };
    records.iter().all(|member| {
        member.enrolled_s <= token_s
            && member
                .history
                .last_seen_s
                .is_none_or(|seen_s| seen_s <= token_s + LAST_SEEN_DELAY_S)
    })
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
        let history = AgentHistory {
            last_seen_s: Some(100),
            ..AgentHistory::default()
        };
        let old = AgentRecord {
            state: AgentState::Revoked { at_s: 200 },
            history,
            ..test_agent_record(test_agent_id(1))
        };
        let new = || test_agent_record(test_agent_id(2));
        let with_token_from = |token_s| AgentRecord {
            history: AgentHistory {
                replacement_token_s: Some(token_s),
                ..AgentHistory::default()
            },
            ..new()
        };
        let table = [
            (new(), false),
            (with_token_from(99), true),
            // The member came back after this token was created.
            (with_token_from(50), false),
            (
                AgentRecord {
                    ephemeral: true,
                    ..new()
                },
                true,
            ),
            (
                AgentRecord {
                    allow_relay: true,
                    ..new()
                },
                true,
            ),
            (
                AgentRecord {
                    approval: Approval::Approved { at_s: 1 },
                    ..new()
                },
                true,
            ),
        ];
        let members = BTreeSet::from([old.id]);
        let agents = [old];
        for (agent, expected) in table {
            assert_eq!(
                may_replace(&agent, &agents, &members),
                expected,
                "{agent:?}"
            );
        }
        assert!(
            may_replace(&new(), &agents, &BTreeSet::new()),
            "the group is new"
        );
        assert!(
            !may_replace(&new(), &[], &members),
            "the member's record was deleted"
        );
    }
}
