//! Conversions between protobuf messages and core's types. Decoding is strict, with one error for each cause.

use std::sync::Arc;

use thiserror::Error;
use warren_core::{
    config::{GroupConfig, spec::SpecError},
    destination::DestinationError,
    fields::ConfigError,
    id::{AgentId, IdError, NameError},
    state::{HistoryEntry, Intent, Judged, RequestIdError, Verdict},
    view::Role,
};

use crate::{time, v1};

mod command;
mod difference;
mod resources;
mod secret;
mod snapshot;
mod vitals;

pub use command::{Asked, Request, read_ask};
pub use difference::{ReportedConfig, SentConfig};
pub use resources::{
    ResourceMessage, auth, callers, policy, read_resource, read_type, resource, resource_type, tls_mode,
    when_down,
};
pub use secret::secret_policy;
pub use snapshot::{
    MEMBERS_MAX, Snapshot, SnapshotMember, SnapshotResource, lasting, read_snapshot, snapshot,
};
pub use vitals::{read_vitals, reading, tell_vitals};

/// Why a protobuf message is invalid.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConvertError {
    #[error("the incremental config update cannot be applied to the previous config")]
    Difference,
    #[error("missing field `{0}`")]
    Missing(&'static str),
    #[error("failed to decode message")]
    Unreadable(#[from] prost::DecodeError),
    #[error("unknown value {value} for field `{field}`")]
    Unknown { field: &'static str, value: i32 },
    #[error(transparent)]
    Id(#[from] IdError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    RequestId(#[from] RequestIdError),
    #[error(transparent)]
    Resource(#[from] SpecError),
    #[error(transparent)]
    Destination(#[from] DestinationError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("invalid weight {0}: must be between 1 and 1000")]
    Weight(u32),
    #[error("invalid tier {0}: must be between 0 and 9")]
    Tier(u32),
    #[error("too many {what}: {found} exceeds the limit of {max}")]
    TooMany { what: &'static str, found: usize, max: usize },
    #[error("{what} exceeds the limit of {max} bytes")]
    TooLong { what: &'static str, max: usize },
}

/// Parses an agent ID. The empty string is `None`.
///
/// # Errors
///
/// Fails if the string is not an agent ID.
pub fn read_agent(text: &str) -> Result<Option<AgentId>, ConvertError> {
    if text.is_empty() { Ok(None) } else { Ok(Some(text.parse()?)) }
}

pub fn history_entry(entry: &Arc<HistoryEntry>) -> v1::HistoryEntry {
    v1::HistoryEntry {
        revision: entry.revision,
        author: entry.author.clone(),
        create_time: time::from_millis(entry.at_ms),
        diff: entry.diff.clone(),
        document: entry.config.to_yaml(),
        via_agent: entry.through.map(|member| member.to_string()).unwrap_or_default(),
    }
}

/// Parses a group config (YAML) received from a peer.
///
/// # Errors
///
/// Fails if the config is invalid.
pub fn read_document(text: &str) -> Result<GroupConfig, ConvertError> {
    Ok(GroupConfig::parse("config", text)?)
}

pub fn verdict(verdict: Verdict) -> v1::HealthStatus {
    match verdict {
        Verdict::Up => v1::HealthStatus::Up,
        Verdict::Suspect => v1::HealthStatus::Suspect,
        Verdict::Down => v1::HealthStatus::Down,
    }
}

/// Decodes a health status.
///
/// # Errors
///
/// Fails if the value is unspecified or unknown.
pub fn read_verdict(value: i32) -> Result<Verdict, ConvertError> {
    match v1::HealthStatus::try_from(value) {
        Ok(v1::HealthStatus::Up) => Ok(Verdict::Up),
        Ok(v1::HealthStatus::Suspect) => Ok(Verdict::Suspect),
        Ok(v1::HealthStatus::Down) => Ok(Verdict::Down),
        Ok(v1::HealthStatus::Unspecified) | Err(_) => Err(ConvertError::Unknown { field: "status", value }),
    }
}

pub fn intent(intent: Intent) -> v1::AdminState {
    match intent {
        Intent::Enabled => v1::AdminState::Enabled,
        Intent::Draining => v1::AdminState::Draining,
        Intent::Disabled => v1::AdminState::Disabled,
    }
}

/// Decodes an admin state.
///
/// # Errors
///
/// Fails if the value is unspecified or unknown.
pub fn read_intent(value: i32) -> Result<Intent, ConvertError> {
    match v1::AdminState::try_from(value) {
        Ok(v1::AdminState::Enabled) => Ok(Intent::Enabled),
        Ok(v1::AdminState::Draining) => Ok(Intent::Draining),
        Ok(v1::AdminState::Disabled) => Ok(Intent::Disabled),
        Ok(v1::AdminState::Unspecified) | Err(_) => {
            Err(ConvertError::Unknown { field: "admin_state", value })
        }
    }
}

pub fn role(role: Option<Role>) -> v1::RaftRole {
    match role {
        None => v1::RaftRole::Unspecified,
        Some(Role::Voter) => v1::RaftRole::Voter,
        Some(Role::Learner) => v1::RaftRole::Learner,
    }
}

/// Decodes a Raft role. `None` means that the agent is not in the Raft membership yet.
///
/// # Errors
///
/// Fails if the value is unknown.
pub fn read_role(value: i32) -> Result<Option<Role>, ConvertError> {
    match v1::RaftRole::try_from(value) {
        Ok(v1::RaftRole::Unspecified) => Ok(None),
        Ok(v1::RaftRole::Voter) => Ok(Some(Role::Voter)),
        Ok(v1::RaftRole::Learner) => Ok(Some(Role::Learner)),
        Err(_) => Err(ConvertError::Unknown { field: "role", value }),
    }
}

pub fn judged(judged: &Judged) -> v1::Health {
    v1::Health {
        status: verdict(judged.verdict).into(),
        since_time: time::from_millis(judged.since_ms),
        message: judged.detail.clone(),
    }
}

/// Decodes a required health field.
///
/// # Errors
///
/// Fails if the field is missing or its status is invalid.
pub fn read_judged(judged: Option<&v1::Health>) -> Result<Judged, ConvertError> {
    let judged = judged.ok_or(ConvertError::Missing("health"))?;
    Ok(Judged {
        verdict: read_verdict(judged.status)?,
        since_ms: time::to_millis(judged.since_time),
        detail: judged.message.clone(),
    })
}
