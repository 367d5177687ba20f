//! Encodes states and severities, and encodes and decodes conditions.

use warren_core::{
    condition::{Condition, ConditionKind, ConditionScope, ConditionSet, Severity},
    status::ServiceState,
};

use crate::v1;

impl From<Severity> for v1::Severity {
    fn from(value: Severity) -> Self {
        match value {
            Severity::Info => Self::Info,
            Severity::Warning => Self::Warning,
            Severity::Critical => Self::Critical,
        }
    }
}

impl From<ServiceState> for v1::ServiceState {
    fn from(value: ServiceState) -> Self {
        match value {
            ServiceState::AwaitingSetup => Self::AwaitingSetup,
            ServiceState::Paused => Self::Paused,
            ServiceState::Locked => Self::Locked,
            ServiceState::Disabled => Self::Disabled,
            ServiceState::Unknown => Self::Unknown,
            ServiceState::Healthy => Self::Healthy,
            ServiceState::AtRisk => Self::AtRisk,
            ServiceState::Degraded => Self::Degraded,
            ServiceState::Down => Self::Down,
        }
    }
}

/// Encodes conditions for the admin API.
pub fn conditions_to_proto(conditions: &ConditionSet) -> Vec<v1::Condition> {
    conditions
        .iter()
        .map(|condition| v1::Condition {
            code: condition.kind.code().to_owned(),
            severity: v1::Severity::from(condition.kind.severity()).into(),
            message: condition.to_string(),
            advice: condition.kind.advice().to_owned(),
        })
        .collect()
}

/// Encodes an agent's conditions for its self-report.
pub fn reported_conditions_to_proto(conditions: &ConditionSet) -> Vec<v1::ReportedCondition> {
    conditions
        .iter()
        .map(|condition| v1::ReportedCondition {
            code: condition.kind.code().to_owned(),
            detail: condition.detail.clone(),
        })
        .collect()
}

/// Decodes the conditions in an agent's self-report. An agent speaks only for itself, so conditions
/// of other scopes are dropped, as are unknown codes.
pub fn reported_conditions_from_proto(reported: &[v1::ReportedCondition]) -> ConditionSet {
    reported
        .iter()
        .take(ConditionKind::ALL.len())
        .filter_map(|reported| {
            let kind = ConditionKind::from_code(&reported.code)?;
            if kind.scope() != ConditionScope::Agent {
                return None;
            }
            Some(Condition::new(kind, &reported.detail))
        })
        .collect()
}
