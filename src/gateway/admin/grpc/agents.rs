//! The `Agents` service: inspects, configures, approves and revokes agents.

use tonic::{Code, Request, Response, Status};
use tracing::info;
use warren_api::{
    convert::{self, SnapshotMember},
    time,
    v1::{
        Agent, AgentLog, ApproveAgentRequest, ApproveAgentResponse, ChangeResponse, DrillAgentRequest,
        DrillAgentResponse, GetAgentLogRequest, GetAgentRequest, ListAgentsRequest, ListAgentsResponse,
        RemoveMember, RevokeAgentRequest, RevokeAgentResponse, SetAgentAdminStateRequest,
        SetAgentTierRequest, SetAgentWeightRequest, SetIntent, SetTier, SetWeight, agents_server::Agents,
        change_request::Command,
    },
};
use warren_core::state::{Intent, TIER_MAX, WEIGHT_MAX};
use warren_store::{AgentRecord, GroupRecord, Scope, clock::now_s};
use warren_tunnel::CloseReason;

use super::Services;
use crate::{
    api::{Api, status::Gathered},
    auth::Actor,
    error::Problem,
    peers::forward::{self, Asked},
};

mod drill;
mod list;
mod log;

#[tonic::async_trait]
impl Agents for Services {
    async fn list(
        &self,
        request: Request<ListAgentsRequest>,
    ) -> Result<Response<ListAgentsResponse>, Status> {
        let api = self.api(&request)?;
        // For a single group, the forwarding middleware has already tried the peer gateways.
        let asked = Asked::of(&request).filter(|_| request.get_ref().group.is_empty());
        Ok(Response::new(api.list_agents(asked, request.into_inner()).await?))
    }

    async fn get(&self, request: Request<GetAgentRequest>) -> Result<Response<Agent>, Status> {
        let api = self.api(&request)?;
        let agent = api.find_agent(&request.into_inner().agent).await?;
        let gathered = api.gather(api.group_of(&agent).await?).await?;
        Ok(Response::new(shown(&gathered, &agent)))
    }

    async fn set_admin_state(
        &self,
        request: Request<SetAgentAdminStateRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: SetAgentAdminStateRequest| async move {
            let intent = convert::read_intent(asked.admin_state)
                .map_err(|_| Problem::field("admin_state", "expected one of: enabled, draining, disabled"))?;
            let (agent, group) = api.find_member(&asked.agent).await?;
            if intent != Intent::Enabled && !asked.force {
                api.guard_last(&group, &agent).await?;
            }
            api.note_member(
                &agent,
                "admin_state",
                |member| member.intent.as_str().to_owned(),
                intent.as_str(),
            );
            let command =
                SetIntent { member: agent.id.to_string(), intent: asked.admin_state, force: asked.force };
            let revision = api.propose(&group, &actor, Command::Intent(command)).await?;
            // Wait until this gateway routes new sessions according to the new admin state.
            let fits = |view: &convert::Snapshot| {
                view.members.get(&agent.id).is_some_and(|member| member.intent == intent)
            };
            api.until_seen(group.id, fits).await;
            Ok(ChangeResponse { revision })
        };
        let subject = |asked: &SetAgentAdminStateRequest| {
            let intent = convert::read_intent(asked.admin_state).map_or("?", |intent| intent.as_str());
            format!("{} {intent}{}", asked.agent, if asked.force { " (forced)" } else { "" })
        };
        self.change(request, "agents.set-admin-state", work, subject).await
    }

    async fn get_log(&self, request: Request<GetAgentLogRequest>) -> Result<Response<AgentLog>, Status> {
        let api = self.api(&request)?;
        Ok(Response::new(api.log_of(request.into_inner()).await?))
    }

    async fn set_weight(
        &self,
        request: Request<SetAgentWeightRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: SetAgentWeightRequest| async move {
            if asked.weight == 0 || asked.weight > WEIGHT_MAX.into() {
                let message = format!("must be between 1 and {WEIGHT_MAX}");
                return Err(Problem::field("weight", message).with_reason("invalid_weight"));
            }
            let (agent, group) = api.find_member(&asked.agent).await?;
            api.note_member(&agent, "weight", |member| member.weight.to_string(), &asked.weight.to_string());
            let command = SetWeight { member: agent.id.to_string(), weight: asked.weight };
            let revision = api.propose(&group, &actor, Command::Weight(command)).await?;
            Ok(ChangeResponse { revision })
        };
        self.change(request, "agents.set-weight", work, |asked| format!("{} {}", asked.agent, asked.weight))
            .await
    }

    async fn set_tier(
        &self,
        request: Request<SetAgentTierRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: SetAgentTierRequest| async move {
            if asked.tier > TIER_MAX.into() {
                let message = format!("must be between 0 and {TIER_MAX}");
                return Err(Problem::field("tier", message).with_reason("invalid_tier"));
            }
            let (agent, group) = api.find_member(&asked.agent).await?;
            api.note_member(&agent, "tier", |member| member.tier.to_string(), &asked.tier.to_string());
            let command = SetTier { member: agent.id.to_string(), tier: asked.tier };
            let revision = api.propose(&group, &actor, Command::Tier(command)).await?;
            Ok(ChangeResponse { revision })
        };
        self.change(request, "agents.set-tier", work, |asked| format!("{} {}", asked.agent, asked.tier)).await
    }

    async fn drill(
        &self,
        request: Request<DrillAgentRequest>,
    ) -> Result<Response<DrillAgentResponse>, Status> {
        let (others, is_passed_on) = (Asked::of(&request), forward::is_passed_on(&request));
        let work = |api: Api, _, asked| async move { api.drill(others, is_passed_on, asked).await };
        let subject = |asked: &DrillAgentRequest| match asked.duration.map_or(0, |duration| duration.seconds)
        {
            0 => format!("{} (stopped)", asked.agent),
            seconds => {
                format!(
                    "{} ({} for {seconds}s)",
                    asked.agent,
                    if asked.disconnect { "disconnected" } else { "drained" }
                )
            }
        };
        self.change(request, "agents.drill", work, subject).await
    }

    async fn approve(
        &self,
        request: Request<ApproveAgentRequest>,
    ) -> Result<Response<ApproveAgentResponse>, Status> {
        let work = |api: Api, actor: Actor, asked: ApproveAgentRequest| async move {
            let agent = api.find_agent(&asked.agent).await?;
            let group = api.group_of(&agent).await?;
            if api.records.within(&Scope::from(&group))?.agents().approve(agent.id, now_s()).await? {
                info!(agent = %agent.id, name = %agent.name, actor = actor.0.label(), "agent approved");
                return Ok(ApproveAgentResponse {});
            }
            // Reload the record, which another admin may have changed meanwhile.
            let now = api.records.agent(agent.id).await?.unwrap_or(agent);
            let (reason, message) = match now {
                AgentRecord { id, revoked_s: Some(_), .. } => {
                    ("revoked", format!("agent {id} has been revoked"))
                }
                AgentRecord { id, approved_s: None, .. } => {
                    ("not_pending_approval", format!("agent {id} does not need approval"))
                }
                // Approving an agent twice is not an error.
                AgentRecord { .. } => return Ok(ApproveAgentResponse {}),
            };
            Err(Problem::new(Code::FailedPrecondition, reason, message))
        };
        self.change(request, "agents.approve", work, |asked| asked.agent.clone()).await
    }

    async fn revoke(
        &self,
        request: Request<RevokeAgentRequest>,
    ) -> Result<Response<RevokeAgentResponse>, Status> {
        let work = |api: Api, actor, asked: RevokeAgentRequest| async move {
            let agent = api.find_agent(&asked.agent).await?;
            if !asked.force {
                api.guard_last(&api.group_of(&agent).await?, &agent).await?;
            }
            api.revoke_agent(&actor, agent).await
        };
        let subject = |asked: &RevokeAgentRequest| {
            format!("{}{}", asked.agent, if asked.force { " (forced)" } else { "" })
        };
        self.change(request, "agents.revoke", work, subject).await
    }
}

impl Api {
    /// Revokes the agent in the store and closes its tunnels, then asks the group to remove it.
    ///
    /// The removal can fail for lack of a quorum. Revoking the agent again retries it.
    async fn revoke_agent(&self, actor: &Actor, agent: AgentRecord) -> Result<RevokeAgentResponse, Problem> {
        let group = self.group_of(&agent).await?;
        self.records.within(&Scope::from(&group))?.agents().revoke(agent.id, now_s()).await?;
        let cut = self.context.registry.cut_agent(group.id, agent.id, CloseReason::Revoked);
        info!(agent = %agent.id, group = group.label(), actor = actor.0.label(), closed_tunnels = cut, "agent revoked");
        // Also needed for an agent that has not joined yet. While its certificate is valid, it could still
        // join through a member that has not learned of the revocation.
        let command = Command::Remove(RemoveMember { member: agent.id.to_string() });
        let removal_error = match self.propose(&group, actor, command).await {
            Ok(_) => String::new(),
            Err(problem) if problem.reason == "agent_not_in_group" => String::new(),
            Err(problem) => problem.message,
        };
        Ok(RevokeAgentResponse { removal_error })
    }

    /// Fails if `agent` is the last one in its group that accepts sessions. The group has a similar check,
    /// but cannot see tunnels.
    async fn guard_last(&self, group: &GroupRecord, agent: &AgentRecord) -> Result<(), Problem> {
        let gathered = self.gather(group.clone()).await?;
        let another_serves =
            gathered.agents.iter().any(|other| other.id != agent.id && gathered.serves(other.id));
        if !gathered.serves(agent.id) || another_serves {
            return Ok(());
        }
        let message = format!(
            "agent `{}` ({}) is the last available agent in its group; without it, new sessions would fail",
            agent.name, agent.id
        );
        Err(Problem::new(Code::FailedPrecondition, "last_healthy_agent", message))
    }

    /// Records the old and the new value of an agent's setting in the audit entry.
    fn note_member(
        &self,
        agent: &AgentRecord,
        setting: &str,
        current: fn(&SnapshotMember) -> String,
        new: &str,
    ) {
        let observed = self.context.registry.group(agent.group);
        let view = observed.and_then(|observed| observed.view.clone());
        if let Some(member) = view.as_ref().and_then(|view| view.members.get(&agent.id)) {
            self.notes.was(format_args!("{setting} {}", current(member)));
        }
        self.notes.is(format_args!("{setting} {new}"));
    }

    pub(crate) async fn find_member(&self, text: &str) -> Result<(AgentRecord, GroupRecord), Problem> {
        let agent = self.find_agent(text).await?;
        let group = self.group_of(&agent).await?;
        if agent.revoked_s.is_some() {
            let message = format!("agent {} has been revoked", agent.id);
            return Err(Problem::new(Code::FailedPrecondition, "revoked", message));
        }
        Ok((agent, group))
    }

    async fn group_of(&self, agent: &AgentRecord) -> Result<GroupRecord, Problem> {
        let group = self.records.group(agent.group).await?.ok_or_else(|| {
            let message = format!("agent {} was revoked when its group was deleted", agent.id);
            Problem::new(Code::NotFound, "group_deleted", message)
        })?;
        self.notes.about(Scope::from(&group));
        Ok(group)
    }
}

fn shown(gathered: &Gathered, agent: &AgentRecord) -> Agent {
    Agent {
        id: agent.id.to_string(),
        name: agent.name.to_string(),
        // The label includes the customer, because group names are unique only per customer.
        group: gathered.group.label(),
        status: gathered.status_of(agent).into(),
        enroll_time: time::from_seconds(agent.enrolled_s),
        certificate_expire_time: time::from_seconds(agent.not_after_s),
        version: agent.version.clone(),
        tunnels: gathered.tunnels_of(agent.id),
        sessions: gathered.sessions_of(agent.id),
        peer_address: agent.peer_address.clone(),
        clone_detect_time: agent.copied_s.and_then(time::from_seconds),
    }
}
