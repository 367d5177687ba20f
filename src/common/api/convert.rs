//! Conversions between protobuf messages and core's types. Decoding is strict, with one error for
//! each cause.

use thiserror::Error;
use warren_core::{
    config::spec::SpecError,
    group::{
        signed::MalformedStatement,
        signed_config::ConfigVersion,
        state::{HealthRecord, HealthState, MemberAdminState},
        view::MembershipRole,
    },
    id::{AgentId, IdError, NameError},
    net::destination::DestinationError,
};

use crate::{time, v1};

mod conditions;
mod group_view_snapshot;
mod raft_report;
mod resources;
mod secret_metadata;
mod tcp_stats;
mod update_report;
mod usage;

pub use conditions::{
    conditions_to_proto, reported_conditions_from_proto, reported_conditions_to_proto,
};
pub use group_view_snapshot::{MAX_MEMBERS, Snapshot, snapshot_from_proto, snapshot_to_proto};
pub use resources::{auth, resource_type};
pub use secret_metadata::secret_policy_to_proto;
pub use tcp_stats::tcp_stats_to_proto;
pub use update_report::{attempt_report_from_proto, update_state_to_proto};
pub use usage::{set_usage, usage_from_proto, usage_to_proto};

/// Why a protobuf message is invalid.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConvertError {
    #[error("missing field `{0}`")]
    MissingField(&'static str),
    #[error("unknown value {value} for field `{field}`")]
    UnknownEnumValue { field: &'static str, value: i32 },
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Resource(#[from] SpecError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Destination(#[from] DestinationError),
    #[error(transparent)]
    Statement(#[from] MalformedStatement),
    #[error("too many {what}: {found} exceeds the limit of {max}")]
    TooMany {
        what: &'static str,
        found: usize,
        max: usize,
    },
    #[error("{what} exceeds the limit of {max} bytes")]
    TooLong { what: &'static str, max: usize },
}

/// Encodes a string field that is empty if there is no value.
pub fn string_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Encodes a repeated string field.
pub fn to_strings(values: impl IntoIterator<Item: ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// Parses an agent ID. The empty string is `None`.
///
/// # Errors
///
/// Fails if the string is not an agent ID.
pub fn parse_optional_agent_id(text: &str) -> Result<Option<AgentId>, ConvertError> {
    if text.is_empty() {
        Ok(None)
    } else {
        Ok(Some(text.parse()?))
    }
}

pub const fn config_version_to_proto(version: ConfigVersion) -> v1::ConfigVersion {
    v1::ConfigVersion {
        revision: version.revision,
        id: version.id,
    }
}

/// Decodes a version. An absent one is that of the empty config.
pub fn config_version_from_proto(version: Option<v1::ConfigVersion>) -> ConfigVersion {
    let v1::ConfigVersion { revision, id } = version.unwrap_or_default();
    ConfigVersion { revision, id }
}

pub fn health_status_to_proto(status: HealthState) -> v1::HealthStatus {
    match status {
        HealthState::Up => v1::HealthStatus::Up,
        HealthState::Suspect => v1::HealthStatus::Suspect,
        HealthState::Down => v1::HealthStatus::Down,
    }
}

/// Decodes a health status.
///
/// # Errors
///
/// Fails if the value is unspecified or unknown.
pub fn health_status_from_proto(value: i32) -> Result<HealthState, ConvertError> {
    match v1::HealthStatus::try_from(value) {
        Ok(v1::HealthStatus::Up) => Ok(HealthState::Up),
        Ok(v1::HealthStatus::Suspect) => Ok(HealthState::Suspect),
        Ok(v1::HealthStatus::Down) => Ok(HealthState::Down),
        Ok(v1::HealthStatus::Unspecified) | Err(_) => Err(ConvertError::UnknownEnumValue {
            field: "status",
            value,
        }),
    }
}

/// Decodes an admin state.
///
/// # Errors
///
/// Fails if the value is unspecified or unknown.
pub fn admin_state_from_proto(value: i32) -> Result<MemberAdminState, ConvertError> {
    match v1::AdminState::try_from(value) {
        Ok(v1::AdminState::Enabled) => Ok(MemberAdminState::Enabled),
        Ok(v1::AdminState::Draining) => Ok(MemberAdminState::Draining),
        Ok(v1::AdminState::Disabled) => Ok(MemberAdminState::Disabled),
        Ok(v1::AdminState::Unspecified) | Err(_) => Err(ConvertError::UnknownEnumValue {
            field: "admin_state",
            value,
        }),
    }
}

pub fn role_to_proto(role: Option<MembershipRole>) -> v1::RaftRole {
    match role {
        None => v1::RaftRole::Unspecified,
        Some(MembershipRole::Voter) => v1::RaftRole::Voter,
        Some(MembershipRole::Learner) => v1::RaftRole::Learner,
    }
}

/// Decodes a Raft role. `None` means that the agent is not in the Raft membership yet.
///
/// # Errors
///
/// Fails if the value is unknown.
pub fn role_from_proto(value: i32) -> Result<Option<MembershipRole>, ConvertError> {
    match v1::RaftRole::try_from(value) {
        Ok(v1::RaftRole::Unspecified) => Ok(None),
        Ok(v1::RaftRole::Voter) => Ok(Some(MembershipRole::Voter)),
        Ok(v1::RaftRole::Learner) => Ok(Some(MembershipRole::Learner)),
        Err(_) => Err(ConvertError::UnknownEnumValue {
            field: "role",
            value,
        }),
    }
}

pub fn health_to_proto(health: &HealthRecord) -> v1::Health {
    v1::Health {
        status: health_status_to_proto(health.status).into(),
        since_time: time::from_millis(health.since_ms),
        message: health.detail.clone(),
    }
}

/// Decodes a required health field.
///
/// # Errors
///
/// Fails if the field is missing or its status is invalid.
pub fn health_from_proto(health: Option<&v1::Health>) -> Result<HealthRecord, ConvertError> {
    let health = health.ok_or(ConvertError::MissingField("health"))?;
    Ok(HealthRecord {
        status: health_status_from_proto(health.status)?,
        since_ms: time::to_millis(health.since_time),
        detail: health.message.clone(),
    })
}

/// Keeps the valid ones of the first `max` items of an agent's list, and frees the rest's memory.
fn bound_list<T>(list: &mut Vec<T>, max: usize, is_valid: impl Fn(&T) -> bool) {
    list.truncate(max);
    list.retain(is_valid);
    list.shrink_to_fit();
}
