//! Enrolled agents.

use serde::{Deserialize, Serialize};
use warren_core::{
    id::{AgentId, GroupId, Name, TokenId},
    metadata::Metadata,
};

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

impl ForgottenAgent {
    /// Describes an agent that is known only as a member of its group. Its key hash is all zeros,
    /// which matches no key.
    pub fn with_unknown_key(id: AgentId, group: GroupId, name: Name) -> Self {
        Self {
            id,
            group,
            name,
            key_hash: [0; 32],
            ephemeral: false,
            allow_relay: false,
        }
    }
}

/// How an agent is revoked without an admin's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutomaticRevocation {
    /// An ephemeral agent stayed offline. It may enroll again by itself.
    Sweep,
    /// The agent is revoked as if by an admin.
    Permanent,
}
