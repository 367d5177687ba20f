//! The record types in the store. Times are Unix seconds unless their name ends in `_ms`.
//!
//! The next version of Warren may have to start from the outage file, which has the serializable
//! ones. A new field of those needs a default.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::{
    id::{AgentId, CustomerId, GatewayId, GroupId, Name, TokenId},
    limits::quota::Quotas,
    metadata::Metadata,
};

mod audit_entry;
mod caller;
mod dedicated_port;
pub(crate) mod expiring_token;
mod idempotency;
mod lifecycle_event;
mod lock;
mod ownership;
mod revocation;
mod scope;
pub(crate) mod table;
mod user;
mod webhook;

pub use audit_entry::{AuditFilter, AuditRecord};
pub use caller::{CallerRecord, ResourceGrant};
pub use dedicated_port::{DedicatedPort, PortActivity, PortHolder, PortRecord, PortSaveOutcome};
pub use expiring_token::{ExpiringToken, TokenKind};
pub use idempotency::{IdempotencyState, IdempotentRequest};
pub use lifecycle_event::{
    EventFilter, EventId, EventIdError, EventRecord, EventSubject, GroupSubjects, LifecycleChange,
    LifecycleState, NewEvent,
};
pub use lock::{LockRecord, LockTarget};
pub use ownership::{OwnedKey, SetupOwner};
pub use revocation::{Credential, Revocation};
pub use scope::{GroupRef, Scope, ScopeLevel};
pub use user::{Creator, PreviousToken, UserRecord, UserRole, UserRoleError, UserToken};
pub use webhook::{
    AttemptRecord, DeliveryRecord, DeliveryState, Destination, DueDelivery, WebhookChange,
    WebhookRecord,
};

/// A tenant, which owns groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerRecord {
    pub id: CustomerId,
    pub name: Name,
    pub created_s: u64,
    pub metadata: Metadata,
    pub quotas: Quotas,
}

impl CustomerRecord {
    /// Creates a customer without metadata.
    pub fn new(id: CustomerId, name: Name, created_s: u64) -> Self {
        Self {
            id,
            name,
            created_s,
            metadata: Metadata::default(),
            quotas: Quotas::default(),
        }
    }
}

/// A record before and after an update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Updated<T> {
    pub old: T,
    pub new: T,
}

/// A group of agents that serve one site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord {
    pub id: GroupId,
    pub name: Name,
    /// The customer that owns the group, if any.
    pub customer: Option<CustomerRef>,
    pub created_s: u64,
    /// Whether a restored store had forgotten the group, and recreated it from an agent's
    /// certificate.
    pub is_adopted: bool,
    /// The current token generation. Tokens of earlier generations cannot enroll agents.
    pub generation: u32,
    /// The number of agents that the group should have, or 0 if that is not set.
    pub expected_agents: u32,
    pub metadata: Metadata,
}

/// A customer's ID and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerRef {
    pub id: CustomerId,
    pub name: Name,
}

impl From<CustomerRecord> for CustomerRef {
    fn from(customer: CustomerRecord) -> Self {
        Self {
            id: customer.id,
            name: customer.name,
        }
    }
}

impl GroupRecord {
    /// Describes the changes to the metadata and expected size. `old` is `None` for a new group.
    pub fn diff_from(&self, old: Option<&Self>) -> Vec<String> {
        let mut lines = old
            .map_or(&Metadata::default(), |old| &old.metadata)
            .diff(&self.metadata);
        let old = old.map_or(0, |old| old.expected_agents);
        let new = self.expected_agents;
        let counts = [('-', old), ('+', new)]
            .into_iter()
            .filter(|(_, count)| old != new && *count > 0);
        lines.extend(counts.map(|(sign, count)| format!("{sign} expected_agents {count}")));
        lines
    }

    /// Creates a group in its first token generation, without metadata.
    pub fn new(id: GroupId, name: Name, customer: Option<CustomerRef>, created_s: u64) -> Self {
        Self {
            id,
            name,
            customer,
            created_s,
            is_adopted: false,
            generation: 1,
            expected_agents: 0,
            metadata: Metadata::default(),
        }
    }

    /// Returns `NAME` or `CUSTOMER/NAME`, which is unique among existing groups. Used in messages
    /// and metrics.
    pub fn label(&self) -> String {
        match &self.customer {
            Some(customer) => format!("{}/{}", customer.name, self.name),
            None => self.name.to_string(),
        }
    }
}

/// An enrolled agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRecord {
    pub id: AgentId,
    pub group: GroupId,
    /// The name that the agent reports, which need not be unique.
    pub name: Name,
    /// Serial of the newest certificate issued to it, in lowercase hex.
    pub serial: String,
    pub not_after_s: u64,
    /// The address that the group's other agents dial. `None` until the agent reports it.
    pub peer_address: Option<String>,
    pub version: String,
    pub enrolled_s: u64,
    pub state: AgentState,
    /// What the agent last authenticated with. `None` after its clone flag was cleared.
    pub last_credential: Option<LastCredential>,
    /// When it first did so, in Unix seconds.
    pub last_credential_s: u64,
    /// When the agent's identity was found to be cloned, in Unix seconds.
    pub cloned_s: Option<u64>,
    pub approval: Approval,
    /// The CA generation that the agent is known to trust, judging by the certificate it presented.
    pub ca_generation: u64,
    /// Whether the agent is revoked automatically when it stays offline.
    pub ephemeral: bool,
    /// Whether the agent may join its group through the gateway's relay.
    pub allow_relay: bool,
    pub metadata: Metadata,
    pub history: AgentHistory,
}

/// What an agent has authenticated with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LastCredential {
    /// The registration token with which it enrolled. It has presented no certificate since.
    Token(TokenId),
    /// Likewise for the token of this ServiceAccount, as `NAMESPACE/NAME`.
    ServiceAccount(String),
    /// The certificate with this serial, in lowercase hex.
    Certificate(String),
}

impl LastCredential {
    /// Reads the column `last_credential`, in which the three forms cannot be confused.
    pub(crate) fn from_column(text: String) -> Option<Self> {
        if text.is_empty() {
            None
        } else if let Ok(token) = text.parse() {
            Some(Self::Token(token))
        } else if text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            Some(Self::Certificate(text))
        } else {
            Some(Self::ServiceAccount(text))
        }
    }

    /// The reverse of [`Self::from_column`].
    pub(crate) fn to_column(credential: Option<&Self>) -> String {
        match credential {
            None => String::new(),
            Some(Self::Token(token)) => token.to_string(),
            Some(Self::ServiceAccount(text) | Self::Certificate(text)) => text.clone(),
        }
    }
}

/// Whether an agent's identity is still valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentState {
    Enrolled,
    /// Revoked only because it is ephemeral and stayed offline. It may enroll again by itself.
    Swept {
        at_s: u64,
    },
    Revoked {
        at_s: u64,
    },
}

/// Whether an admin has admitted an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Approval {
    NotRequired,
    Pending,
    Approved { at_s: u64 },
}

/// What gateways have observed of an agent's processes and certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentHistory {
    /// SHA-256 of the public key that the agent enrolled with.
    pub key_hash: Vec<u8>,
    /// The process that holds the identity.
    pub boot_id: Option<u64>,
    /// When that process was first seen.
    pub boot_s: u64,
    /// The process that held the identity before it.
    pub previous_boot_id: Option<u64>,
    /// The last process of another copy of the identity: one that a restore abandoned, or a clone.
    pub other_boot_id: Option<u64>,
    /// The serial of that copy's certificate, if it differs from the holder's.
    pub other_serial: Option<String>,
    /// The gateway URLs that the agent last reported.
    pub gateway_urls: Vec<String>,
    /// When the agent's data directory was last found to have gone back in time.
    pub restored_s: Option<u64>,
    /// When a gateway last had a tunnel from the agent. Up to five minutes old while the agent is
    /// connected.
    pub last_seen_s: Option<u64>,
    /// Whether an admin has approved one renewal after the grace period.
    pub is_renewal_approved: bool,
    /// Whether the store had forgotten the agent, and this record was rebuilt from its certificate.
    pub is_adopted: bool,
    /// When its registration token was created, if all of the group's members were offline then.
    pub replacement_token_s: Option<u64>,
    /// Identifies the site key that the agent has last proven to have.
    pub proven_site_key: Option<String>,
}

/// An agent that enrolled after the backup from which the store was restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForgottenAgent {
    pub id: AgentId,
    pub group: GroupId,
    pub name: Name,
    /// SHA-256 of its public key.
    pub key_hash: [u8; 32],
    pub ephemeral: bool,
    pub allow_relay: bool,
}

impl AgentRecord {
    /// Returns what identifies the agent in logs and audit entries.
    pub const fn subject(&self) -> (GroupId, AgentId, &Name) {
        (self.group, self.id, &self.name)
    }

    /// Returns the serial of the certificate that the agent last presented.
    pub fn presented_serial(&self) -> Option<&str> {
        match &self.last_credential {
            Some(LastCredential::Certificate(serial)) => Some(serial),
            _ => None,
        }
    }

    /// Returns whether this agent has the site key of `other`, or `other` has none.
    pub fn has_site_key_of(&self, other: &Self) -> bool {
        other.history.proven_site_key.is_none()
            || self.history.proven_site_key == other.history.proven_site_key
    }

    /// When the agent was revoked or swept.
    pub const fn revoked_s(&self) -> Option<u64> {
        match self.state {
            AgentState::Enrolled => None,
            AgentState::Swept { at_s } | AgentState::Revoked { at_s } => Some(at_s),
        }
    }

    /// Whether the agent was revoked or swept.
    pub fn is_revoked(&self) -> bool {
        self.state != AgentState::Enrolled
    }

    pub const fn is_swept(&self) -> bool {
        matches!(self.state, AgentState::Swept { .. })
    }

    /// Whether the agent awaits approval. Until then it has no certificate and cannot join its
    /// group.
    pub fn awaits_approval(&self) -> bool {
        self.approval == Approval::Pending && !self.is_revoked()
    }

    /// Whether the agent may use the gateway's relay before it is a member of its group, because
    /// its token allows that or an admin has approved it.
    pub fn may_join_by_relay(&self) -> bool {
        self.is_admitted()
            && (self.allow_relay || matches!(self.approval, Approval::Approved { .. }))
    }

    /// Whether the agent is neither revoked nor awaiting approval.
    pub fn is_admitted(&self) -> bool {
        !self.is_revoked() && self.approval != Approval::Pending
    }
}

/// An agent that is about to enroll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewAgent {
    /// The ID to assign, unless this key is already enrolled.
    pub id: AgentId,
    pub group: GroupId,
    pub name: Name,
    pub version: String,
    /// SHA-256 of its public key.
    pub key_hash: [u8; 32],
}

/// The result of an enrollment. The agent's certificate is issued and recorded afterward.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrollmentResult {
    pub agent: AgentId,
    pub group: GroupRecord,
    /// Whether the key was already enrolled.
    pub already_enrolled: bool,
    /// Whether the agent must be approved before it gets a certificate.
    pub awaits_approval: bool,
}

/// Why an enrollment with a correctly signed token was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EnrollRejection {
    #[error("the registration token is unknown to this gateway; create a new one")]
    UnknownToken,
    #[error("the registration token belongs to a group that has been deleted")]
    GroupDeleted,
    #[error("the registration token was revoked; create a new one")]
    Revoked,
    #[error(
        "the registration token is no longer valid because the group's tokens were rotated; create a new one"
    )]
    Rotated,
    #[error("the registration token has expired; create a new one")]
    Expired,
    #[error("the registration token has reached its maximum number of uses; create a new one")]
    Exhausted,
    #[error(
        "this private key belongs to a revoked agent; clear the agent's data directory and enroll it again"
    )]
    AgentRevoked,
    #[error("the identity of agent {0} was cloned; an admin must stop the copy and clear the flag")]
    AgentCloned(AgentId),
    #[error(
        "too many agents in this group are pending approval ({0}); approve or revoke some of them first"
    )]
    TooManyPending(u32),
}

/// A registration token. The token text itself is not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRecord {
    pub id: TokenId,
    pub group: GroupId,
    /// The customer that owns the token's group, if any.
    pub customer: Option<CustomerId>,
    pub created_s: u64,
    pub expires_s: u64,
    /// How many agents may enroll with the token. `None` means unlimited.
    pub max_uses: Option<u32>,
    pub uses: u32,
    pub generation: u32,
    pub revoked_s: Option<u64>,
    /// Whether an admin must approve each agent that enrolls with this token.
    pub require_approval: bool,
    /// Whether its agents are revoked automatically when they stay offline.
    pub ephemeral: bool,
    /// Whether its agents may join their group through the gateway's relay without an admin's
    /// approval.
    pub allow_relay: bool,
    /// Whether all of the group's members were offline when the token was created.
    pub members_offline: bool,
    pub creator: Option<Creator>,
    /// The metadata that its agents start with.
    pub agent_metadata: Metadata,
}

/// Whether a token can enroll agents, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenState {
    Active,
    Expired,
    Exhausted,
    Rotated,
    Revoked,
}

impl TokenRecord {
    /// Returns the token's state, given its group's current token `generation`.
    pub fn state(&self, generation: u32, now_s: u64) -> TokenState {
        if self.revoked_s.is_some() {
            TokenState::Revoked
        } else if self.generation != generation {
            TokenState::Rotated
        } else if now_s >= self.expires_s {
            TokenState::Expired
        } else if self.max_uses.is_some_and(|max| self.uses >= max) {
            TokenState::Exhausted
        } else {
            TokenState::Active
        }
    }
}

/// A gateway that uses this store, as described by its heartbeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRecord {
    pub id: GatewayId,
    /// The public URL for agents and users.
    pub url: String,
    /// The listen address that it reports.
    pub address: String,
    pub version: String,
    /// Seconds since its last heartbeat, by the database's clock.
    pub heartbeat_age_s: u64,
}

impl GatewayRecord {
    /// A gateway counts as dead after this many seconds without a heartbeat.
    pub const MAX_HEARTBEAT_AGE_S: u64 = 10;

    pub fn is_alive(&self) -> bool {
        self.heartbeat_age_s <= Self::MAX_HEARTBEAT_AGE_S
    }
}

/// The version of a live gateway's observations, or `None` if it has never saved any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservationSummary {
    pub gateway: GatewayId,
    pub version: Option<ObservationVersion>,
}

/// Identifies one save of a gateway's observations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservationVersion {
    /// A random number below 2^63. Observations of different epochs are unrelated.
    pub epoch: u64,
    /// Counts the saves of the epoch, from 1.
    pub number: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_state_reports_most_severe_condition() {
        let token = TokenRecord {
            id: TokenId::from_random(1),
            group: GroupId::from_random(1),
            customer: None,
            created_s: 0,
            expires_s: 100,
            max_uses: Some(2),
            uses: 1,
            generation: 3,
            revoked_s: None,
            require_approval: false,
            ephemeral: false,
            allow_relay: false,
            members_offline: false,
            creator: None,
            agent_metadata: Metadata::default(),
        };
        assert_eq!(token.state(3, 99), TokenState::Active);
        assert_eq!(token.state(3, 100), TokenState::Expired);
        assert_eq!(token.state(4, 100), TokenState::Rotated);
        let revoked = TokenRecord {
            revoked_s: Some(1),
            ..token.clone()
        };
        assert_eq!(revoked.state(4, 100), TokenState::Revoked);
        assert_eq!(
            TokenRecord { uses: 2, ..token }.state(3, 99),
            TokenState::Exhausted
        );
    }
}
