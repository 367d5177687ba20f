//! Combines what each gateway observes into one picture of each group.
//!
//! Agents may be connected to any gateway, so the most favorable report counts: an agent is
//! connected and a resource is up if that is so at any gateway.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_core::{
    group::state::HealthState,
    id::{AgentId, Name},
    status::ServiceState,
};
use warren_proxy::registry::RoutingTable;
use warren_proxy::registry::{GroupObservation, HealthEvaluation};

use crate::evaluate::sanitize_line;

/// What one gateway observes of one group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GroupReport {
    /// The agents that have a tunnel, and whether each has joined the group.
    agents: BTreeMap<AgentId, bool>,
    state: String,
    cause: Cause,
    /// The config revision that `not_up` refers to. `None` if no agent accepts sessions.
    revision: Option<u64>,
    /// The resources that are not known to be up, with the cause if they are down.
    not_up: BTreeMap<Name, Option<Cause>>,
}

/// Why something is in its state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cause {
    pub reason: String,
    pub message: String,
}

/// What all live gateways observe of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedGroup {
    /// The agents that have a tunnel, and whether each has joined the group.
    pub(super) agents: BTreeMap<AgentId, bool>,
    pub(super) state: String,
    pub(super) cause: Cause,
    /// `None` until a majority has reported the group's config.
    pub(super) resources: Option<BTreeMap<Name, ResourceHealth>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ResourceHealth {
    Up,
    Down(Cause),
    /// Health checks have not decided yet.
    Unknown,
}

impl Cause {
    pub(super) fn new(reason: &str, message: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            message: sanitize_line(message),
        }
    }
}

impl GroupReport {
    pub(crate) fn new(group: &GroupObservation, health: &HealthEvaluation) -> Self {
        let view = group.view.as_deref();
        let connected = || {
            group
                .members
                .iter()
                .filter(|(_, agent)| !agent.tunnels.is_empty())
        };
        let is_member = |id: &AgentId| view.is_some_and(|view| view.members.contains_key(id));
        let is_serving = |id: &AgentId| {
            health
                .members
                .get(id)
                .is_some_and(|agent| agent.status.is_serving())
        };
        let serving: Vec<_> = connected().filter(|(id, _)| is_serving(id)).collect();
        let view = view.filter(|_| !serving.is_empty());
        let mut not_up = BTreeMap::new();
        if let Some(view) = view {
            for (name, resource) in view.resources.iter() {
                // A resource without a health record counts as up, so also require a completed
                // check.
                let is_reached = || {
                    serving.iter().any(|(id, agent)| {
                        let probed = agent
                            .snapshot
                            .as_ref()
                            .map(|own| own.self_report.probed_revision);
                        probed.is_some_and(|probed| {
                            probed.is_none_or(|probed| probed >= resource.revision)
                        }) && view.resource_status(**id, name) == HealthState::Up
                            && view.selects(**id, name)
                    })
                };
                let conditions = health
                    .resources
                    .get(name)
                    .map(|status| &status.conditions)
                    .filter(|conditions| !conditions.is_ready());
                let cause = conditions.and_then(|conditions| conditions.worst());
                if cause.is_some() || !is_reached() {
                    not_up.insert(
                        name.clone(),
                        cause.map(|cause| Cause::new(cause.kind.code(), &cause.to_string())),
                    );
                }
            }
        }
        Self {
            agents: connected()
                .map(|(id, agent)| (*id, is_member(id) && agent.snapshot.is_some()))
                .collect(),
            state: health.group.state().into_str().to_owned(),
            cause: Cause::new(health.group.as_str(), &health.group.to_string()),
            revision: view.map(|view| view.revision),
            not_up,
        }
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        !self.agents.is_empty()
    }

    /// Higher is healthier.
    fn rank(&self) -> Option<usize> {
        let ranked = [
            ServiceState::Down,
            ServiceState::Degraded,
            ServiceState::AtRisk,
            ServiceState::Healthy,
        ];
        ranked
            .iter()
            .position(|state| state.into_str() == self.state)
    }

    fn resource_health(&self, name: &Name, revision: u64) -> ResourceHealth {
        match (self.revision, self.not_up.get(name)) {
            (None, _) => ResourceHealth::Down(self.cause.clone()),
            // In another revision, the resource may not exist, or may have another target.
            (Some(other), _) if other != revision => ResourceHealth::Unknown,
            (_, None) => ResourceHealth::Up,
            (_, Some(cause)) => cause
                .clone()
                .map_or(ResourceHealth::Unknown, ResourceHealth::Down),
        }
    }
}

impl ObservedGroup {
    /// Combines the gateways' reports. `table` is the one that this gateway routes by.
    pub(crate) fn merge(reports: &[&GroupReport], table: Option<&RoutingTable>) -> Self {
        Self {
            resources: table.map(|table| merge_resources(reports, table)),
            ..merge_agents_and_state(reports)
        }
    }
}

fn merge_agents_and_state(reports: &[&GroupReport]) -> ObservedGroup {
    let mut group = ObservedGroup::default();
    for (id, has_joined) in reports.iter().flat_map(|report| &report.agents) {
        *group.agents.entry(*id).or_default() |= *has_joined;
    }
    if let Some(best) = reports.iter().max_by_key(|report| report.rank()) {
        group.state = best.state.clone();
        group.cause = best.cause.clone();
    }
    group
}

fn merge_resources(
    reports: &[&GroupReport],
    table: &RoutingTable,
) -> BTreeMap<Name, ResourceHealth> {
    let health = |name: &Name| {
        let each = reports
            .iter()
            .map(|report| report.resource_health(name, table.revision));
        let best = each.max_by_key(|health| match health {
            ResourceHealth::Down(_) => 0,
            ResourceHealth::Unknown => 1,
            ResourceHealth::Up => 2,
        });
        best.unwrap_or(ResourceHealth::Unknown)
    };
    table
        .resources
        .keys()
        .map(|name| (name.clone(), health(name)))
        .collect()
}

#[cfg(test)]
mod tests {
    use warren_proxy::testing::group_at;
    use warren_store::testing::{name, test_agent_id};

    use super::*;

    fn report(agent: u64, state: &str, revision: u64, down: &[&str]) -> GroupReport {
        GroupReport {
            agents: [(test_agent_id(agent), true)].into(),
            state: state.to_owned(),
            cause: Cause::default(),
            revision: Some(revision),
            not_up: down
                .iter()
                .map(|text| (name(text), Some(Cause::default())))
                .collect(),
        }
    }

    #[test]
    fn most_favorable_report_counts() {
        let view = group_at(1, &[1, 2], &["db", "web"]).table();
        let one = report(1, "at_risk", view.revision, &["db"]);
        let two = report(2, "degraded", view.revision, &["db", "web"]);
        let merged = merge_agents_and_state(&[&one, &two]);
        assert_eq!((merged.agents.len(), merged.state.as_str()), (2, "at_risk"));
        let expected = [
            (name("db"), ResourceHealth::Down(Cause::default())),
            (name("web"), ResourceHealth::Up),
        ];
        assert_eq!(merge_resources(&[&one, &two], &view), expected.into());
    }

    #[test]
    fn report_of_another_revision_decides_nothing() {
        let table = group_at(1, &[1], &["db"]).table();
        let newer = report(1, "healthy", table.revision + 1, &[]);
        assert_eq!(
            merge_resources(&[&newer], &table),
            [(name("db"), ResourceHealth::Unknown)].into()
        );
    }
}
