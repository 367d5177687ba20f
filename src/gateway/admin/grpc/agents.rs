//! The `Agents` service: inspects, configures, approves and revokes agents.

use std::{ops::RangeInclusive, time::Duration};

use tonic::{Code, Request, Response};
use tracing::info;
use warren_api::{
    convert::{self, string_or_empty},
    time,
    v1::{
        Agent, AgentDrain, AgentLog, ApproveAgentRequest, ApproveAgentResponse, ChangeResponse,
        ClearAgentCloneRequest, ClearAgentCloneResponse, GetAgentLogRequest, GetAgentRequest,
        ListAgentsRequest, ListAgentsResponse, RevokeAgentRequest, RevokeAgentResponse,
        SetAgentAdminStateRequest, SetAgentTierRequest, SetAgentWeightRequest, UpdateAgentRequest,
        agents_server::Agents,
    },
};
use warren_control::runtime::remove_member;
use warren_core::{
    group::{
        signed_config::{MemberSettings, Setting, SignedConfig},
        state::{HealthState, MAX_TIER, MAX_WEIGHT, MemberAdminState},
    },
    id::{AgentId, Name},
    limits::retirement::{DrainRequest, DrainSchedule},
    metadata::MetadataUpdate,
};
use warren_fleet::registry::RoutingTable;
use warren_problem::{Problem, RpcResult};
use warren_store::{
    AgentRecord, ForgottenAgent, GroupRecord, Scope, Updated,
    audit_writer::{Actor, group_entry},
    clock::{now_ms, now_s},
};
use warren_tunnel::CloseReason;

use super::AdminServices;
use crate::api::{
    ScopedApi,
    config_editor::ConfigEditor,
    group_agent_status::{GroupOverview, load_overview, routing_table},
};

mod list;
mod log;

use list::list_agents;
use log::fetch_agent_log;

const DRAIN_LENGTHS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(7 * 86_400);

impl Agents for AdminServices {
    async fn list(&self, request: Request<ListAgentsRequest>) -> RpcResult<ListAgentsResponse> {
        let api = self.scoped_api(&request)?;

        Ok(Response::new(
            list_agents(&api, request.into_inner()).await?,
        ))
    }

    async fn get(&self, request: Request<GetAgentRequest>) -> RpcResult<Agent> {
        let api = self.scoped_api(&request)?;
        let agent = api.find_agent(&request.into_inner().agent).await?;
        let overview = load_overview(&api, load_agent_group(&api, &agent).await?).await?;
        Ok(Response::new(agent_to_proto(&api, &overview, &agent)))
    }

    async fn update(&self, request: Request<UpdateAgentRequest>) -> RpcResult<Agent> {
        self.run_change(request, update_agent, |params| params.agent.clone())
            .await
    }

    async fn set_admin_state(
        &self,
        request: Request<SetAgentAdminStateRequest>,
    ) -> RpcResult<ChangeResponse> {
        self.run_change(request, set_admin_state, |params| {
            let admin_state = convert::admin_state_from_proto(params.admin_state)
                .map_or("?", |state| state.into_str());
            let forced = if params.force { " (forced)" } else { "" };
            format!("{} {admin_state}{forced}", params.agent)
        })
        .await
    }

    async fn get_log(&self, request: Request<GetAgentLogRequest>) -> RpcResult<AgentLog> {
        let api = self.scoped_api(&request)?;
        Ok(Response::new(
            fetch_agent_log(&api, request.into_inner()).await?,
        ))
    }

    async fn set_weight(
        &self,
        request: Request<SetAgentWeightRequest>,
    ) -> RpcResult<ChangeResponse> {
        self.run_change(request, set_weight, |params| {
            format!("{} {}", params.agent, params.weight)
        })
        .await
    }

    async fn set_tier(&self, request: Request<SetAgentTierRequest>) -> RpcResult<ChangeResponse> {
        self.run_change(request, set_tier, |params| {
            format!("{} {}", params.agent, params.tier)
        })
        .await
    }

    async fn approve(
        &self,
        request: Request<ApproveAgentRequest>,
    ) -> RpcResult<ApproveAgentResponse> {
        self.run_change(request, approve_agent, |params| params.agent.clone())
            .await
    }

    async fn clear_clone(
        &self,
        request: Request<ClearAgentCloneRequest>,
    ) -> RpcResult<ClearAgentCloneResponse> {
        self.run_change(request, clear_clone_flag, |params| params.agent.clone())
            .await
    }

    async fn revoke(&self, request: Request<RevokeAgentRequest>) -> RpcResult<RevokeAgentResponse> {
        self.run_change(request, revoke_requested_agent, |params| {
            let forced = if params.force { " (forced)" } else { "" };
            format!("{}{forced}", params.agent)
        })
        .await
    }
}

async fn update_agent(api: ScopedApi, params: UpdateAgentRequest) -> Result<Agent, Problem> {
    let agent = api.find_agent(&params.agent).await?;
    let overview = load_overview(&api, load_agent_group(&api, &agent).await?).await?;

    let update = MetadataUpdate::new(
        params.display_name.as_deref(),
        params.external_id.as_deref(),
        &params.labels,
    );
    let store = api.store.checked_for_group(&overview.group)?;
    let Updated { new, .. } = store.agents().update_metadata(agent.id, &update).await?;

    let agent = AgentRecord {
        metadata: new,
        ..agent
    };
    Ok(agent_to_proto(&api, &overview, &agent))
}

async fn set_admin_state(
    api: ScopedApi,
    params: SetAgentAdminStateRequest,
) -> Result<ChangeResponse, Problem> {
    let admin_state = convert::admin_state_from_proto(params.admin_state).map_err(|_| {
        Problem::invalid_field(
            "admin_state",
            "expected one of: enabled, draining, disabled",
        )
    })?;
    let drain = parse_drain_request(&params, admin_state)?;

    let (agent, group) = find_unrevoked_agent(&api, &params.agent).await?;
    let is_guarded = admin_state != MemberAdminState::Enabled && !params.force;
    if is_guarded {
        ensure_not_last_available(&api, &group, &agent).await?;
    }

    change_settings(&api, &group, agent.id, |config, old| {
        if is_guarded {
            check_not_last_member(&routing_table(&api, &group), config, agent.id)?;
        }
        Ok(MemberSettings {
            admin_state,
            drain: drain.map(|request| DrainSchedule::after_request(old.drain, request, now_ms())),
            ..old
        })
    })
    .await
}

/// Returns `None` unless the new state is a drain.
fn parse_drain_request(
    params: &SetAgentAdminStateRequest,
    admin_state: MemberAdminState,
) -> Result<Option<DrainRequest>, Problem> {
    let length = params
        .drain_timeout
        .map(|it| Duration::from_micros(time::to_micros(Some(it))));
    if length.is_some_and(|length| !DRAIN_LENGTHS.contains(&length)) {
        let message = "must be between 1 second and 7 days";
        return Err(Problem::invalid_field("drain_timeout", message));
    }

    if admin_state == MemberAdminState::Draining {
        return Ok(Some(DrainRequest {
            length,
            closes_quiet: params.close_quiet,
            resets_busy: params.reset_busy,
        }));
    }
    if length.is_some() || params.close_quiet || params.reset_busy {
        let message = "must be draining with drain_timeout, close_quiet or reset_busy";
        return Err(Problem::invalid_field("admin_state", message));
    }
    Ok(None)
}

async fn set_weight(
    api: ScopedApi,
    params: SetAgentWeightRequest,
) -> Result<ChangeResponse, Problem> {
    let Some(weight) = u16::try_from(params.weight)
        .ok()
        .filter(|weight| (1..=MAX_WEIGHT).contains(weight))
    else {
        let message = format!("must be between 1 and {MAX_WEIGHT}");
        return Err(Problem::invalid_field("weight", message).with_reason("invalid_weight"));
    };
    let (agent, group) = find_unrevoked_agent(&api, &params.agent).await?;
    change_settings(&api, &group, agent.id, |_, old| {
        Ok(MemberSettings { weight, ..old })
    })
    .await
}

async fn set_tier(api: ScopedApi, params: SetAgentTierRequest) -> Result<ChangeResponse, Problem> {
    let Some(tier) = u8::try_from(params.tier)
        .ok()
        .filter(|tier| *tier <= MAX_TIER)
    else {
        let message = format!("must be between 0 and {MAX_TIER}");
        return Err(Problem::invalid_field("tier", message).with_reason("invalid_tier"));
    };
    let (agent, group) = find_unrevoked_agent(&api, &params.agent).await?;
    change_settings(&api, &group, agent.id, |_, old| {
        Ok(MemberSettings { tier, ..old })
    })
    .await
}

async fn approve_agent(
    api: ScopedApi,
    params: ApproveAgentRequest,
) -> Result<ApproveAgentResponse, Problem> {
    let agent = api.find_agent(&params.agent).await?;
    let group = load_agent_group(&api, &agent).await?;
    let agents = api.store.checked_for_group(&group)?.agents();
    let may_renew = agents.approve_renewal(agent.id, now_s()).await?;
    if agents.approve(agent.id, now_s()).await? || may_renew {
        info!(agent = %agent.id, name = %agent.name, actor = api.user.label(), "agent approved");
        return Ok(ApproveAgentResponse {});
    }
    // Reload the record, which another admin may have changed meanwhile.
    let current = api.store.agent(agent.id).await?.unwrap_or(agent);
    check_not_revoked(&current)?;
    // Approving an agent twice is not an error.
    Ok(ApproveAgentResponse {})
}

async fn clear_clone_flag(
    api: ScopedApi,
    params: ClearAgentCloneRequest,
) -> Result<ClearAgentCloneResponse, Problem> {
    let (agent, group) = find_unrevoked_agent(&api, &params.agent).await?;
    if agent.cloned_s.is_some() {
        api.audit.record_old_value("cloned");
    }
    if api
        .store
        .checked_for_group(&group)?
        .agents()
        .clear_clone(agent.id)
        .await?
    {
        info!(agent = %agent.id, name = %agent.name, actor = api.user.label(), "clone flag cleared");
    }
    Ok(ClearAgentCloneResponse {})
}

async fn revoke_requested_agent(
    api: ScopedApi,
    params: RevokeAgentRequest,
) -> Result<RevokeAgentResponse, Problem> {
    adopt_if_forgotten_member(&api, &params.agent).await?;
    let agent = api.find_agent(&params.agent).await?;
    if !params.force {
        ensure_not_last_available(&api, &load_agent_group(&api, &agent).await?, &agent).await?;
    }
    revoke_agent(&api, agent).await
}

/// Recreates the record of the member with the ID `text`, if a restored store has forgotten it. An
/// agent that is gone for good never asks for that itself.
///
/// A tenant's agents can list any ID as a member. So this needs global scope, and only one group
/// may list it.
async fn adopt_if_forgotten_member(api: &ScopedApi, text: &str) -> Result<(), Problem> {
    let Ok(id) = text.parse::<AgentId>() else {
        return Ok(());
    };
    if *api.store.scope() != Scope::All || api.store.agent(id).await?.is_some() {
        return Ok(());
    }

    let mut views = api.context.registry.views();
    views.retain(|(_, view)| view.members.contains_key(&id));
    if views.len() > 1 {
        let groups: Vec<_> = views.iter().map(|(group, _)| group.to_string()).collect();
        return Err(Problem::ambiguous("agent", text, &groups));
    }

    for (group, view) in views {
        let Some(member) = view.members.get(&id) else {
            continue;
        };
        let Some(record) = api.store.group(group).await? else {
            continue;
        };

        let name = Name::slugify(&member.name)?;
        let forgotten = ForgottenAgent::with_unknown_key(id, group, name);

        let store = api.store.checked_for_group(&record)?;
        let entry = group_entry(group, &Actor::Gateway, "agents.adopt", text, "ok");
        store
            .audited(entry)
            .agents()
            .adopt(&forgotten, now_s())
            .await?;
    }
    Ok(())
}

/// Revokes the agent in the store and closes its tunnels, then asks the group to remove it.
///
/// The removal can fail for lack of a quorum. Revoking the agent again retries it.
async fn revoke_agent(api: &ScopedApi, agent: AgentRecord) -> Result<RevokeAgentResponse, Problem> {
    let group = load_agent_group(api, &agent).await?;
    api.store
        .checked_for_group(&group)?
        .agents()
        .revoke(agent.id, now_s())
        .await?;

    let closed_tunnels =
        api.context
            .registry
            .disconnect_agent(group.id, agent.id, CloseReason::Revoked);
    info!(agent = %agent.id, group = group.label(), actor = api.user.label(), closed_tunnels = closed_tunnels, "agent revoked");

    // Also needed for an agent that has not joined yet. While its certificate is valid, it could
    // still join through a member that has not learned of the revocation.
    let removal = remove_member(
        &api.context.registry,
        &*api.context.key_ring,
        group.id,
        agent.id,
    )
    .await;

    Ok(RevokeAgentResponse {
        removal_error: removal.err().unwrap_or_default(),
    })
}

/// Fails if `agent` is the last one in its group that accepts sessions.
async fn ensure_not_last_available(
    api: &ScopedApi,
    group: &GroupRecord,
    agent: &AgentRecord,
) -> Result<(), Problem> {
    let overview = load_overview(api, group.clone()).await?;
    let has_other_available = overview
        .agents
        .iter()
        .any(|other| other.id != agent.id && overview.accepts_sessions(other.id));
    if !overview.accepts_sessions(agent.id) || has_other_available {
        return Ok(());
    }
    let message = format!(
        "agent `{}` ({}) is the last available agent in its group; without it, new sessions would fail",
        agent.name, agent.id
    );
    Err(Problem::failed_precondition("last_healthy_agent", message))
}

async fn change_settings(
    api: &ScopedApi,
    group: &GroupRecord,
    agent: AgentId,
    change: impl Fn(&SignedConfig, MemberSettings) -> Result<MemberSettings, Problem> + Sync,
) -> Result<ChangeResponse, Problem> {
    let changes = |config: &SignedConfig| {
        if !routing_table(api, group).members.contains_key(&agent) {
            return Err(Problem::new(
                Code::NotFound,
                "agent_not_in_group",
                format!("agent {agent} not found in this group"),
            ));
        }

        let settings = change(config, config.member_settings(agent))?;
        Ok(vec![Setting::Agent(agent, settings)])
    };

    let outcome = ConfigEditor::new(api, group).run(&changes).await?;
    Ok(ChangeResponse {
        revision: outcome.config.revision(),
        outdated_sessions: 0,
    })
}

async fn find_unrevoked_agent(
    api: &ScopedApi,
    text: &str,
) -> Result<(AgentRecord, GroupRecord), Problem> {
    let agent = api.find_agent(text).await?;
    let group = load_agent_group(api, &agent).await?;
    check_not_revoked(&agent)?;
    Ok((agent, group))
}

fn check_not_revoked(agent: &AgentRecord) -> Result<(), Problem> {
    if agent.is_revoked() {
        let message = format!("agent {} has been revoked", agent.id);
        return Err(Problem::failed_precondition("revoked", message));
    }
    Ok(())
}

async fn load_agent_group(api: &ScopedApi, agent: &AgentRecord) -> Result<GroupRecord, Problem> {
    let group = api.store.group(agent.group).await?.ok_or_else(|| {
        let message = format!("agent {} was revoked when its group was deleted", agent.id);
        Problem::new(Code::NotFound, "group_deleted", message)
    })?;
    api.audit.set_scope(&Scope::from(&group));
    Ok(group)
}

/// Checks that every resource that `agent` can reach is also served by another member. The admin
/// states come from `config`, so that two concurrent requests cannot both pass.
fn check_not_last_member(
    table: &RoutingTable,
    config: &SignedConfig,
    agent: AgentId,
) -> Result<(), Problem> {
    let others: Vec<_> = table
        .members
        .keys()
        .copied()
        .filter(|id| *id != agent && is_serving(table, config, *id))
        .collect();
    if others.is_empty() {
        let message = format!(
            "{agent} is the last healthy agent in the group, so new sessions would fail without it"
        );
        return Err(Problem::failed_precondition("last_healthy_agent", message));
    }

    if !is_serving(table, config, agent) {
        return Ok(());
    }
    let Some(resource) = table.resources.keys().find(|resource| {
        can_reach(table, agent, resource)
            && !others.iter().any(|id| can_reach(table, *id, resource))
    }) else {
        return Ok(());
    };

    let message = format!(
        "{agent} is the only agent that can serve resource `{resource}`, so new sessions to that resource would fail without it"
    );
    Err(Problem::failed_precondition(
        "last_agent_for_resource",
        message,
    ))
}

/// Whether the member is enabled and not down.
fn is_serving(table: &RoutingTable, config: &SignedConfig, id: AgentId) -> bool {
    config.member_settings(id).admin_state == MemberAdminState::Enabled
        && table
            .members
            .get(&id)
            .is_some_and(|member| member.health.status != HealthState::Down)
}

/// Whether the member is selected for `resource`, and the resource is not down there.
fn can_reach(table: &RoutingTable, id: AgentId, resource: &Name) -> bool {
    table.selects(id, resource) && table.resource_status(id, resource) != HealthState::Down
}

fn agent_to_proto(api: &ScopedApi, overview: &GroupOverview, agent: &AgentRecord) -> Agent {
    let member = overview
        .snapshot()
        .and_then(|view| view.members.get(&agent.id));
    let labels = member
        .into_iter()
        .flat_map(|member| &member.attributes.labels);
    let report = overview.report(agent.id);
    let address = api.context.registry.agent_address(agent.group, agent.id);
    let drain = overview.table.config.member_settings(agent.id).drain;

    let is_connected =
        overview.tunnel_count(agent.id) > 0 || overview.remote_agent(agent.id).is_some();
    let last_seen_s = if is_connected {
        Some(now_s())
    } else {
        agent.history.last_seen_s
    };

    Agent {
        drain: drain.map(|drain| AgentDrain {
            close_quiet_time: time::from_millis(drain.close_quiet_ms),
            end_time: time::from_millis(drain.end_ms),
            reset_busy: drain.resets_busy,
        }),
        remote_address: string_or_empty(address),
        platform: report
            .map(|report| report.self_report.platform.clone())
            .unwrap_or_default(),
        gateway_urls: overview.gateway_urls(agent.id),
        routing_labels: labels.map(ToString::to_string).collect(),
        display_name: agent.metadata.display_name.clone(),
        external_id: agent.metadata.external_id.clone(),
        labels: agent.metadata.labels.clone().into_iter().collect(),
        ephemeral: agent.ephemeral,
        last_seen_time: last_seen_s.and_then(time::from_seconds),
        restore_detect_time: agent.history.restored_s.and_then(time::from_seconds),
        id: agent.id.to_string(),
        name: agent.name.to_string(),
        // The label includes the customer, because group names are unique only per customer.
        group: overview.group.label(),
        status: overview.agent_status(agent).into(),
        conditions: overview.agent_conditions(agent.id, Some(agent)),
        enroll_time: time::from_seconds(agent.enrolled_s),
        certificate_expire_time: time::from_seconds(agent.not_after_s),
        // The store's copy can be a minute old.
        version: member
            .map(|member| &member.version)
            .filter(|version| !version.is_empty())
            .unwrap_or(&agent.version)
            .clone(),
        tunnels: overview.tunnel_count(agent.id),
        sessions: overview.session_count(agent.id),
        peer_address: agent.peer_address.clone().unwrap_or_default(),
        clone_detect_time: agent.cloned_s.and_then(time::from_seconds),
    }
}
