//! Online recovery of a group that has lost a majority of its voters.

use tokio::time::Instant;
use tonic::Code;
use warren_api::v1::{RecoverGroupRequest, RecoverGroupResponse, RecoveryCandidate};
use warren_control::{Evidence, GroupController};
use warren_core::{group::epoch_grant::GrantReason, id::AgentId};
use warren_problem::Problem;
use warren_store::AgentRecord;

use crate::api::ScopedApi;

pub(super) async fn recover_group(
    api: ScopedApi,
    request: RecoverGroupRequest,
) -> Result<RecoverGroupResponse, Problem> {
    let started = Instant::now();
    let group = api.find_group(&request.group).await?;
    let agents = api.store.agents_in(&group).await?;
    let handle = api.context.control.group(group.id);

    handle
        .wait_until(
            started + api.context.timeouts.recovery_inquiry,
            |controller| {
                let evidence = controller.evidence();
                evidence.is_complete || evidence.has_quorum()
            },
        )
        .await;
    let evidence = handle.read(GroupController::evidence);
    let seed = evidence.admin_seed(find_preferred(&request.agent, &agents, &evidence)?)?;
    if !evidence.is_complete {
        let message = "another gateway has not said which of the group's agents it can reach; try again shortly";
        return Err(Problem::unavailable("gateway_not_responding", message));
    }

    let installed = handle.read(GroupController::installed_revision);
    let members = agents
        .iter()
        .filter(|agent| evidence.site.membership.contains(agent.id));
    let plan = RecoverGroupResponse {
        recovered: false,
        survivor: seed.to_string(),
        behind: evidence
            .report(seed)
            .is_some_and(|report| report.replicated_config.revision < installed),
        acknowledged_revision: installed,
        epoch: evidence.site.membership.set.epoch,
        agents: members
            .map(|agent| describe_agent(agent, &evidence))
            .collect(),
    };
    if request.dry_run {
        return Ok(plan);
    }

    api.audit
        .record_old_value(format_args!("epoch {}", plan.epoch));
    let store = api.store.checked_for_group(&group)?;
    let Some(grant) = handle
        .grant(store, seed, GrantReason::Admin, &evidence)
        .await?
    else {
        let message = "the group changed while its recovery was being prepared; try again shortly";
        return Err(Problem::unavailable("recovering", message));
    };

    let has_started = handle
        .wait_until(started + api.context.timeouts.recovery, |controller| {
            controller.site().membership.set.epoch >= grant.epoch
        })
        .await;
    if !has_started {
        let message = format!(
            "agent {seed} has not taken over yet, but may still do so; check the group's status"
        );
        return Err(Problem {
            maybe_applied: true,
            ..Problem::new(Code::DeadlineExceeded, "timeout", message)
        });
    }

    Ok(RecoverGroupResponse {
        recovered: true,
        epoch: grant.epoch,
        ..plan
    })
}

/// Resolves the agent that the request names, if any. Of several namesakes, a connected one is
/// meant.
fn find_preferred(
    text: &str,
    agents: &[AgentRecord],
    evidence: &Evidence,
) -> Result<Option<AgentId>, Problem> {
    if text.is_empty() {
        return Ok(None);
    }

    let named = agents
        .iter()
        .filter(|agent| agent.name.as_str() == text || agent.id.to_string() == text);
    let (connected, offline): (Vec<AgentId>, Vec<AgentId>) = named
        .map(|agent| agent.id)
        .partition(|agent| evidence.contacts.contains_key(agent));
    if connected.len() > 1 {
        let candidates: Vec<String> = connected.iter().map(ToString::to_string).collect();
        return Err(Problem::ambiguous("agent", text, &candidates));
    }

    match connected.first().or(offline.first()) {
        Some(agent) => Ok(Some(*agent)),
        None => Err(Problem::not_found("agent", text)),
    }
}

fn describe_agent(agent: &AgentRecord, evidence: &Evidence) -> RecoveryCandidate {
    let report = evidence.report(agent.id).cloned();
    let connected = report.is_some();
    let report = report.unwrap_or_default();
    RecoveryCandidate {
        id: agent.id.to_string(),
        name: agent.name.to_string(),
        voter: evidence.site.membership.set.voters.contains(&agent.id),
        revoked: agent.is_revoked(),
        connected,
        revision: report.config.revision,
        epoch: report.epoch,
        last_log_term: report.raft.last_log_term,
        last_log_index: report.raft.last_log_index,
    }
}
