//! The health results that an agent reports to gateways itself, so that they need no quorum.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::{convert, v1};
use warren_core::{
    condition::ConditionKind,
    config::MAX_RESOURCES,
    group::{
        state::{HealthRecord, HealthState},
        view::GroupView,
    },
    id::Name,
    message_formatting::truncate,
    net::destination::Target,
    status::target_usage::Occupancy,
};

use super::{
    MAX_MESSAGE_LEN,
    scheduler::{HealthResults, ProbeProgress},
};
use crate::{BusyTargets, FailingTargets, TargetAddresses};

/// What the health checker knows, in the form in which gateways receive it.
#[derive(Debug, Clone, Default)]
pub struct HealthReport {
    pub progress: ProbeProgress,
    /// The health of each resource that has been checked since the agent started.
    pub(super) health: BTreeMap<Name, HealthRecord>,
    /// The cause of each resource's latest failed check.
    pub(super) causes: BTreeMap<Name, ConditionKind>,
    pub(super) failing_targets: FailingTargets,
    pub(super) busy: BusyTargets,
    pub(super) addresses: TargetAddresses,
}

impl HealthReport {
    /// Takes over the scheduler's results. `now_ms` becomes the start time of each changed status.
    pub(super) fn update(&mut self, results: &HealthResults, now_ms: u64) {
        self.health = results
            .health
            .iter()
            .map(|(name, (status, detail))| {
                let since_ms = match self.health.get(name) {
                    Some(previous) if previous.status == *status => previous.since_ms,
                    _ => now_ms,
                };
                let record = HealthRecord {
                    status: *status,
                    since_ms,
                    detail: detail.clone(),
                };
                (name.clone(), record)
            })
            .collect();

        self.causes.retain(|name, _| {
            self.health
                .get(name)
                .is_some_and(|health| health.status != HealthState::Up)
        });
        self.progress = results.progress.clone();
    }

    /// Returns the cause of a resource's latest failed check, while it is unhealthy.
    pub fn cause_of(&self, resource: &Name) -> Option<ConditionKind> {
        self.causes.get(resource).copied()
    }

    /// Returns the cause and the error message, if this one of a resource's targets fails.
    pub fn failure_of(&self, resource: &Name, target: &Target) -> Option<(ConditionKind, &str)> {
        let failure = self
            .failing_targets
            .get(&(resource.clone(), target.clone()))?;
        Some((failure.cause, &failure.message))
    }

    /// Returns the resources that pass their health checks.
    pub fn passing_resources(&self) -> BTreeSet<Name> {
        self.resources_with(true)
    }

    /// Returns the resources that are not among the [passing ones](Self::passing_resources).
    pub fn failing_resources(&self) -> BTreeSet<Name> {
        self.resources_with(false)
    }

    fn resources_with(&self, is_passing: bool) -> BTreeSet<Name> {
        self.health
            .iter()
            .filter(|(_, record)| {
                // A status without an error is left over from the previous process.
                let passes = record.status == HealthState::Up || record.detail.is_empty();
                passes == is_passing
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Adds the report to the agent's snapshot of `view`, in place of its own replicated results.
    pub fn add_to_snapshot(&self, view: &GroupView, snapshot: &mut v1::GroupSnapshot) {
        self.replace_own_health(view, snapshot);
        self.add_to_self_report(snapshot.self_.get_or_insert_default());
    }

    fn replace_own_health(&self, view: &GroupView, snapshot: &mut v1::GroupSnapshot) {
        let me = view.me.to_string();

        // Until its first check, a restarted agent goes by the result that it last replicated.
        snapshot.health.retain(|entry| {
            entry.agent_id != me
                || entry.resource.parse::<Name>().is_ok_and(|name| {
                    view.state.selects(view.me, &name) && !self.health.contains_key(&name)
                })
        });

        let failing = self.health.iter().filter(|(name, health)| {
            health.status != HealthState::Up && view.state.selects(view.me, name)
        });
        snapshot
            .health
            .extend(failing.map(|(name, health)| v1::ResourceHealth {
                agent_id: me.clone(),
                resource: name.to_string(),
                health: Some(convert::health_to_proto(health)),
            }));
    }

    fn add_to_self_report(&self, own: &mut v1::SelfReport) {
        own.probed_revision = Some(self.progress.revision);
        own.recovering_resources = self
            .progress
            .recovering
            .iter()
            .map(ToString::to_string)
            .collect();
        own.resource_conditions = self
            .causes
            .iter()
            .map(|(name, kind)| (name.to_string(), kind.code().to_owned()))
            .collect();

        let failing = self
            .failing_targets
            .iter()
            .map(|((resource, target), failure)| v1::ReportedTargetFailure {
                resource: resource.to_string(),
                target: target.to_string(),
                code: failure.cause.code().to_owned(),
                message: truncate(&failure.message, MAX_MESSAGE_LEN).into(),
            });
        own.failing_targets = failing.take(MAX_RESOURCES).collect();

        let busy = self
            .busy
            .iter()
            .map(|((resource, target), occupancy)| v1::BusyTarget {
                resource: resource.to_string(),
                target: target.to_string(),
                full: *occupancy == Occupancy::Full,
            });
        own.busy_targets = busy.collect();

        let resolved = self
            .addresses
            .iter()
            .map(|(target, addresses)| v1::ResolvedTarget {
                target: target.to_string(),
                addresses: addresses.iter().map(ToString::to_string).collect(),
            });
        own.resolved_targets = resolved.collect();
    }
}

/// Decodes the other agents' busy targets, as a gateway sends them. Malformed entries are skipped.
pub fn busy_targets_from_proto(targets: &[v1::BusyTarget]) -> BusyTargets {
    targets
        .iter()
        .take(MAX_RESOURCES)
        .filter_map(|busy| {
            let key = (busy.resource.parse().ok()?, busy.target.parse().ok()?);
            let occupancy = if busy.full {
                Occupancy::Full
            } else {
                Occupancy::InUse
            };
            Some((key, occupancy))
        })
        .collect()
}
