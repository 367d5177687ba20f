//! The entries of a group's Raft log, and the results of applying them.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{FeatureLevel, HealthState, MemberAdminState, PortableConfig, Revision};
use crate::{
    config::{AgentAttributes, GroupConfig, Resource},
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
    /// The requester, for history and audit: a user's name, or `agent agt-…`.
    pub author: String,
    /// The member that forwarded the request from a gateway, or `None` if the request originated at a member.
    /// The leader sets this only at feature level [`FeatureLevel::VIA_AGENT`] or higher.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "through")]
    pub via_agent: Option<AgentId>,
    /// The leader's time, milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub command: GroupCommand,
}

/// An operation on a group's state. Adding a variant to this enum or to [`ConfigEdit`] requires a new
/// [`FeatureLevel`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum GroupCommand {
    /// Changes the config. It is rejected if `expected` is set and is not the current revision.
    Config { expected: Option<Revision>, change: ConfigEdit },
    /// Sets a member's admin state. Draining or disabling the last member that serves a resource requires
    /// `force`.
    #[serde(rename = "intent")]
    AdminState {
        member: AgentId,
        #[serde(rename = "intent")]
        admin_state: MemberAdminState,
        force: bool,
    },
    /// Sets a member's weight, which determines its share of new sessions.
    Weight { member: AgentId, weight: u16 },
    /// Sets a member's failover tier. Lower tiers are preferred.
    Tier { member: AgentId, tier: u8 },
    /// Adds a member, or updates the name, address and version of an existing one.
    Join { member: AgentId, name: String, peer_address: String, version: String },
    /// Records a member's labels and quick-start declaration, and creates or takes over the declared resource.
    Declare { member: AgentId, attributes: AgentAttributes },
    /// Permanently removes an agent, whether or not it is a member. This is idempotent.
    Leave { member: AgentId },
    /// A batch of health changes.
    #[serde(rename = "verdicts")]
    Health { changes: Vec<HealthChange> },
    /// Raises the group's feature level.
    Level { level: FeatureLevel },
    /// Stores a sealed secret, or deletes it if `sealed` is `None`.
    Secret { name: Name, sealed: Option<String> },
    /// Brings back changes that the group has lost, as a revision above all earlier ones. Does nothing if the
    /// group already has them.
    Restore { config: Arc<PortableConfig> },
}

/// An edit of a group's config.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ConfigEdit {
    /// Creates a resource. Fails if the name is taken.
    CreateResource {
        name: Name,
        resource: Resource,
    },
    /// Creates or replaces a resource.
    PutResource {
        name: Name,
        resource: Resource,
    },
    DeleteResource {
        name: Name,
    },
    Replace {
        config: GroupConfig,
    },
    /// Restores the config of an earlier revision, as a new revision.
    Rollback {
        to: Revision,
    },
}

/// A new health status of a member, or, if `resource` is set, of a resource as seen from that member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthChange {
    pub member: AgentId,
    pub resource: Option<Name>,
    #[serde(rename = "verdict")]
    pub status: HealthState,
    pub detail: String,
}

/// The result of a proposal.
pub type ProposalResult = Result<AppliedProposal, ProposalRejection>;

/// A proposal that was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedProposal {
    /// The config revision after the proposal was applied.
    pub revision: Revision,
}

/// Why a group rejected a proposal. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProposalRejection {
    #[error(
        "revision conflict: expected revision {expected}, but the current revision is {actual}; reload the \
         config and try again"
    )]
    Stale { expected: Revision, actual: Revision },
    #[error("resource `{0}` already exists")]
    ResourceExists(Name),
    #[error("resource `{0}` not found")]
    UnknownResource(Name),
    #[error("agent {0} not found in this group")]
    UnknownMember(AgentId),
    #[error(
        "agent {0} was permanently removed from the group; clear its data directory and enroll it as a new agent"
    )]
    Departed(AgentId),
    #[error("revision {0} not found in the config history")]
    UnknownRevision(Revision),
    #[error("{0} is the last healthy agent in the group, so new sessions would fail without it")]
    LastHealthyMember(AgentId),
    #[error(
        "{member} is the only agent that can serve resource `{resource}`, so new sessions to that resource \
         would fail without it"
    )]
    LastToReach { member: AgentId, resource: Name },
    #[error("invalid weight {0}: must be between 1 and 1000")]
    Weight(u16),
    #[error("invalid tier {0}: must be between 0 and 9")]
    Tier(u8),
    #[error("a group can have at most {0} resources")]
    TooManyResources(usize),
    #[error("secret `{0}` not found")]
    UnknownSecret(Name),
    #[error("a group can have at most {0} secrets")]
    TooManySecrets(usize),
    /// The value is not a sealed secret. This and all later variants are detected before a proposal enters
    /// the Raft log.
    #[error("the value is not a sealed secret; encrypt it with the site's public key")]
    SecretNotSealed,
    #[error("agent {0} is not allowed to make this change; make the change through a gateway")]
    NotPermitted(AgentId),
    #[error("the group has reached its limit of {0} agents; revoke agents that are no longer in use")]
    TooManyMembers(usize),
    #[error("the request does not have a valid gateway signature")]
    #[serde(rename = "not_asked")]
    BadGatewaySignature,
    #[error("the request has expired; try again")]
    #[serde(rename = "late")]
    RequestExpired,
    #[error(
        "the group is missing config changes that were acknowledged earlier; the gateway restores them, so \
         try again shortly"
    )]
    RolledBack,
    #[error(
        "this change requires feature level {needs}, but the group is at level {level}; upgrade all of its \
         agents and revoke any that are no longer in use"
    )]
    Level { needs: FeatureLevel, level: FeatureLevel },
    #[error(
        "the group is at feature level {level}, but this agent only supports up to level {known}; upgrade the agent"
    )]
    Outdated { known: FeatureLevel, level: FeatureLevel },
}

impl ProposalRejection {
    /// A stable reason code for API clients and metrics.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Stale { .. } => "revision_conflict",
            Self::ResourceExists(_) => "resource_exists",
            Self::UnknownResource(_) => "unknown_resource",
            Self::UnknownMember(_) => "agent_not_in_group",
            Self::Departed(_) => "agent_removed",
            Self::UnknownRevision(_) => "unknown_revision",
            Self::LastHealthyMember(_) => "last_healthy_agent",
            Self::LastToReach { .. } => "last_agent_for_resource",
            Self::Weight(_) => "invalid_weight",
            Self::Tier(_) => "invalid_tier",
            Self::TooManyResources(_) => "too_many_resources",
            Self::UnknownSecret(_) => "unknown_secret",
            Self::TooManySecrets(_) => "too_many_secrets",
            Self::SecretNotSealed => "secret_not_sealed",
            Self::NotPermitted(_) => "not_permitted",
            Self::TooManyMembers(_) => "too_many_agents",
            Self::BadGatewaySignature => "bad_gateway_signature",
            Self::RequestExpired => "request_expired",
            Self::RolledBack => "config_rolled_back",
            Self::Level { .. } => "feature_level_too_low",
            Self::Outdated { .. } => "agent_too_old",
        }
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
        let invalid = || RequestIdError(text.to_owned());
        if text.len() != 32 {
            return Err(invalid());
        }
        u128::from_str_radix(text, 16).map(Self).map_err(|_| invalid())
    }
}

crate::message_formatting::serde_as_text!(RequestId);
