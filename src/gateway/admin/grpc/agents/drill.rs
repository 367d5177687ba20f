//! Failover drills, which temporarily take a healthy agent out of service on every gateway.
//!
//! Each gateway that is connected to the agent checks for itself that other agents can take over,
//! because each has its own tunnels. The remaining gateways only refuse the agent, which dials them
//! next once it is disconnected.

use std::time::Duration;

use tonic::Code;
use warren_api::{
    enum_names::ApiEnum,
    v1::{DrillAgentRequest, DrillAgentResponse},
};
use warren_core::group::state::HealthState;
use warren_proxy::registry::DrillMode;
use warren_store::{AgentRecord, GroupRecord};

use super::find_unrevoked_agent;
use crate::{
    api::ScopedApi,
    error::Problem,
    peers::fanout::{PeerFailures, unreachable_gateways},
    validate,
};

/// The maximum duration of a drill.
pub(crate) const MAX_DRILL_DURATION: Duration = Duration::from_secs(300);
/// How long an agent may need to reconnect after a drill ends.
const RECONNECT_MARGIN: Duration = Duration::from_secs(10);

pub(crate) async fn run_drill(
    api: ScopedApi,
    is_forwarded: bool,
    params: DrillAgentRequest,
) -> Result<DrillAgentResponse, Problem> {
    let seconds = validate::duration_seconds("duration", params.duration, MAX_DRILL_DURATION)?
        .unwrap_or_default();
    let (agent, group) = find_unrevoked_agent(&api, &params.agent).await?;
    let registry = &api.context.registry;
    let mut had_tunnel = registry.is_agent_connected(group.id, agent.id);
    if seconds == 0 {
        registry.drills().end_drill(group.id, agent.id);
    } else {
        let mode = if params.disconnect {
            DrillMode::Disconnect
        } else {
            DrillMode::Drain
        };
        let duration = Duration::from_secs(seconds);
        ensure_sessions_can_resume(&api, mode, duration)?;
        if had_tunnel {
            ensure_failover_exists(&api, &group, &agent).await?;
        }
        registry
            .drills()
            .begin_drill(group.id, agent.id, mode, duration)
            .map_err(|other| {
                let message =
                    format!("a drill is already running on agent {other}; wait for it to finish");
                Problem::failed_precondition("drill_in_progress", message)
            })?;
    }
    let request = DrillAgentRequest {
        agent: agent.id.to_string(),
        ..params
    };
    let failures = match &api.fanout {
        Some(fanout) => {
            let on_response =
                |_, response: DrillAgentResponse| had_tunnel |= response.was_connected;
            api.query_all_peers(fanout, &request, on_response).await?
        }
        None => Default::default(),
    };
    if !had_tunnel && !is_forwarded && seconds > 0 {
        registry.drills().end_drill(group.id, agent.id);
        if let Some(fanout) = &api.fanout {
            let cancel = DrillAgentRequest {
                duration: None,
                ..request
            };
            api.query_all_peers(fanout, &cancel, |_, DrillAgentResponse { .. }| {})
                .await?;
        }
        return Err(not_connected_error(&agent, failures));
    }

    Ok(DrillAgentResponse {
        unreachable: unreachable_gateways(failures),
        was_connected: had_tunnel,
    })
}

/// Rejects a disconnect that would outlast the resume timeout of the agent's open sessions.
fn ensure_sessions_can_resume(
    api: &ScopedApi,
    mode: DrillMode,
    duration: Duration,
) -> Result<(), Problem> {
    let max_duration = api
        .context
        .config
        .tunnel
        .resume_timeout
        .saturating_sub(RECONNECT_MARGIN);
    if mode == DrillMode::Drain || duration <= max_duration {
        return Ok(());
    }
    let message = format!(
        "open sessions would fail if an agent were disconnected for more than {}s; shorten the drill or raise the gateway's `tunnel.resume_timeout`",
        max_duration.as_secs()
    );
    Err(Problem::failed_precondition("active_sessions", message))
}

/// Rejects a drill that would make any resource unreachable.
async fn ensure_failover_exists(
    api: &ScopedApi,
    group: &GroupRecord,
    agent: &AgentRecord,
) -> Result<(), Problem> {
    let overview = api.load_overview(group.clone()).await?;
    let name = &agent.name;
    if !overview.accepts_sessions(agent.id) {
        let message = format!(
            "cannot run a drill on agent `{name}` ({}) because it is not accepting sessions (status: {})",
            agent.id,
            overview.agent_status(agent).json_name()
        );
        return Err(Problem::failed_precondition("not_serving", message));
    }
    let reject = |message| Err(Problem::failed_precondition("no_failover_agent", message));
    let other_agents = overview
        .agents
        .iter()
        .map(|other| other.id)
        .filter(|id| *id != agent.id);
    let other_agents: Vec<_> = other_agents
        .filter(|id| overview.accepts_sessions(*id))
        .collect();
    if other_agents.is_empty() {
        return reject(format!(
            "cannot run a drill on agent `{name}` ({}) because it is the only available agent in its group",
            agent.id
        ));
    }
    let Some(view) = overview.snapshot() else {
        return Ok(());
    };
    let can_reach = |id, resource| {
        view.selects(id, resource) && view.resource_status(id, resource) != HealthState::Down
    };
    let stranded = view.resources.keys().find(|resource| {
        can_reach(agent.id, resource)
            && !other_agents.iter().any(|other| can_reach(*other, resource))
    });
    match stranded {
        Some(resource) => reject(format!(
            "cannot run a drill on agent `{name}` ({}) because no other agent can serve resource `{resource}`",
            agent.id
        )),
        None => Ok(()),
    }
}

/// The error for a drill on an agent that no gateway reported as connected. A peer gateway's
/// rejection, if there is one, becomes the reason.
fn not_connected_error(agent: &AgentRecord, failures: PeerFailures) -> Problem {
    let rejection = failures
        .into_iter()
        .find_map(|(gateway, failure)| Some((gateway, failure.reason?)));
    let (reason, cause) = match rejection {
        Some((gateway, reason)) => {
            let cause = format!("gateway {gateway} rejected the request ({reason})");
            (reason, cause)
        }
        None => ("not_serving".to_owned(), "it is not connected".to_owned()),
    };
    Problem::new(
        Code::FailedPrecondition,
        reason,
        format!(
            "cannot run a drill on agent `{}` ({}) because {cause}",
            agent.name, agent.id
        ),
    )
}
