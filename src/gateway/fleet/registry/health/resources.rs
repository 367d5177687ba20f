//! Gathers the evidence about each of a group's resources, and explains the state that follows.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::FailingTarget;
use warren_balance::caller_key;
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    config::{HealthCheckMode, Resource, ResourceKind},
    group::{
        signed_config::SettingKey,
        state::{HealthState, MemberAdminState, Revision},
    },
    id::{AgentId, Name},
    status::{
        GroupObservations, ResourceHistory, ResourceObservations, ServiceState, SessionOutcomes,
        StateReason, assess_resource,
    },
};

use super::{
    GroupFacts, ObservedAgents,
    failing_targets::{collect_failing_targets, describe_down_targets},
};
use crate::registry::{ConditionSubject, RoutedResource, RoutingTable};

/// The state of a resource, and what explains it.
#[derive(Debug, Clone)]
pub struct ResourceStatus {
    pub reason: StateReason,
    pub conditions: ConditionSet,
    /// Which targets fail from which agent, if the resource has several.
    pub failing_targets: Vec<FailingTarget>,
    /// The resource raises no alert, and does not affect its group's state.
    pub is_opted_out: bool,
    pub(super) expectation: Expectation,
    /// The resource's new record, if the evaluation has changed it.
    pub(in crate::registry) new_history: Option<ResourceHistory>,
    /// The time up to which the evaluation has forgotten failures, if it has forgotten any.
    pub(in crate::registry) forgotten_s: Option<u64>,
}

/// Whether a resource's sessions are expected to fail, and since when, in Unix seconds.
#[derive(Debug, Clone, Copy)]
pub struct Expectation {
    outage: Option<StateReason>,
    since_s: u64,
}

impl Expectation {
    /// The `since_s` of a resource for which no outage has been expected so far.
    const SINCE_ALWAYS: u64 = 0;
}

/// The inputs that all resources of a group share.
pub(super) struct ResourceEvaluator<'a> {
    pub(super) view: &'a RoutingTable,
    pub(super) seen: &'a ObservedAgents,
    pub(super) facts: &'a GroupFacts,
    pub(super) group: &'a GroupObservations,
    pub(super) serving: &'a BTreeSet<AgentId>,
}

impl ResourceEvaluator<'_> {
    pub(super) fn evaluate_all(&self) -> BTreeMap<Name, ResourceStatus> {
        let mut failing = collect_failing_targets(
            self.view,
            self.seen,
            &self.facts.remote_agents,
            self.serving,
        );
        let mut statuses = BTreeMap::new();
        for (name, known) in self.view.resources.iter() {
            let failing = failing.remove(name).unwrap_or_default();
            statuses.insert(name.clone(), self.evaluate(name, known, failing));
        }
        statuses
    }

    fn evaluate(
        &self,
        name: &Name,
        known: &RoutedResource,
        failing_targets: Vec<FailingTarget>,
    ) -> ResourceStatus {
        let facts = self.facts;
        let down_targets = describe_down_targets(&failing_targets);
        let observed = self.observe(name, known, down_targets.as_deref());

        let outage = observed.expected_outage();
        let expectation = self.expectation(name, outage);

        let mut sessions = facts.outcomes.get(name).cloned().unwrap_or_default();
        let known_history = facts.history.get(name);
        let forgotten_s = explained_until_s(outage, known_history, &sessions);
        if let Some(time_s) = forgotten_s {
            sessions.forget_failures_until(time_s);
        }
        let new_history = ResourceHistory::update(known_history, &observed, &sessions, facts.now_s);
        let history = new_history.as_ref().or(known_history);
        let reason = assess_resource(
            &observed,
            &sessions,
            history,
            expectation.since_s,
            facts.now_s,
        );

        let mut conditions = self.setup_conditions(name, known, &observed);
        let cause = match reason {
            StateReason::NeverWorked => outage.unwrap_or(StateReason::SessionsFailing),
            _ => reason,
        };
        match cause {
            StateReason::NoSelectedAgent => {
                let detail = describe_selection(self.view, name, &known.resource);
                conditions.raise(ConditionKind::NoSelectedAgent, &detail);
            }
            StateReason::HealthChecksFailing => self.raise_failing_checks(name, &mut conditions),
            StateReason::SessionsFailing | StateReason::SomeSessionsFailing => {
                let error = match history.and_then(|history| history.outage.as_deref()) {
                    // This gateway has restarted since the last failure.
                    Some(outage) if !sessions.has_failures() => &outage.error,
                    _ => sessions.step(sessions.worst_step()).last_error(),
                };
                conditions.raise(ConditionKind::SessionsFailing, error);
            }
            _ => {
                conditions.set(ConditionKind::SomeTargetsDown, down_targets.as_deref());
            }
        }

        ResourceStatus {
            reason,
            conditions,
            failing_targets,
            is_opted_out: facts.opted_out.contains(name),
            expectation,
            new_history,
            forgotten_s,
        }
    }

    /// Returns since when `outage` has been expected, or not expected, for a resource.
    fn expectation(&self, name: &Name, outage: Option<StateReason>) -> Expectation {
        let now_s = self.facts.now_s;
        let since_s = match self.facts.expectations.get(name) {
            Some(before) if before.outage == outage => before.since_s.min(now_s),
            None if outage.is_none() => Expectation::SINCE_ALWAYS,
            _ => now_s,
        };
        Expectation { outage, since_s }
    }

    /// Returns the conditions of a resource that do not depend on its state.
    fn setup_conditions(
        &self,
        name: &Name,
        known: &RoutedResource,
        observed: &ResourceObservations,
    ) -> ConditionSet {
        let wrong_folders = match known.resource.kind {
            ResourceKind::Folder(_) => {
                let selected = super::selected_agents(self.view, name, self.serving);
                describe_wrong_folders(self.view, self.seen, name, &selected)
            }
            _ => None,
        };

        let mut conditions = self
            .facts
            .raised_for(&ConditionSubject::Resource(name.clone()));
        conditions.set(
            ConditionKind::ResourceLocked,
            observed.is_locked.then_some(""),
        );
        conditions.set(ConditionKind::PortUnavailable, self.port_error(name, known));
        conditions.set(ConditionKind::FoldersDiffer, wrong_folders.as_deref());
        conditions
    }

    /// Gathers what is known about a resource, apart from its sessions.
    fn observe(
        &self,
        name: &Name,
        known: &RoutedResource,
        down_targets: Option<&str>,
    ) -> ResourceObservations {
        let key = SettingKey::Resource(name.clone());
        let mut observed = ResourceObservations {
            group_outage: self.group.outage(),
            target_digest: digest_targets(&known.targets),
            is_locked: self.facts.locked_resources.contains(name),
            is_in_conflict: self.view.config.is_in_conflict(&key),
            has_port_error: self.port_error(name, known).is_some(),
            has_health_checks: known.resource.probe != HealthCheckMode::Off,
            has_down_target: down_targets.is_some(),
            is_view_partial: self.group.is_view_partial,
            lacks_peer_reports: self.facts.lacks_peer_reports,
            needs_failover: self.group.needs_failover(),
            ..ResourceObservations::default()
        };
        self.count_agents(name, known.revision, &mut observed);
        observed
    }

    fn port_error(&self, name: &Name, known: &RoutedResource) -> Option<&str> {
        // Callers do not use a port that is closed on purpose.
        if known.resource.is_port_closed() {
            return None;
        }
        self.facts.port_errors.get(name).map(String::as_str)
    }

    /// Raises the condition that each serving agent reports for its health check of a resource.
    fn raise_failing_checks(&self, name: &Name, conditions: &mut ConditionSet) {
        for id in super::selected_agents(self.view, name, self.serving) {
            let kind = reported_condition(self.seen, id, name);
            let health = self.view.resource_health.get(&(id, name.clone()));
            let detail = health.map_or("", |health| health.detail.as_str());
            conditions.raise(kind.unwrap_or(ConditionKind::TargetDown), detail);
        }
    }

    fn count_agents(&self, name: &Name, revision: Revision, observed: &mut ResourceObservations) {
        for (id, member) in &self.view.members {
            if !self.view.selects(*id, name) {
                continue;
            }

            observed.selected += 1;
            observed.enabled += u32::from(member.admin_state == MemberAdminState::Enabled);
            if !self.serving.contains(id) {
                continue;
            }

            let health = if observed.has_health_checks {
                Some(self.view.resource_status(*id, name))
            } else {
                None
            };
            let is_failing = health == Some(HealthState::Down);
            let is_ejected = self
                .facts
                .usage
                .get(id)
                .is_some_and(|usage| usage.is_ejected(name));

            observed.serving += 1;
            observed.failing += u32::from(is_failing);
            observed.usable += u32::from(!is_failing && !is_ejected);

            // A resource without a health record counts as up, so also require a completed check.
            if health == Some(HealthState::Up) && self.has_checked(id, revision) {
                observed.passing += 1;
                // A peer gateway's report may omit a failing check, so it proves nothing.
                let seen = self.seen.get(id);
                observed.has_passed_check |= seen.is_some_and(|seen| !seen.tunnels.is_empty());
            }
        }
    }

    fn has_checked(&self, id: &AgentId, revision: Revision) -> bool {
        let local = self.seen.get(id).filter(|seen| !seen.tunnels.is_empty());
        let probed = if let Some(seen) = local {
            let Some(own) = &seen.snapshot else {
                return false;
            };
            own.self_report.probed_revision
        } else if let Some(remote) = self.facts.remote_agents.get(id) {
            remote.probed_revision
        } else {
            return false;
        };

        // An agent that does not report its progress counts as done.
        probed.is_none_or(|probed| probed >= revision)
    }
}

fn digest_targets(targets: &[String]) -> u64 {
    let hashes = targets.iter().map(|target| caller_key(target.as_bytes()));
    hashes.fold(0, u64::wrapping_add)
}

/// Returns the time up to which failed sessions must not count against a resource, if it has any.
fn explained_until_s(
    expected_outage: Option<StateReason>,
    history: Option<&ResourceHistory>,
    sessions: &SessionOutcomes,
) -> Option<u64> {
    if !sessions.has_failures() {
        return None;
    }

    // They end with their cause, even if no caller comes back to show it.
    if expected_outage.is_some_and(|outage| outage.state() != ServiceState::Unknown) {
        return sessions.last_failure_s();
    }

    let history = history?;
    history.outage.is_none().then_some(history.changed_s)
}

/// Returns the condition that agent `id` reports for a resource.
fn reported_condition(
    seen: &ObservedAgents,
    id: AgentId,
    resource: &Name,
) -> Option<ConditionKind> {
    let report = &seen.get(&id)?.snapshot.as_ref()?.self_report;
    ConditionKind::from_code(report.resource_conditions.get(resource.as_str())?)
}

/// Names the agents among `selected` that report the wrong directory for a folder, unless none or
/// all of them do.
fn describe_wrong_folders(
    view: &RoutingTable,
    seen: &ObservedAgents,
    resource: &Name,
    selected: &[AgentId],
) -> Option<String> {
    let mut names = Vec::new();
    for id in selected {
        if reported_condition(seen, *id, resource) == Some(ConditionKind::WrongFolder) {
            names.extend(view.members.get(id).map(|member| member.name.as_str()));
        }
    }
    (!names.is_empty() && names.len() < selected.len()).then(|| names.join(", "))
}

/// Names the agents that a resource selects, none of which is serving, and says why.
fn describe_selection(view: &RoutingTable, name: &Name, resource: &Resource) -> String {
    let selected = view
        .members
        .iter()
        .filter(|(id, _)| view.selects(**id, name));
    let describe = selected.map(|(_, member)| match member.admin_state {
        MemberAdminState::Enabled => format!("{} is unavailable", member.name),
        MemberAdminState::Draining => format!("{} is drained", member.name),
        MemberAdminState::Disabled => format!("{} is disabled", member.name),
    });
    let agents: Vec<String> = describe.collect();
    if agents.is_empty() {
        format!("no agent matches `{}`", resource.agents)
    } else {
        agents.join(", ")
    }
}
