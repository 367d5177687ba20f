//! Converts between protocol messages and core's types. Reading is strict: each mistake has its own error.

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

use crate::v1;

mod command;
mod difference;
mod resources;
mod snapshot;
mod vitals;

pub use command::{Asked, Request, read_ask};
pub use difference::{ReportedConfig, SentConfig};
pub use resources::{
    ResourceMessage, auth, callers, policy, read_resource, resource, resource_type, tls_mode, when_down,
};
pub use snapshot::{
    MEMBERS_MAX, Snapshot, SnapshotMember, SnapshotResource, lasting, read_snapshot, snapshot,
};
pub use vitals::{read_vitals, reading, tell_vitals};

/// Why a message cannot be understood.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConvertError {
    #[error("the config delta does not apply to the previous config")]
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

/// An agent id, or `None` for the empty text.
pub fn read_agent(text: &str) -> Result<Option<AgentId>, ConvertError> {
    if text.is_empty() { Ok(None) } else { Ok(Some(text.parse()?)) }
}

pub fn history_entry(entry: &Arc<HistoryEntry>) -> v1::HistoryEntry {
    v1::HistoryEntry {
        revision: entry.revision,
        author: entry.author.clone(),
        at_ms: entry.at_ms,
        diff: entry.diff.clone(),
        document: entry.config.to_yaml(),
        through: entry.through.map(|member| member.to_string()).unwrap_or_default(),
    }
}

/// The config in a document that a peer sent.
pub fn read_document(text: &str) -> Result<GroupConfig, ConvertError> {
    Ok(GroupConfig::parse("config", text)?)
}

pub fn verdict(verdict: Verdict) -> v1::Verdict {
    match verdict {
        Verdict::Up => v1::Verdict::Up,
        Verdict::Suspect => v1::Verdict::Suspect,
        Verdict::Down => v1::Verdict::Down,
    }
}

pub fn read_verdict(value: i32) -> Result<Verdict, ConvertError> {
    match v1::Verdict::try_from(value) {
        Ok(v1::Verdict::Up) => Ok(Verdict::Up),
        Ok(v1::Verdict::Suspect) => Ok(Verdict::Suspect),
        Ok(v1::Verdict::Down) => Ok(Verdict::Down),
        Ok(v1::Verdict::Unspecified) | Err(_) => Err(ConvertError::Unknown { field: "verdict", value }),
    }
}

pub fn intent(intent: Intent) -> v1::Intent {
    match intent {
        Intent::Enabled => v1::Intent::Enabled,
        Intent::Draining => v1::Intent::Draining,
        Intent::Disabled => v1::Intent::Disabled,
    }
}

pub fn read_intent(value: i32) -> Result<Intent, ConvertError> {
    match v1::Intent::try_from(value) {
        Ok(v1::Intent::Enabled) => Ok(Intent::Enabled),
        Ok(v1::Intent::Draining) => Ok(Intent::Draining),
        Ok(v1::Intent::Disabled) => Ok(Intent::Disabled),
        Ok(v1::Intent::Unspecified) | Err(_) => Err(ConvertError::Unknown { field: "intent", value }),
    }
}

pub fn role(role: Option<Role>) -> v1::Role {
    match role {
        None => v1::Role::Unspecified,
        Some(Role::Voter) => v1::Role::Voter,
        Some(Role::Learner) => v1::Role::Learner,
    }
}

/// Unspecified means a member that is not in the log's membership (yet).
pub fn read_role(value: i32) -> Result<Option<Role>, ConvertError> {
    match v1::Role::try_from(value) {
        Ok(v1::Role::Unspecified) => Ok(None),
        Ok(v1::Role::Voter) => Ok(Some(Role::Voter)),
        Ok(v1::Role::Learner) => Ok(Some(Role::Learner)),
        Err(_) => Err(ConvertError::Unknown { field: "role", value }),
    }
}

pub fn judged(judged: &Judged) -> v1::Judged {
    v1::Judged {
        verdict: verdict(judged.verdict).into(),
        since_ms: judged.since_ms,
        detail: judged.detail.clone(),
    }
}

pub fn read_judged(judged: Option<&v1::Judged>) -> Result<Judged, ConvertError> {
    let judged = judged.ok_or(ConvertError::Missing("judged"))?;
    Ok(Judged {
        verdict: read_verdict(judged.verdict)?,
        since_ms: judged.since_ms,
        detail: judged.detail.clone(),
    })
}
