//! The result of `warren agent status`. Scripts depend on these field names.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use warren_agent_config::AllowListSource;
use warren_core::condition::{Condition, ConditionKind, Severity};

use super::LocalMemberStatus;

/// What an agent knows about itself. It has this from its start, even before it has enrolled.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AgentStatus {
    /// One line that says whether the agent serves, and names its first problem. Every user of the
    /// host can read it in `systemctl status`, so it quotes no error of a target.
    pub summary: String,
    /// Whether the agent takes new sessions, as `/readyz` reports it.
    pub ready: bool,
    pub name: String,
    pub version: String,
    pub config_file: Option<PathBuf>,
    /// The configured gateway URLs.
    pub gateways: Vec<String>,
    /// The gateway URLs that have a tunnel.
    pub connected_gateways: Vec<String>,
    /// The proxy through which the agent reaches gateways, without its credentials.
    pub proxy: Option<String>,
    pub egress: EgressStatus,
    /// `None` until the agent has enrolled.
    pub group: Option<GroupSummary>,
    /// Those of the agent itself come first, and causes before their symptoms.
    pub problems: Vec<Problem>,
}

/// The site's egress policy that is in effect.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EgressStatus {
    pub allow: Vec<String>,
    pub deny: Vec<String>,
    pub source: AllowListSource,
}

/// The agent's group, as the agent sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GroupSummary {
    pub name: String,
    /// The ID of this agent.
    pub agent_id: String,
    pub agents: Vec<LocalMemberStatus>,
    /// All resources, sorted by name.
    pub resources: Vec<ResourceSummary>,
}

/// A resource, and its health at this agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ResourceSummary {
    pub name: String,
    pub target: String,
    pub health: ResourceHealth,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum ResourceHealth {
    Healthy,
    /// Recent health checks or sessions have failed, or some of its targets fail.
    Degraded,
    Down,
    /// It has no result yet, or its health checks are turned off.
    #[strum(to_string = "Not checked")]
    NotChecked,
    #[strum(to_string = "Locked by an operator")]
    Locked,
    /// The resource does not select this agent.
    #[strum(to_string = "Served by other agents")]
    NotSelected,
}

/// Something that is wrong, and what the site's admin can do about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The code of a condition (see `docs/reference/conditions.md`).
    pub code: String,
    pub severity: Severity,
    /// The resource that has the problem, or `None` for the agent itself.
    pub resource: Option<String>,
    pub message: String,
    pub fix: String,
}

impl Problem {
    pub(super) fn of_agent(condition: &Condition, fix: String) -> Self {
        Self {
            code: condition.kind.code().to_owned(),
            severity: condition.kind.severity(),
            resource: None,
            message: condition.to_string(),
            fix,
        }
    }

    /// Returns `None` for a code that only a newer version knows.
    pub fn kind(&self) -> Option<ConditionKind> {
        ConditionKind::from_code(&self.code)
    }

    /// Returns the message, after the name of its resource if there is one.
    pub fn describe(&self) -> String {
        match &self.resource {
            Some(resource) => format!("resource `{resource}`: {}", self.message),
            None => self.message.clone(),
        }
    }
}

/// Returns the [`AgentStatus::summary`].
pub(super) fn summarize(status: &AgentStatus) -> String {
    let gateways = status.connected_gateways.join(", ");
    let mut problems = status.problems.iter();

    if !status.ready {
        let cause = problems.find(|it| it.kind().is_some_and(ConditionKind::stops_service));
        let cause = cause.map(Problem::describe).unwrap_or_default();
        if gateways.is_empty() {
            return format!("Not connected: {cause}");
        }
        return format!("Connected to {gateways}, but not serving: {cause}");
    }

    let Some(first) = problems.next() else {
        return format!("Connected to {gateways}");
    };
    let what = first.kind().map_or("", ConditionKind::summary);
    let what = match &first.resource {
        Some(resource) => format!("resource `{resource}`: {what}"),
        None => what.to_owned(),
    };
    match problems.len() {
        0 => format!("Connected to {gateways}, with a problem: {what}"),
        others => format!(
            "Connected to {gateways}, with {} problems; the first: {what}",
            others + 1
        ),
    }
}
