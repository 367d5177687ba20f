//! Registration tokens, and the enrollment of agents with them.

use thiserror::Error;
use warren_core::{
    id::{AgentId, CustomerId, GroupId, Name, TokenId},
    metadata::Metadata,
};

use super::{Creator, GroupRecord};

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
