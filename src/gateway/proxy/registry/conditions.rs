//! The conditions that the gateway's own tasks raise, about the gateway or about a group and its parts.
//!
//! They are kept in memory on each gateway, so every gateway must raise them for itself.

use std::collections::BTreeMap;

use tracing::{info, warn};
use warren_core::{
    id::{AgentId, GroupId, Name},
    status::{ConditionKind, ConditionSet},
};
use warren_net::conditions::ProcessConditions;

use super::Registry;

/// Maximum number of ports that the gateway's own condition names.
const MAX_NAMED_PORTS: usize = 5;

/// The part of a group that a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionSubject {
    Group,
    Agent(AgentId),
    Resource(Name),
}

/// The conditions of a group, its agents and its resources. A subject without conditions has no entry.
pub type ConditionsBySubject = BTreeMap<ConditionSubject, ConditionSet>;

/// Why resource ports are not listening, by group and resource.
pub type PortErrors = BTreeMap<GroupId, BTreeMap<Name, String>>;

impl Registry {
    /// Returns the resource ports that are not listening on this gateway.
    pub fn port_errors(&self) -> PortErrors {
        self.inner.port_errors.read().clone()
    }

    /// Replaces the resource ports that are not listening on this gateway.
    pub(crate) fn set_port_errors(&self, errors: PortErrors) {
        let described = errors.iter().flat_map(|(group, errors)| {
            let label = self.group_label(*group);
            errors.iter().map(move |(resource, error)| format!("{label}/{resource} ({error})"))
        });
        let described: Vec<_> = described.take(MAX_NAMED_PORTS).collect();
        let detail = (!described.is_empty()).then(|| described.join(", "));
        self.inner.conditions.set(ConditionKind::ResourcePortsUnavailable, detail.as_deref());
        *self.inner.port_errors.write() = errors;
    }

    /// Replaces the resource ports that are not listening on peer gateways.
    pub fn set_peer_port_errors(&self, errors: PortErrors) {
        *self.inner.peer_port_errors.write() = errors;
    }

    pub(super) fn port_errors_of_group(&self, group: GroupId) -> BTreeMap<Name, String> {
        let mut errors = self.inner.peer_port_errors.read().get(&group).cloned().unwrap_or_default();
        errors.extend(self.inner.port_errors.read().get(&group).cloned().unwrap_or_default());
        errors
    }

    /// Returns the conditions of this gateway itself.
    pub fn gateway_conditions(&self) -> &ProcessConditions {
        &self.inner.conditions
    }

    /// Raises a condition if there is a `detail`, and clears it otherwise. Only a transition is logged. Does
    /// nothing for an unknown group.
    pub fn set_condition(
        &self,
        group: GroupId,
        subject: &ConditionSubject,
        kind: ConditionKind,
        detail: Option<&str>,
    ) {
        let Some(entry) = self.get_group(group) else { return };
        let was_raised = entry.with_health_tracker(|tracker| {
            let conditions = tracker.facts.raised.entry(subject.clone()).or_default();
            let was_raised = conditions.contains(kind);
            conditions.set(kind, detail);
            if conditions.is_empty() {
                tracker.facts.raised.remove(subject);
            }
            was_raised
        });
        if was_raised == detail.is_some() {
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
}
