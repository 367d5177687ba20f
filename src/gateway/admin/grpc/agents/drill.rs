//! Failover drills, which temporarily take a healthy agent out of service on every gateway.
//!
//! Each gateway that is connected to the agent checks for itself that other agents can take over, because
//! each has its own tunnels. The remaining gateways only refuse the agent, which dials them next once it is
//! disconnected.

use std::time::Duration;

use tonic::Code;
use warren_api::{
    enums::ApiEnum,
    v1::{DrillAgentRequest, DrillAgentResponse, UnreachableGateway},
};
use warren_core::state::Verdict;
use warren_proxy::registry::Out;
use warren_store::{AgentRecord, GroupRecord};

use crate::{
    api::Api,
    error::Problem,
    peers::{fanout::Missing, forward::Asked},
    validate,
};

/// The maximum duration of a drill.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(300);
/// How long an agent may need to reconnect after a drill ends.
const RETURNS_WITHIN: Duration = Duration::from_secs(10);

impl Api {
    pub(crate) async fn drill(
        &self,
        others: Option<Asked>,
        is_passed_on: bool,
        asked: DrillAgentRequest,
    ) -> Result<DrillAgentResponse, Problem> {
        let seconds = validate::seconds("duration", asked.duration, DURATION_MAX)?.unwrap_or_default();
        let (agent, group) = self.find_member(&asked.agent).await?;
        let registry = &self.context.registry;
        let mut had_tunnel = registry.has_tunnel_of(group.id, agent.id);
        if seconds == 0 {
            registry.end_drill(group.id, agent.id);
        } else {
            let (out, time) =
                (if asked.disconnect { Out::Cut } else { Out::Drained }, Duration::from_secs(seconds));
            self.guard_sessions(out, time)?;
            if had_tunnel {
                self.guard_drill(&group, &agent).await?;
            }
            registry.begin_drill(group.id, agent.id, out, time).map_err(|other| {
                let message = format!("a drill is already running on agent {other}; wait for it to finish");
                Problem::new(Code::FailedPrecondition, "drill_in_progress", message)
            })?;
        }
        let request = DrillAgentRequest { agent: agent.id.to_string(), ..asked };
        let missing = match &others {
            Some(others) => {
                let hear = |_, answer: DrillAgentResponse| had_tunnel |= answer.was_connected;
                self.ask_every(others, &request, hear).await?
            }
            None => Default::default(),
        };
        if !had_tunnel && !is_passed_on && seconds > 0 {
            registry.end_drill(group.id, agent.id);
            if let Some(others) = &others {
                let back = DrillAgentRequest { duration: None, ..request };
                self.ask_every(others, &back, |_, DrillAgentResponse { .. }| {}).await?;
            }
            return Err(nobody_had(&agent, missing));
        }
        let missing = missing
            .into_iter()
            .map(|(gateway, why)| UnreachableGateway { gateway: gateway.to_string(), message: why.why });
        Ok(DrillAgentResponse { unreachable: missing.collect(), was_connected: had_tunnel })
    }

    /// Rejects a disconnect that would outlast the resume timeout of the agent's open sessions.
    fn guard_sessions(&self, out: Out, time: Duration) -> Result<(), Problem> {
        let most = self.context.config.tunnel.resume_timeout.saturating_sub(RETURNS_WITHIN);
        if out == Out::Drained || time <= most {
            return Ok(());
        }
        let message = format!(
            "open sessions would fail if an agent were disconnected for more than {}s; shorten the drill or raise the gateway's `tunnel.resume_timeout`",
            most.as_secs()
        );
        Err(Problem::new(Code::FailedPrecondition, "active_sessions", message))
    }

    /// Rejects a drill that would make any resource unreachable.
    async fn guard_drill(&self, group: &GroupRecord, agent: &AgentRecord) -> Result<(), Problem> {
        let gathered = self.gather(group.clone()).await?;
        let name = &agent.name;
        if !gathered.serves(agent.id) {
            let message = format!(
                "cannot run a drill on agent `{name}` ({}) because it is not accepting sessions (status: {})",
                agent.id,
                gathered.status_of(agent).json_name()
            );
            return Err(Problem::new(Code::FailedPrecondition, "not_serving", message));
        }
        let refused = |message| Err(Problem::new(Code::FailedPrecondition, "no_failover_agent", message));
        let others = gathered.agents.iter().map(|other| other.id).filter(|id| *id != agent.id);
        let others: Vec<_> = others.filter(|id| gathered.serves(*id)).collect();
        if others.is_empty() {
            return refused(format!(
                "cannot run a drill on agent `{name}` ({}) because it is the only available agent in its group",
                agent.id
            ));
        }
        let Some(view) = gathered.view() else { return Ok(()) };
        let reaches = |id, resource| view.resource_verdict(id, resource) != Verdict::Down;
        let needed = view.resources.keys().find(|resource| {
            reaches(agent.id, resource) && !others.iter().any(|other| reaches(*other, resource))
        });
        match needed {
            Some(resource) => refused(format!(
                "cannot run a drill on agent `{name}` ({}) because no other agent can reach resource `{resource}`",
                agent.id
            )),
            None => Ok(()),
        }
    }
}

/// The error for a drill on an agent that no gateway reported as connected. A peer gateway's rejection, if
/// there is one, becomes the reason.
fn nobody_had(agent: &AgentRecord, missing: Missing) -> Problem {
    let refused = missing.into_iter().find_map(|(gateway, untold)| Some((gateway, untold.reason?)));
    let (reason, why) = match refused {
        Some((gateway, reason)) => {
            let why = format!("gateway {gateway} rejected the request ({reason})");
            (reason, why)
        }
        None => ("not_serving".to_owned(), "it is not connected".to_owned()),
    };
    Problem::new(
        Code::FailedPrecondition,
        reason,
        format!("cannot run a drill on agent `{}` ({}) because {why}", agent.name, agent.id),
    )
}
