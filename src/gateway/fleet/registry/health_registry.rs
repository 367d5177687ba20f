//! Collects the inputs of each group's health, and evaluates it.
//!
//! The gateway's own tasks raise conditions here, about the gateway or about a group and its parts.
//! They are kept in memory on each gateway, so every gateway must raise them for itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Instant,
};

use parking_lot::{Mutex, RwLock};
use tracing::{info, warn};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    id::{AgentId, GroupId, Name},
    release::rollout::Rollout,
    status::{FailureLevel, Outcomes, ResourceHistory, SessionOutcomes, StateReason},
};
use warren_net::conditions::ProcessConditions;
use warren_store::{AgentRecord, ExpiringToken, GroupRecord, Store, StoreError, clock::now_s};

use super::{
    GroupEntry, GroupFacts, GroupHealthReport, GroupObservation, HealthEvaluation, HealthSummary,
    Registry,
    agent_usage::{has_local_usage, total_usage},
    evaluate_group,
};

/// The part of a group that a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionSubject {
    Group,
    Agent(AgentId),
    Resource(Name),
}

/// The conditions of a group, its agents and its resources. A subject without conditions has no
/// entry.
pub type ConditionsBySubject = BTreeMap<ConditionSubject, ConditionSet>;

/// Why resource ports are not listening, by group and resource.
pub type PortErrors = BTreeMap<GroupId, BTreeMap<Name, String>>;

/// Returned by [`Registry::health`].
#[derive(Debug, Clone, Copy)]
pub struct HealthRegistry<'a> {
    pub(super) registry: &'a Registry,
}

/// The inputs of health that belong to no single group.
#[derive(Debug, Default)]
pub(super) struct GatewayHealthFacts {
    conditions: ProcessConditions,
    /// The resource ports that are not listening on this gateway, and on its peers.
    port_errors: RwLock<PortErrors>,
    peer_port_errors: RwLock<PortErrors>,
    rollout: RwLock<Arc<Rollout>>,
    /// The groups with a resource whose history has yet to be saved.
    unsaved_history: Mutex<BTreeSet<GroupId>>,
    leases: Mutex<LeaseOutcomes>,
    expiring_tokens: RwLock<Vec<ExpiringToken>>,
}

/// The results of creating leases. Those with a dedicated port can fail on their own.
#[derive(Debug, Default)]
struct LeaseOutcomes {
    plain: Outcomes,
    dedicated: Outcomes,
}

impl<'a> HealthRegistry<'a> {
    /// Returns the versions that operators have set, as last read from the store.
    pub fn rollout(self) -> Arc<Rollout> {
        self.facts().rollout.read().clone()
    }

    /// Replaces [`Self::rollout`], and marks the groups for which that changes something.
    pub fn set_rollout(self, rollout: Arc<Rollout>) {
        let before = std::mem::replace(&mut *self.facts().rollout.write(), rollout.clone());
        if before.default != rollout.default || before.groups != rollout.groups {
            for group in self.registry.all_groups() {
                group.mark_changed();
            }
        }
        for group in before.attempts.keys().chain(rollout.attempts.keys()) {
            if before.attempts.get(group) != rollout.attempts.get(group) {
                self.registry.mark_group(*group);
            }
        }

        let stopped = rollout.progress.iter().find_map(|(version, progress)| {
            Some(format!("{version} ({})", progress.stopped.as_ref()?))
        });
        self.gateway_conditions()
            .set(ConditionKind::RolloutStopped, stopped.as_deref());
    }

    /// Caches the group's agents from the store.
    pub fn set_enrolled_agents<'r>(
        self,
        group: GroupId,
        agents: impl IntoIterator<Item = &'r AgentRecord>,
    ) {
        let entry = self.registry.get_or_create_group(group);
        if entry.with_health_tracker(|tracker| tracker.facts.set_agents(agents.into_iter())) {
            entry.mark_changed();
        }
    }

    /// Returns the cached names of the group's admitted agents.
    pub fn agent_names(self, group: GroupId) -> BTreeMap<AgentId, Name> {
        let Some(entry) = self.registry.get_group(group) else {
            return BTreeMap::new();
        };
        entry.with_health_tracker(|tracker| {
            let enrolled = tracker.facts.enrolled.iter();
            enrolled
                .map(|(id, agent)| (*id, agent.name.clone()))
                .collect()
        })
    }

    /// Returns the cached number of the group's agents that are not revoked.
    pub fn agent_count(self, group: GroupId) -> usize {
        self.registry.get_group(group).map_or(0, |entry| {
            entry.with_health_tracker(|tracker| {
                tracker.facts.enrolled.len() + tracker.facts.awaiting_approval.len()
            })
        })
    }

    /// Records only a group's expected number of agents.
    pub fn set_expected_agents(self, group: &GroupRecord) {
        let entry = self.registry.get_or_create_group(group.id);
        entry.set_expected_agents(group.expected_agents);
    }

    /// Returns the number of agents that the group should have, or 0 if that is not set.
    pub(crate) fn expected_agents(self, group: GroupId) -> u32 {
        self.registry.get_group(group).map_or(0, |entry| {
            entry.with_health_tracker(|tracker| tracker.facts.expected_agents)
        })
    }

    /// Returns the group's health, which is evaluated only if the group has changed. Returns `None`
    /// if the registry knows a different number of `enrolled` agents.
    pub fn cached_group_health(
        self,
        group: GroupId,
        enrolled: usize,
        now_ms: u64,
    ) -> Option<HealthSummary> {
        let entry = self.registry.get_group(group)?;
        if entry.is_health_stale.load(SeqCst) {
            self.evaluate(&entry, now_ms);
        }
        let (health, counted) = entry.with_health_tracker(|tracker| tracker.latest)?;
        (counted == enrolled).then_some(health)
    }

    /// Evaluates the health of the group and its agents, and records when each last changed.
    pub fn evaluate_health(self, group: GroupId, now_ms: u64) -> GroupHealthReport {
        let (_, report) = self.evaluate(&self.registry.get_or_create_group(group), now_ms);
        report
    }

    /// Like [`Self::evaluate_health`], and also returns what was evaluated. Returns `None` if the
    /// group is not in the store.
    pub fn evaluate_stored_group(
        self,
        group: GroupId,
        now_ms: u64,
    ) -> Option<(GroupObservation, GroupHealthReport)> {
        let entry = self.registry.get_group(group)?;
        entry
            .exists_in_store()
            .then(|| self.evaluate(&entry, now_ms))
    }

    fn evaluate(self, group: &GroupEntry, now_ms: u64) -> (GroupObservation, GroupHealthReport) {
        // The inputs are read under the tracker's lock, so that an older evaluation on another
        // thread cannot be recorded after a newer one.
        group.with_health_tracker(|tracker| {
            group.is_health_stale.store(false, SeqCst);
            // This comes first, so that usage that ends during the evaluation causes another one.
            if has_local_usage(&group.state.lock(), Instant::now()) {
                group.mark_changed();
            }

            let observed = group.observe();
            let facts = &mut tracker.facts;
            self.refresh_facts(group, facts, now_ms);
            if let Some(at_s) = facts.next_certificate_change_s(&observed) {
                self.registry
                    .mark_group_at(group.id, at_s.saturating_mul(1_000));
            }

            let evaluation = evaluate_group(&observed, facts);
            self.apply_conclusions(group, facts, &evaluation);
            let report = tracker.record(evaluation, now_ms);

            if changes_with_time(&tracker.facts, &report.evaluation) {
                group.mark_changed();
            }
            (observed, report)
        })
    }

    /// Reads the inputs of an evaluation that are kept outside the group's tracker.
    fn refresh_facts(self, group: &GroupEntry, facts: &mut GroupFacts, now_ms: u64) {
        let policy = group.policy();
        facts.now_s = now_ms / 1_000;

        let mut state = group.state.lock();
        let now = Instant::now();
        let has_peer_reports = state.has_recent_peer_reports(now);
        facts.usage = total_usage(&state, now);
        facts.remote_agents = state.agents_at_peers(now);
        facts.is_view_partial = state.is_view_partial(now);
        facts.lacks_peer_reports = !has_peer_reports && state.is_reported_by_peers();
        facts.outcomes = state.outcomes.summarize(has_peer_reports, facts.now_s);
        drop(state);

        facts.opted_out = self.registry.alert_labels().opted_out(group.id);
        facts.locked_by = policy
            .locks
            .covering(group.id, policy.customer)
            .map(|target| target.kind());
        facts.locked_resources = policy.locks.resources_of(group.id).cloned().collect();
        facts.port_errors = self.port_errors_of_group(group.id);

        // Agents renew when half of the lifetime is left, so renewal is overdue at a quarter.
        facts.renewal_overdue_s = self.registry.inner.certificate_lifetime.as_secs() / 4;

        let rollout = self.rollout();
        let attempt = rollout.attempts.get(&group.id);
        let failed = attempt.filter(|attempt| attempt.is_failing());
        facts.wanted_version = rollout.version_of(group.id).cloned().map(Box::new);
        facts.failed_update = failed.cloned().map(Box::new);
    }

    /// Keeps what an evaluation has concluded about the group's resources.
    fn apply_conclusions(
        self,
        group: &GroupEntry,
        facts: &mut GroupFacts,
        evaluation: &HealthEvaluation,
    ) {
        for (name, status) in &evaluation.resources {
            if let Some(time_s) = status.forgotten_s {
                let state = &mut *group.state.lock();
                state
                    .outcomes
                    .forget_failures_until(&state.table, name, time_s, facts.now_s);
            }
            if let Some(history) = &status.new_history {
                facts.history.set(name.clone(), history.clone());
                self.facts().unsaved_history.lock().insert(group.id);
            }
        }
    }

    /// Records that an operator's test of a resource has passed. Its sessions' failures so far no
    /// longer count, so an outage can end without waiting for the next caller.
    pub fn record_passed_test(self, group: GroupId, resource: &Name) {
        let Some(entry) = self.registry.get_group(group) else {
            return;
        };

        entry.with_health_tracker(|tracker| {
            let history = &mut tracker.facts.history;
            let known = history.get(resource).cloned().unwrap_or_default();
            history.set(resource.clone(), known.cleared(now_s()));
        });
        self.facts().unsaved_history.lock().insert(group);
        entry.mark_changed();
    }

    pub(crate) fn set_stored_history(
        self,
        group: GroupId,
        stored: BTreeMap<Name, ResourceHistory>,
    ) {
        let Some(entry) = self.registry.get_group(group) else {
            return;
        };
        if entry.with_health_tracker(|tracker| tracker.facts.history.replace_stored(stored)) {
            entry.mark_changed();
        }
    }

    /// Saves the history of the resources for which it has changed.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable. The next call saves the same records again.
    pub async fn save_history(self, store: &Store) -> Result<(), StoreError> {
        let groups = std::mem::take(&mut *self.facts().unsaved_history.lock());
        let mut records = Vec::new();
        for entry in groups.iter().filter_map(|id| self.registry.get_group(*id)) {
            let unsaved =
                entry.with_health_tracker(|tracker| tracker.facts.history.unsaved().clone());
            for (name, history) in unsaved {
                records.push((entry.id, name, history));
            }
        }

        let result = store.resource_history().save(&records).await;
        if result.is_err() {
            self.facts().unsaved_history.lock().extend(groups);
        }
        result
    }

    /// Records that a lease was created, or the error for which the gateway could not create it.
    pub fn record_lease_result(self, has_port: bool, result: Result<(), &str>) {
        let mut leases = self.facts().leases.lock();
        let outcomes = if has_port {
            &mut leases.dedicated
        } else {
            &mut leases.plain
        };

        match result {
            Ok(()) => outcomes.record_pass(now_s()),
            Err(error) => outcomes.record_failure(error, now_s()),
        }
    }

    /// Raises or clears `leases_failing`. Failures during an outage of the store end with that
    /// outage, which has a condition of its own.
    pub fn update_lease_condition(self, is_store_available: bool) {
        let leases = &mut *self.facts().leases.lock();
        for kind in [&mut leases.plain, &mut leases.dedicated] {
            kind.expire(now_s());
            if !is_store_available {
                kind.forget_failures_until(now_s());
            }
        }

        let failing = [&leases.plain, &leases.dedicated]
            .into_iter()
            .find(|kind| kind.failure_level() == FailureLevel::NearlyAll);
        let detail = failing.map(Outcomes::last_error);
        self.gateway_conditions()
            .set(ConditionKind::LeasesFailing, detail);
    }

    /// Returns the tokens that are due for rotation, as of their last check.
    pub fn expiring_tokens(self) -> Vec<ExpiringToken> {
        self.facts().expiring_tokens.read().clone()
    }

    pub fn set_expiring_tokens(self, tokens: Vec<ExpiringToken>) {
        *self.facts().expiring_tokens.write() = tokens;
    }

    /// Returns the resource ports that are not listening on this gateway.
    pub fn port_errors(self) -> PortErrors {
        self.facts().port_errors.read().clone()
    }

    /// Replaces the resource ports that are not listening on this gateway.
    pub fn set_port_errors(self, errors: PortErrors) {
        self.replace_port_errors(&self.facts().port_errors, &errors);
    }

    /// Replaces the resource ports that are not listening on peer gateways.
    pub fn set_peer_port_errors(self, errors: PortErrors) {
        self.replace_port_errors(&self.facts().peer_port_errors, &errors);
    }

    fn replace_port_errors(self, known: &RwLock<PortErrors>, errors: &PortErrors) {
        let before = std::mem::replace(&mut *known.write(), errors.clone());
        for group in before.keys().chain(errors.keys()) {
            if before.get(group) != errors.get(group) {
                self.registry.mark_group(*group);
            }
        }
    }

    fn port_errors_of_group(self, group: GroupId) -> BTreeMap<Name, String> {
        let facts = self.facts();
        let mut errors = BTreeMap::new();
        for known in [&facts.peer_port_errors, &facts.port_errors] {
            if let Some(found) = known.read().get(&group) {
                errors.extend(found.clone());
            }
        }
        errors
    }

    /// Returns the conditions of this gateway itself.
    pub fn gateway_conditions(self) -> &'a ProcessConditions {
        &self.facts().conditions
    }

    /// Raises a condition if there is a `detail`, and clears it otherwise. Only a transition is
    /// logged. Does nothing for an unknown group.
    pub fn set_condition(
        self,
        group: GroupId,
        subject: &ConditionSubject,
        kind: ConditionKind,
        detail: Option<&str>,
    ) {
        let Some(entry) = self.registry.get_group(group) else {
            return;
        };
        let was_raised = entry.with_health_tracker(|tracker| {
            // There is nothing to clear. A temporary entry would leave the empty map allocated.
            if detail.is_none() && !tracker.facts.raised.contains_key(subject) {
                return false;
            }

            let conditions = tracker.facts.raised.entry(subject.clone()).or_default();
            let before = conditions.get(kind).cloned();
            conditions.set(kind, detail);
            if conditions.get(kind) != before.as_ref() {
                entry.mark_changed();
            }

            if conditions.is_empty() {
                tracker.facts.raised.remove(subject);
            }
            before.is_some()
        });
        if was_raised == detail.is_some() {
            return;
        }
        // A process that has handed over has no agents, so every group looks faulty to it. Its
        // successor writes to the same log, and knows better.
        if self.registry.is_lingering() {
            return;
        }

        let subject = match subject {
            ConditionSubject::Group => entry.label().to_string(),
            ConditionSubject::Agent(agent) => agent.to_string(),
            ConditionSubject::Resource(resource) => resource.to_string(),
        };
        let condition = kind.code();
        match detail {
            Some(detail) => {
                warn!(%group, subject, condition, detail, advice = kind.advice(), "condition raised")
            }
            None => info!(%group, subject, condition, "condition cleared"),
        }
    }

    fn facts(self) -> &'a GatewayHealthFacts {
        &self.registry.inner.health
    }
}

/// Returns whether the evaluation may change with no new input. Failures expire, and so does a
/// success that outweighs failing health checks.
fn changes_with_time(facts: &GroupFacts, evaluation: &HealthEvaluation) -> bool {
    facts
        .outcomes
        .values()
        .any(SessionOutcomes::has_recent_failures)
        || evaluation
            .resources
            .values()
            .any(|status| status.reason == StateReason::OnlyHealthChecksFailing)
}
