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

/// The part of a group that a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionSubject {
    Group,
    Agent(AgentId),
    Resource(Name),
}

/// The conditions of a group, its agents and its resources. A subject without conditions has no entry.
pub type ConditionsBySubject = BTreeMap<ConditionSubject, ConditionSet>;

impl Registry {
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
            let conditions = tracker.raised.entry(subject.clone()).or_default();
            let was_raised = conditions.contains(kind);
            conditions.set(kind, detail);
            if conditions.is_empty() {
                tracker.raised.remove(subject);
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
