//! The entries of a group's Raft log, and the results of applying them.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{FolderIdentity, HealthState, Revision};
use crate::{
    config::{AgentAttributes, feature_level::FeatureLevel},
    group::{
        pause::PauseNotice,
        signed_config::{ConfigUpdate, ConfigVersion},
    },
    id::{AgentId, Name},
};

/// A random idempotency key chosen by the requester, so that a retried request is applied once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u128);

/// One entry of the group's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    pub request: RequestId,
    /// The leader's time, milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub command: GroupCommand,
}

/// Names the entry in the Raft library's log lines. The command may hold a whole config.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "request {}", self.request)
    }
}

/// An operation on a group's state. Adding a variant to this enum requires a new [`FeatureLevel`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum GroupCommand {
    /// Replaces the config with a later one that a gateway has signed. This is idempotent.
    Install { update: ConfigUpdate },
    /// Adds a member, or updates the name, address and version of an existing one.
    Join {
        member: AgentId,
        name: String,
        peer_address: String,
        version: String,
    },
    /// Records a member's labels and quick-start declaration. A gateway then creates the declared
    /// resource.
    Declare {
        member: AgentId,
        attributes: AgentAttributes,
    },
    /// Replaces what a member has published about the site's pauses.
    Pause {
        member: AgentId,
        notice: PauseNotice,
    },
    /// Publishes which directory a member serves as `folder`. `None` withdraws the claim.
    ClaimFolder {
        member: AgentId,
        folder: Name,
        identity: Option<FolderIdentity>,
    },
    /// Permanently removes an agent, whether or not it is a member. This is idempotent.
    Leave { member: AgentId },
    /// A batch of health changes.
    Health { changes: Vec<HealthChange> },
    /// Raises the group's feature level.
    Level { level: FeatureLevel },
}

/// A new health status of a member, or, if `resource` is set, of a resource as seen from that
/// member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthChange {
    pub member: AgentId,
    pub resource: Option<Name>,
    pub status: HealthState,
    pub detail: String,
}

/// The result of a proposal.
pub type ProposalResult = Result<AppliedProposal, ProposalRejection>;

/// A proposal that was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedProposal {
    /// The group's config after the proposal was applied.
    pub config: ConfigVersion,
    /// The config revision before that.
    pub previous_revision: Revision,
}

/// Why a group rejected a proposal. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ProposalRejection {
    #[error("the config update is incomplete, or lacks changes that the group has")]
    ConfigMismatch,
    #[error("agent {0} not found in this group")]
    #[strum(serialize = "agent_not_in_group")]
    UnknownMember(AgentId),
    #[error(
        "agent {0} was permanently removed from the group; clear its data directory and enroll it as a new agent"
    )]
    #[strum(serialize = "agent_removed")]
    Departed(AgentId),
    /// This and all later variants are detected before a proposal enters the Raft log.
    #[error("agent {0} is not allowed to make this change; make the change through a gateway")]
    NotPermitted(AgentId),
    #[error("the value is not a sealed secret; encrypt it with the site's public key")]
    SecretNotSealed,
    #[error(
        "the group has reached its limit of {0} agents; revoke agents that are no longer in use"
    )]
    #[strum(serialize = "too_many_agents")]
    TooManyMembers(usize),
    #[error("the request does not have a valid gateway signature")]
    BadGatewaySignature,
    #[error(
        "this change requires feature level {needs}, but the group is at level {level}; upgrade all of its \
         agents and revoke any that are no longer in use"
    )]
    #[strum(serialize = "feature_level_too_low")]
    Level {
        needs: FeatureLevel,
        level: FeatureLevel,
    },
    #[error(
        "the group is at feature level {level}, but this agent only supports up to level {known}; upgrade the agent"
    )]
    #[strum(serialize = "agent_too_old")]
    Outdated {
        known: FeatureLevel,
        level: FeatureLevel,
    },
}

impl ProposalRejection {
    /// A stable reason code for API clients and metrics.
    pub fn reason(&self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid request ID `{0}`: expected 32 hexadecimal digits")]
pub struct RequestIdError(String);

impl FromStr for RequestId {
    type Err = RequestIdError;

    fn from_str(text: &str) -> Result<Self, RequestIdError> {
        hex::FromHex::from_hex(text)
            .map(|bytes| Self(u128::from_be_bytes(bytes)))
            .map_err(|_| RequestIdError(text.to_owned()))
    }
}

crate::text_value!(RequestId);
