//! Requests to a group, and its answers.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

use super::{Intent, Level, Member, Revision, Verdict};
use crate::{
    config::{GroupConfig, Resource},
    id::{AgentId, Name},
};

/// 128 random bits, chosen by the requester: a request that is sent again is applied once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u128);

/// One entry of the group's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    pub request: RequestId,
    /// The requester, for history and audit: a user's name, or `agent agt-…`.
    pub author: String,
    /// The member to which a gateway sent the request; `None` if a member makes the request itself. Set by
    /// the leader, from [`Level::THROUGH`] on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub through: Option<AgentId>,
    /// The leader's time, milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub command: Command,
}

/// Each addition here or in a [`Change`] needs a new [`Level`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Changes the config, and so the revision. Refused as stale if `expected` is given and not current.
    Config { expected: Option<Revision>, change: Change },
    /// Sets an intent. Taking out the last healthy member, or the last to reach a resource, needs `force`.
    Intent { member: AgentId, intent: Intent, force: bool },
    /// The member's share of new sessions.
    Weight { member: AgentId, weight: u16 },
    /// The member's tier; lower tiers go first.
    Tier { member: AgentId, tier: u8 },
    /// A member joins, or returns with another name, address or version; intent, weight and tier are kept.
    Join { member: AgentId, name: String, peer_address: String, version: String },
    /// Removes an agent for good, whether or not it was a member: its id is never accepted again. Repeating
    /// this changes nothing.
    Leave { member: AgentId },
    /// Changed verdicts, collected over a short time.
    Verdicts { changes: Vec<VerdictChange> },
    /// All members support this level now.
    Level { level: Level },
    /// Sets a secret of the site, sealed for the site's key, or deletes it.
    Secret { name: Name, sealed: Option<String> },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Fails when the name is taken.
    CreateResource {
        name: Name,
        resource: Resource,
    },
    /// Creates or replaces.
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
    /// Makes the config of an earlier revision the newest.
    Rollback {
        to: Revision,
    },
}

/// A verdict on a member (`resource` absent), or on a resource as that member sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VerdictChange {
    pub member: AgentId,
    pub resource: Option<Name>,
    pub verdict: Verdict,
    pub detail: String,
}

/// The result of a proposal.
pub type Answer = Result<Accepted, Refusal>;

/// A proposal that was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The config's revision afterwards.
    pub revision: Revision,
}

/// Why the group refused a request. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    #[error("revision is {actual}, not {expected} as expected: read the config again")]
    Stale { expected: Revision, actual: Revision },
    #[error("resource `{0}` exists already")]
    ResourceExists(Name),
    #[error("there is no resource `{0}`")]
    UnknownResource(Name),
    #[error("there is no member {0}")]
    UnknownMember(AgentId),
    #[error("{0} left the group for good: empty its data directory and enrol it again, it gets a new id")]
    Departed(AgentId),
    #[error("revision {0} is not in the history")]
    UnknownRevision(Revision),
    #[error(
        "{0} is the last healthy member: new sessions would have nowhere to go (force it if that is meant)"
    )]
    LastHealthyMember(AgentId),
    #[error(
        "{member} is the last member that reaches resource `{resource}`: its sessions would have nowhere to go (force it if that is meant)"
    )]
    LastToReach { member: AgentId, resource: Name },
    #[error("weight {0} is out of bounds, expected 1 to 1000")]
    Weight(u16),
    #[error("tier {0} is out of bounds, expected 0 to 9")]
    Tier(u8),
    #[error("a group holds at most {0} resources")]
    TooManyResources(usize),
    #[error("there is no secret `{0}`")]
    UnknownSecret(Name),
    #[error("a group holds at most {0} secrets")]
    TooManySecrets(usize),
    #[error("a sealed secret has at most {0} bytes")]
    SecretTooLong(usize),
    /// Never enters the log.
    #[error("{0} may not ask for this, only gateways may: use `warren` or the API")]
    NotPermitted(AgentId),
    /// Never enters the log.
    #[error("the group has {0} members, and takes no more: revoke those that are gone")]
    TooManyMembers(usize),
    /// Never enters the log.
    #[error("no gateway has asked for this, by the signature that came with it")]
    NotAsked,
    /// Never enters the log.
    #[error("this was asked too long ago: ask again")]
    Late,
    /// Never enters the log.
    #[error(
        "this needs feature level {needs}, and the group works at {level}: upgrade all of its agents, and revoke those that \
         are gone"
    )]
    Level { needs: Level, level: Level },
    /// Never enters the log.
    #[error("the group works at feature level {level}, and this agent's program knows {known}: upgrade it")]
    Outdated { known: Level, level: Level },
}

impl Refusal {
    /// Stable word for programs and metrics.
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
            Self::SecretTooLong(_) => "secret_too_long",
            Self::NotPermitted(_) => "not_permitted",
            Self::TooManyMembers(_) => "too_many_agents",
            Self::NotAsked => "bad_gateway_signature",
            Self::Late => "request_expired",
            Self::Level { .. } => "feature_level_too_low",
            Self::Outdated { .. } => "agent_too_old",
        }
    }
}

impl Command {
    /// Makes the record of a member that has just joined.
    pub(super) fn fresh_member(name: &str, peer_address: &str, version: &str, at_ms: u64) -> Member {
        Member {
            name: name.to_owned(),
            peer_address: peer_address.to_owned(),
            intent: Intent::Enabled,
            weight: super::WEIGHT_DEFAULT,
            tier: 0,
            verdict: super::Judged { verdict: Verdict::Up, since_ms: at_ms, detail: String::new() },
            version: version.to_owned(),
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
#[error("`{0}` is not a request id, expected 32 hexadecimal digits")]
pub struct RequestIdError(String);

impl FromStr for RequestId {
    type Err = RequestIdError;

    fn from_str(text: &str) -> Result<Self, RequestIdError> {
        let refused = || RequestIdError(text.to_owned());
        if text.len() != 32 {
            return Err(refused());
        }
        u128::from_str_radix(text, 16).map(Self).map_err(|_| refused())
    }
}

impl Serialize for RequestId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for RequestId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
