//! Combines each gateway's evaluation of a group into one.
//!
//! Gateways that have one of the group's agents normally agree. Where they do not, the most severe
//! report counts, because that gateway's callers are affected.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use warren_core::{
    condition::{ConditionKind, ConditionSet, Severity},
    id::{AgentId, Name},
    status::{MemberStatus, ServiceState, StateReason},
};
use warren_fleet::registry::{GroupObservation, HealthEvaluation, RoutingTable};

use super::event::EventCondition;

/// Maximum number of conditions in one report, which limits the size of an event.
const MAX_CONDITIONS: usize = 50;

/// Warning and critical conditions. Two with the same key are the same problem.
pub(crate) type KeyedConditions = BTreeMap<String, EventCondition>;

/// What one gateway observes of one group.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GroupReport {
    /// The agents that have a tunnel, and whether each has joined the group.
    agents: BTreeMap<AgentId, bool>,
    status: ObservedStatus,
    /// The config revision that `resources` refers to.
    revision: Option<u64>,
    /// Omits the resources whose reason is `ok`.
    resources: BTreeMap<Name, ObservedStatus>,
    conditions: KeyedConditions,
    is_in_maintenance: bool,
}

/// A [`StateReason`], in a form that another version of the gateway can read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObservedStatus {
    pub state: ServiceState,
    pub severity: Severity,
    pub reason: String,
    pub message: String,
}

/// How current a gateway's view of a group is, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Authority {
    NoTunnel,
    /// It has tunnels, but only to agents that have not joined the group.
    JoiningAgents,
    JoinedAgent,
}

/// What all live gateways observe of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedGroup {
    /// The agents that have a tunnel, and whether each has joined the group.
    pub agents: BTreeMap<AgentId, bool>,
    pub status: ObservedStatus,
    /// `None` until a majority has reported the group's config.
    pub resources: Option<BTreeMap<Name, ObservedStatus>>,
    pub conditions: KeyedConditions,
    /// Agents are being restarted or installed, and none has failed.
    pub is_in_maintenance: bool,
}

impl From<StateReason> for ObservedStatus {
    fn from(reason: StateReason) -> Self {
        Self {
            state: reason.state(),
            severity: reason.severity(),
            reason: reason.as_str().to_owned(),
            message: reason.to_string(),
        }
    }
}

impl Default for ObservedStatus {
    fn default() -> Self {
        StateReason::NoAgentsJoined.into()
    }
}

impl GroupReport {
    pub(crate) fn new(
        group: &GroupObservation,
        health: &HealthEvaluation,
        names: &BTreeMap<AgentId, Name>,
    ) -> Self {
        let view = group.view.as_deref();
        let mut agents = BTreeMap::new();
        for (id, agent) in &group.members {
            if !agent.tunnels.is_empty() {
                let is_member = view.is_some_and(|view| view.members.contains_key(id));
                agents.insert(*id, is_member && agent.snapshot.is_some());
            }
        }

        Self {
            agents,
            status: health.group.into(),
            revision: view.map(|view| view.revision),
            resources: health
                .resources
                .iter()
                .filter(|(_, status)| status.reason != StateReason::Ok)
                .map(|(name, status)| (name.clone(), status.reason.into()))
                .collect(),
            conditions: collect_conditions(group, health, names),
            is_in_maintenance: is_in_maintenance(group, health),
        }
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        !self.agents.is_empty()
    }

    /// Only a gateway with a tunnel to an agent that has joined has a current view of the group.
    fn authority(&self) -> Authority {
        if self.agents.values().any(|has_joined| *has_joined) {
            Authority::JoinedAgent
        } else if self.has_tunnels() {
            Authority::JoiningAgents
        } else {
            Authority::NoTunnel
        }
    }

    fn resource_status(&self, name: &Name, revision: u64) -> ObservedStatus {
        match self.resources.get(name) {
            // In another revision, the resource may not exist, or may have another target.
            _ if self.revision != Some(revision) => StateReason::NotChecked.into(),
            Some(status) => status.clone(),
            None => StateReason::Ok.into(),
        }
    }
}

impl ObservedGroup {
    /// Combines the gateways' reports. `table` is the one that this gateway routes by.
    pub(crate) fn merge(mut reports: Vec<&GroupReport>, table: Option<&RoutingTable>) -> Self {
        let mut agents = BTreeMap::new();
        for (id, has_joined) in reports.iter().flat_map(|report| &report.agents) {
            *agents.entry(*id).or_default() |= *has_joined;
        }

        let highest = reports.iter().map(|report| report.authority()).max();
        reports.retain(|report| Some(report.authority()) == highest);

        let mut conditions: KeyedConditions = reports
            .iter()
            .flat_map(|report| report.conditions.clone())
            .collect();
        // A gateway that is cut off from a peer does not count that peer's tunnels.
        for id in agents.keys() {
            conditions.remove(&condition_key(id, ConditionKind::NoTunnel));
        }

        let resources = table.map(|table| {
            table
                .resources
                .keys()
                .map(|name| {
                    let each = reports
                        .iter()
                        .map(|report| report.resource_status(name, table.revision));
                    (name.clone(), most_severe(each))
                })
                .collect()
        });

        Self {
            agents,
            status: most_severe(reports.iter().map(|report| report.status.clone())),
            resources,
            conditions,
            // Only a gateway that an agent was connected to knows that it shut down gracefully.
            is_in_maintenance: reports.iter().any(|report| report.is_in_maintenance),
        }
    }
}

pub(super) fn condition_key(subject: impl std::fmt::Display, kind: ConditionKind) -> String {
    format!("{subject}/{}", kind.code())
}

fn most_severe(statuses: impl Iterator<Item = ObservedStatus>) -> ObservedStatus {
    statuses
        .max_by_key(|status| (status.severity, status.state != ServiceState::Unknown))
        .unwrap_or_default()
}

fn collect_conditions(
    group: &GroupObservation,
    health: &HealthEvaluation,
    names: &BTreeMap<AgentId, Name>,
) -> KeyedConditions {
    let mut all = KeyedConditions::new();
    // A condition is no more urgent than its subject's state, which may be an unfinished setup.
    let limit = health.site.severity().max(Severity::Warning);
    add_conditions(
        &mut all,
        &group.group.to_string(),
        &group.label,
        &health.conditions,
        limit,
    );

    for (name, status) in &health.resources {
        if !status.is_opted_out {
            let limit = status.reason.severity().max(Severity::Warning);
            add_conditions(
                &mut all,
                name.as_str(),
                name.as_str(),
                &status.conditions,
                limit,
            );
        }
    }

    for (id, agent) in &health.members {
        let name = names.get(id).map_or("", Name::as_str);
        add_conditions(
            &mut all,
            &id.to_string(),
            name,
            &agent.conditions,
            Severity::Critical,
        );
    }
    all
}

/// Adds the warning and critical conditions of one subject, with a severity of at most `limit`.
fn add_conditions(
    all: &mut KeyedConditions,
    subject: &str,
    name: &str,
    conditions: &ConditionSet,
    limit: Severity,
) {
    for condition in conditions.iter() {
        if condition.kind.severity() > Severity::Info && all.len() < MAX_CONDITIONS {
            let mut described = EventCondition::new(subject, name, condition);
            described.severity = described.severity.min(limit);
            all.insert(condition_key(subject, condition.kind), described);
        }
    }
}

fn is_in_maintenance(group: &GroupObservation, health: &HealthEvaluation) -> bool {
    let mut is_planned = health
        .conditions
        .contains(ConditionKind::FewerAgentsThanExpected);
    for (id, agent) in &health.members {
        let has_stopped = group.members.get(id).is_some_and(|seen| seen.stopped);
        match agent.status {
            _ if agent.conditions.contains(ConditionKind::Revoked) => {}
            MemberStatus::NoResponse if !has_stopped => return false,
            MemberStatus::NoResponse | MemberStatus::Draining => is_planned = true,
            _ => {}
        }
    }
    is_planned
}

#[cfg(test)]
mod tests {
    use warren_fleet::testing::group_at;
    use warren_store::testing::{name, test_agent_id};

    use super::*;

    #[test]
    fn most_severe_current_report_counts() {
        let table = group_at(1, &[1], &["db"]).table();
        let report = |reason: StateReason| GroupReport {
            agents: [(test_agent_id(1), true)].into(),
            status: reason.into(),
            revision: Some(table.revision),
            resources: [(name("db"), reason.into())].into(),
            ..GroupReport::default()
        };
        let healthy = report(StateReason::Ok);
        let merge = |other: &GroupReport| {
            let merged = ObservedGroup::merge(vec![&healthy, other], Some(&table));
            [
                merged.status.reason,
                merged.resources.unwrap()[&name("db")].reason.clone(),
            ]
        };
        assert_eq!(merge(&report(StateReason::AgentsElsewhere)), ["ok"; 2]);
        let mut failing = report(StateReason::SessionsFailing);
        assert_eq!(merge(&failing), ["sessions_failing"; 2]);
        failing.revision = Some(table.revision + 1);
        assert_eq!(merge(&failing), ["sessions_failing", "ok"]);
        failing.agents.clear();
        assert_eq!(merge(&failing), ["ok"; 2]);
    }
}
