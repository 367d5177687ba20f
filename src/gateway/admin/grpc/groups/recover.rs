//! Online recovery of a group that has lost a majority of its voters.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;
use warren_api::v1::{RecoverGroupRequest, RecoverGroupResponse, RecoveryCandidate};
use warren_core::{
    arbiter::{GroupEvidence, RecoveryChoice, RecoveryRefused},
    epoch_grant::{EpochGrant, GrantReason},
    id::AgentId,
};
use warren_proxy::epoch_grants::{GrantCase, GrantError};
use warren_store::{AgentRecord, Scope, Store};

use crate::{api::ScopedApi, error::Problem};

/// How long to wait for the other gateways to publish which agents they can reach.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for the whole request. Clients wait 10 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(9);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl ScopedApi {
    pub(super) async fn recover_group(
        &self,
        request: RecoverGroupRequest,
    ) -> Result<RecoverGroupResponse, Problem> {
        let started = Instant::now();
        let group = self.find_group(&request.group).await?;
        self.audit.set_scope(Scope::from(&group));
        let (registry, store) = (&self.context.registry, self.store.checked_for_group(&group)?);
        let agents = store.agents().list_in_group(group.id).await?;
        let (case, RecoveryChoice { survivor, is_behind }) = loop {
            let case = Box::new(GrantCase::load(registry, store, self.context.gateway, group.id).await?);
            let preferred = find_preferred(&request.agent, &agents, &case.evidence)?;
            let choice = case.evidence.plan_recovery(preferred)?;
            if case.evidence.is_complete {
                break (case, choice);
            }
            if started.elapsed() >= INQUIRY_TIMEOUT {
                let message = "another gateway has not said which of the group's agents it can reach; try again \
                               shortly";
                return Err(Problem::new(Code::Unavailable, "gateway_not_responding", message));
            }
            sleep(POLL_INTERVAL).await;
        };
        let evidence = &case.evidence;
        let members = agents.iter().filter(|agent| evidence.agreed.members.contains(&agent.id));
        let mut response = RecoverGroupResponse {
            recovered: false,
            survivor: survivor.to_string(),
            behind: is_behind,
            acknowledged_revision: evidence.agreed.revision,
            epoch: evidence.epoch(),
            agents: members.map(|agent| describe_agent(agent, evidence)).collect(),
        };
        if request.dry_run {
            return Ok(response);
        }
        let revision = evidence.report(survivor).map_or(0, |report| report.revision);
        if is_behind && !request.accept_loss {
            let message = format!(
                "agent {survivor} lacks changes that were acknowledged (it has config revision {revision} of {}); \
                 start an agent that has them, or accept their loss",
                evidence.agreed.revision
            );
            return Err(Problem::new(Code::FailedPrecondition, "survivor_behind", message));
        }
        let grant = case.issue(registry, store, survivor, GrantReason::Admin, 0).await?;
        self.audit.record_old_value(format_args!(
            "epoch {}, revision {}",
            response.epoch, evidence.agreed.revision
        ));
        let loss = if is_behind { ", loss accepted" } else { "" };
        self.audit.record_new_value(format_args!(
            "epoch {}, revision {revision}, only voter {survivor}{loss}",
            grant.epoch
        ));
        wait_until_active(store, &grant, started + RECOVERY_TIMEOUT).await?;
        self.wait_for_snapshot(group.id, |view| view.epoch >= grant.epoch).await;
        (response.recovered, response.epoch) = (true, grant.epoch);
        Ok(response)
    }
}

/// Resolves the agent that the request names, if any. Of several namesakes, a connected one is meant.
fn find_preferred(
    text: &str,
    agents: &[AgentRecord],
    evidence: &GroupEvidence,
) -> Result<Option<AgentId>, Problem> {
    if text.is_empty() {
        return Ok(None);
    }
    let named = agents.iter().filter(|agent| agent.name.as_str() == text || agent.id.to_string() == text);
    let (connected, offline): (Vec<AgentId>, Vec<AgentId>) =
        named.map(|agent| agent.id).partition(|agent| evidence.contacts.contains_key(agent));
    if connected.len() > 1 {
        let candidates: Vec<String> = connected.iter().map(ToString::to_string).collect();
        return Err(Problem::ambiguous("agent", text, &candidates));
    }
    connected.into_iter().chain(offline).next().map(Some).ok_or_else(|| Problem::not_found("agent", text))
}

fn describe_agent(agent: &AgentRecord, evidence: &GroupEvidence) -> RecoveryCandidate {
    let report = evidence.report(agent.id).cloned();
    let connected = report.is_some();
    let report = report.unwrap_or_default();
    RecoveryCandidate {
        id: agent.id.to_string(),
        name: agent.name.to_string(),
        voter: evidence.voters().contains(&agent.id),
        revoked: agent.is_revoked(),
        connected,
        revision: report.revision,
        epoch: report.epoch,
        last_log_term: report.raft.last_log_term,
        last_log_index: report.raft.last_log_index,
    }
}

async fn wait_until_active(store: &Store, grant: &EpochGrant, deadline: Instant) -> Result<(), Problem> {
    let survivor = grant.survivor;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let grants = store.epoch_grants().ledger(grant.group).await;
        let grants = grants.map_err(|error| Problem::from(error).after_possible_change())?;
        if grants.active_epoch() == grant.epoch {
            return Ok(());
        }
        if grants.pending.is_none_or(|pending| pending.grant != *grant) {
            let message = format!(
                "the recovery was canceled because the group regained quorum or agent {survivor} could not take \
                 over; check the group's status"
            );
            return Err(Problem::new(Code::Aborted, "recovery_canceled", message));
        }
    }
    let message =
        format!("agent {survivor} has not taken over yet, but may still do so; check the group's status");
    Err(Problem { maybe_applied: true, ..Problem::new(Code::DeadlineExceeded, "timeout", message) })
}

impl From<RecoveryRefused> for Problem {
    fn from(refused: RecoveryRefused) -> Self {
        let reason = match refused {
            RecoveryRefused::HasQuorum => "has_quorum",
            RecoveryRefused::NoSurvivor | RecoveryRefused::NotEligible(_) => "no_survivor",
        };
        Self::new(Code::FailedPrecondition, reason, refused.to_string())
    }
}

impl From<GrantError> for Problem {
    fn from(error: GrantError) -> Self {
        match error {
            GrantError::Store(error) => Self::from(error).after_possible_change(),
            other => Self::new(Code::Unavailable, "recovering", format!("{other}; try again shortly")),
        }
    }
}
