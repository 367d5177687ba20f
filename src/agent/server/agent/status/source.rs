//! Collects an agent's status, from before its enrollment until it stops.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;
use warren_agent_config::{AgentConfig, ReloadableConfig, StatusPageAccess};
use warren_core::{
    condition::{Condition, ConditionKind, ConditionSet, Severity},
    config::{HealthCheckMode, Resource},
    group::{state::HealthState, view::GroupView},
    id::Name,
    status::MemberStatus,
};

use super::{
    AgentStatus, EgressStatus, GroupSummary, LocalMemberStatus, Problem, ResourceHealth,
    ResourceSummary, StatusReader, agent_status::summarize, site_advice::SiteAdvice,
};

/// Reads the status of an agent that may still be starting. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StatusSource {
    startup_config: Arc<AgentConfig>,
    conditions: watch::Receiver<ConditionSet>,
    reader: Arc<OnceLock<StatusReader>>,
}

impl StatusSource {
    pub fn new(config: &AgentConfig, conditions: watch::Receiver<ConditionSet>) -> Self {
        Self {
            startup_config: Arc::new(config.clone()),
            conditions,
            reader: Arc::default(),
        }
    }

    /// Adds the group to the status, once the agent has enrolled. Later calls have no effect.
    pub fn attach(&self, reader: StatusReader) {
        self.reader.get_or_init(|| reader);
    }

    /// Returns `None` until [`Self::attach`] is called.
    pub fn reader(&self) -> Option<&StatusReader> {
        self.reader.get()
    }

    /// Returns who may view the status page.
    pub fn page_access(&self) -> StatusPageAccess {
        self.with_current_config(|config| config.status_page)
    }

    pub fn status(&self) -> AgentStatus {
        self.with_current_config(|config| self.status_with(config))
    }

    fn with_current_config<T>(&self, read: impl FnOnce(&ReloadableConfig) -> T) -> T {
        let Some(reader) = self.reader() else {
            return read(&self.startup_config.reloadable);
        };
        let config = reader.config.borrow().clone();
        read(&config)
    }

    fn status_with(&self, reloadable: &ReloadableConfig) -> AgentStatus {
        let config = &self.startup_config;
        let advice = SiteAdvice { config, reloadable };
        let mut conditions = self.conditions.borrow().without_symptoms();
        // Operators need to know that the agent cannot vote. At the site, one fix covers both.
        if conditions.contains(ConditionKind::DiskUnwritable) {
            conditions.clear(ConditionKind::RaftStopped);
        }

        let mut problems = Vec::new();
        for condition in conditions.iter() {
            problems.push(Problem::of_agent(
                condition,
                advice.for_agent(condition.kind),
            ));
        }

        let mut connected_gateways = Vec::new();
        let mut group = None;
        if let Some(reader) = self.reader() {
            connected_gateways = to_strings(&reader.gateways.urls_in_use());
            group = Some(reader.summarize_group(&advice, &mut problems));
        }

        // What a revoked agent last knew about its group no longer matters, so only its first problem
        // is kept.
        if conditions.contains(ConditionKind::Revoked) {
            problems.truncate(1);
        }

        let mut status = AgentStatus {
            summary: String::new(),
            ready: conditions.is_ready(),
            name: config.name.clone(),
            version: warren_core::release::version().to_owned(),
            config_file: advice.config_file(),
            gateways: to_strings(&config.gateways),
            connected_gateways,
            proxy: config
                .proxy
                .in_use(&config.gateways)
                .map(ToString::to_string),
            egress: EgressStatus {
                allow: to_strings(&reloadable.egress.allow),
                deny: to_strings(&reloadable.egress.deny),
                source: reloadable.allow_list_source,
            },
            group,
            problems,
        };
        status.summary = summarize(&status);
        status
    }
}

/// Why a resource, or one of its targets, is failing.
struct ResourceFailure {
    cause: ConditionKind,
    error: String,
}

impl StatusReader {
    /// Returns the group, and adds the problems of its other agents and of its resources.
    fn summarize_group(
        &self,
        advice: &SiteAdvice<'_>,
        problems: &mut Vec<Problem>,
    ) -> GroupSummary {
        let view = self.view.borrow().clone();

        let agents = self.member_statuses(&view);
        if let Some(silent) = find_silent_peers(&agents, advice) {
            // This one has the names, and the agent's own condition only a count.
            problems.retain(|problem| problem.code != silent.code);
            problems.push(silent);
        }

        if advice.config.peer_listen.0.is_some() {
            problems.extend(self.find_blocked_port(&view, advice));
        }

        let mut resources = Vec::new();
        for (name, resource) in &view.state.config.resources {
            let (health, problem) = self.assess_resource(&view, name, resource, advice);
            problems.extend(problem);
            resources.push(ResourceSummary {
                name: name.to_string(),
                target: resource.kind.to_string(),
                health,
            });
        }

        GroupSummary {
            name: self.info.group_name.clone(),
            agent_id: self.info.id.to_string(),
            agents,
            resources,
        }
    }

    /// Returns a problem if other agents cannot reach this one's peer port. They report that too, but
    /// the firewall to fix is likely on this host.
    fn find_blocked_port(&self, view: &GroupView, advice: &SiteAdvice<'_>) -> Option<Problem> {
        let members = &view.state.members;
        let blocked: Vec<_> = members
            .iter()
            .filter(|(id, _)| self.inbound_peers.is_only_relayed(**id))
            .map(|(_, member)| member.name.as_str())
            .collect();
        if blocked.is_empty() {
            return None;
        }

        let address = &members.get(&view.me)?.peer_address;
        let detail = format!(
            "this host's {address} is unreachable from agent {}",
            blocked.join(", ")
        );
        let condition = Condition::new(ConditionKind::PeerRelayed, &detail);
        Some(Problem::of_agent(
            &condition,
            advice.for_agent(condition.kind),
        ))
    }

    fn assess_resource(
        &self,
        view: &GroupView,
        name: &Name,
        resource: &Resource,
        advice: &SiteAdvice<'_>,
    ) -> (ResourceHealth, Option<Problem>) {
        if !view.state.selects(view.me, name) {
            return (ResourceHealth::NotSelected, None);
        }
        if self.targets.is_locked(name) {
            return (ResourceHealth::Locked, None);
        }
        // Every check fails during a pause, which says nothing about the target.
        if self.targets.is_paused() {
            return (ResourceHealth::NotChecked, None);
        }
        let Some((state, error)) = self.health_results.borrow().health.get(name).cloned() else {
            return (ResourceHealth::NotChecked, None);
        };

        let failure = match self.find_failure(name, resource, state, error) {
            Some(failure) => failure,
            None if resource.probe == HealthCheckMode::Off => {
                return (ResourceHealth::NotChecked, None);
            }
            None => return (ResourceHealth::Healthy, None),
        };

        let (health, severity) = match state {
            HealthState::Down => (ResourceHealth::Down, Severity::Critical),
            HealthState::Up | HealthState::Suspect => (ResourceHealth::Degraded, Severity::Warning),
        };
        (
            health,
            Some(self.describe_failure(name, resource, failure, severity, advice)),
        )
    }

    /// Returns why a resource is failing, given the `state` and `error` of its latest check.
    fn find_failure(
        &self,
        name: &Name,
        resource: &Resource,
        state: HealthState,
        error: String,
    ) -> Option<ResourceFailure> {
        let report = self.health_report.borrow();
        if state != HealthState::Up {
            let cause = report.cause_of(name).unwrap_or(ConditionKind::TargetDown);
            return Some(ResourceFailure { cause, error });
        }

        // A resource with fallback targets is up while any of them works.
        let (cause, error) = resource
            .targets()
            .find_map(|target| report.failure_of(name, target))?;
        Some(ResourceFailure {
            cause,
            error: error.to_owned(),
        })
    }

    fn describe_failure(
        &self,
        name: &Name,
        resource: &Resource,
        failure: ResourceFailure,
        severity: Severity,
        advice: &SiteAdvice<'_>,
    ) -> Problem {
        // The error is written for gateways, so it leaves out the reason for a denial.
        for target in resource.targets() {
            if let Some(reason) = self.targets.site_denial(target) {
                let (message, fix) = advice.for_denial(target, &reason);
                return Problem {
                    code: ConditionKind::EgressDenied.code().to_owned(),
                    severity,
                    resource: Some(name.to_string()),
                    message,
                    fix,
                };
            }
        }

        let ResourceFailure { cause, error } = failure;
        let message = if error.is_empty() {
            cause.summary().to_owned()
        } else {
            error
        };
        Problem {
            code: cause.code().to_owned(),
            severity,
            resource: Some(name.to_string()),
            message,
            fix: advice.for_resource(cause, resource),
        }
    }
}

/// Returns a problem that names the agents from which this one gets no response, if there are any.
fn find_silent_peers(agents: &[LocalMemberStatus], advice: &SiteAdvice<'_>) -> Option<Problem> {
    let silent: Vec<_> = agents
        .iter()
        .filter(|agent| agent.status == MemberStatus::NoResponse.as_str())
        .map(|agent| format!("{} ({})", agent.name, agent.message))
        .collect();
    if silent.is_empty() {
        return None;
    }

    let detail = format!("no response from {}", silent.join(", "));
    let condition = Condition::new(ConditionKind::FewerAgentsThanExpected, &detail);
    Some(Problem::of_agent(
        &condition,
        advice.for_agent(condition.kind),
    ))
}

fn to_strings(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
