//! Revocations, and which of them follow from a change to a caller or user.

use std::{cmp::Ordering, fmt, str::FromStr};

use base64::{Engine, engine::general_purpose::STANDARD};
use thiserror::Error;
use warren_core::id::{AgentId, CallerId, GroupId, LockId, TokenId, UserId, WebhookId};

use super::{CallerRecord, LockRecord, ResourceGrant, UserRecord};

/// Something that gives access, and that an operator can take away.
///
/// After a restore, revocations are applied again in this order. Those that only the database
/// enforces come first, and tokens, of which there can be very many, come late.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credential {
    /// A rule that lets pods enroll in a group, by its SHA-256 hash.
    ServiceAccount(GroupId, [u8; 32]),
    Webhook(WebhookId),
    /// The URL or signing secret that a webhook had before a change.
    WebhookDestination(WebhookId),
    RegistrationToken(TokenId),
    Agent(AgentId),
    User(UserId),
    /// A caller, with its dedicated ports.
    Caller(CallerId),
    Grant(CallerId, ResourceGrant),
    /// The part of a caller's lifetime that begins when the revocation takes effect.
    Lifetime(CallerId),
    /// The token of a caller, a user or a console session, by its SHA-256 hash.
    Token([u8; 32]),
    /// The access that a lock suspends. The revocation holds until that of [`Self::Lock`].
    LockedAccess(Box<LockRecord>),
    /// A lock, which is revoked by unlocking.
    Lock(LockId),
    /// A sealed value that was replaced or deleted, by its SHA-256 hash.
    SealedSecret([u8; 32]),
}

/// A text is not the stored form of a [`Credential`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid credential")]
pub struct InvalidCredential;

/// The record that a credential was taken away. Like rows of the store, records are equal if they
/// differ only in `expires_s`.
#[derive(Debug, Clone)]
pub struct Revocation {
    pub credential: Credential,
    /// Distinguishes the revocations of something that can be given again, such as a grant.
    pub created_ms: u64,
    /// When the credential stops working, or 0 for at once. A gateway whose clock is behind would
    /// not honor the current time.
    pub effective_s: u64,
    /// When the credential would have expired anyway, after which the record is not needed. `None`
    /// means never.
    pub expires_s: Option<u64>,
}

impl Revocation {
    /// Creates a revocation that takes effect at once.
    pub(crate) const fn new(credential: Credential, expires_s: Option<u64>, now_ms: u64) -> Self {
        Self {
            credential,
            created_ms: now_ms,
            effective_s: 0,
            expires_s,
        }
    }

    pub(crate) fn is_expired(&self, now_s: u64) -> bool {
        self.expires_s.is_some_and(|expires_s| expires_s <= now_s)
    }

    /// Returns what a caller loses in a change. `after` is `None` if the caller is deleted.
    pub(crate) fn of_caller(
        before: &CallerRecord,
        after: Option<&CallerRecord>,
        now_ms: u64,
    ) -> Vec<Self> {
        let mut lost = Vec::new();
        if after.is_none_or(|after| after.token_hash != before.token_hash) {
            // A setup file can declare the same token again, with a new expiration time.
            let expires_s = if before.is_token_declared {
                None
            } else {
                before.expires_s
            };
            lost.push(Self::new(
                Credential::Token(before.token_hash),
                expires_s,
                now_ms,
            ));
        }

        let Some(after) = after else {
            // A lease that a restore brings back is useless without its token, and soon expires.
            if !before.is_lease {
                lost.push(Self::new(
                    Credential::Caller(before.id),
                    before.expires_s,
                    now_ms,
                ));
            }
            return lost;
        };

        for grant in &before.allow {
            if !after.allow.iter().any(|kept| kept.includes(grant)) {
                let credential = Credential::Grant(before.id, grant.clone());
                lost.push(Self::new(credential, before.expires_s, now_ms));
            }
        }

        if let Some(effective_s) = after.expires_s
            && before
                .expires_s
                .is_none_or(|before_s| effective_s < before_s)
        {
            lost.push(Self {
                effective_s,
                ..Self::new(Credential::Lifetime(before.id), before.expires_s, now_ms)
            });
        }
        lost
    }

    /// Returns what a user loses in a change. `after` is `None` if the user is deleted.
    pub(crate) fn of_user(
        before: &UserRecord,
        after: Option<&UserRecord>,
        now_ms: u64,
    ) -> Vec<Self> {
        if before.sso_name.is_some() {
            // An SSO user has only console sessions, and gets the same ID again at the next
            // sign-in.
            return Vec::new();
        }

        let current = (before.token.hash, before.token.expires_s);
        let previous = before
            .previous_token
            .map(|token| (token.hash, Some(token.expires_s)));

        let mut lost = Vec::new();
        for (hash, expires_s) in [current].into_iter().chain(previous) {
            if after.is_some_and(|after| after.token.hash == hash) {
                continue;
            }

            let mut revocation = Self::new(Credential::Token(hash), expires_s, now_ms);
            if let Some(end_s) = after.and_then(|after| grace_period_end_s(after, &hash)) {
                revocation.effective_s = end_s;
            }
            lost.push(revocation);
        }

        if after.is_none() {
            lost.push(Self::new(
                Credential::User(before.id),
                before.token.expires_s,
                now_ms,
            ));
        }
        lost
    }
}

/// Returns until when the token with this hash stays valid, if it was rotated with a grace period.
fn grace_period_end_s(user: &UserRecord, hash: &[u8; 32]) -> Option<u64> {
    let kept = user.previous_token?;
    let has_grace_period = kept.hash == *hash && kept.expires_s > user.token.created_s;
    has_grace_period.then_some(kept.expires_s)
}

impl Ord for Revocation {
    fn cmp(&self, other: &Self) -> Ordering {
        let own = (&self.credential, self.created_ms, self.effective_s);
        own.cmp(&(&other.credential, other.created_ms, other.effective_s))
    }
}

impl PartialOrd for Revocation {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Revocation {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Revocation {}

/// The stored form: the kind and its values, separated by spaces.
impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Token(hash) => write!(f, "token {}", STANDARD.encode(hash)),
            Self::RegistrationToken(id) => write!(f, "registration_token {id}"),
            Self::Agent(id) => write!(f, "agent {id}"),
            Self::ServiceAccount(id, hash) => {
                write!(f, "service_account {id} {}", STANDARD.encode(hash))
            }
            Self::User(id) => write!(f, "user {id}"),
            Self::Caller(id) => write!(f, "caller {id}"),
            Self::Grant(id, grant) => write!(f, "grant {id} {grant}"),
            Self::Lifetime(id) => write!(f, "lifetime {id}"),
            Self::Webhook(id) => write!(f, "webhook {id}"),
            Self::WebhookDestination(id) => write!(f, "webhook_destination {id}"),
            Self::LockedAccess(lock) => {
                write!(
                    f,
                    "locked_access {}",
                    STANDARD.encode(serde_json::to_vec(lock).map_err(|_| fmt::Error)?)
                )
            }
            Self::Lock(id) => write!(f, "lock {id}"),
            Self::SealedSecret(hash) => write!(f, "sealed_secret {}", STANDARD.encode(hash)),
        }
    }
}

impl FromStr for Credential {
    type Err = InvalidCredential;

    fn from_str(text: &str) -> Result<Self, InvalidCredential> {
        let words: Vec<&str> = text.split(' ').collect();
        Ok(match words[..] {
            ["token", hash] => Self::Token(parse_hash(hash)?),
            ["registration_token", id] => Self::RegistrationToken(parse(id)?),
            ["agent", id] => Self::Agent(parse(id)?),
            ["service_account", id, hash] => Self::ServiceAccount(parse(id)?, parse_hash(hash)?),
            ["user", id] => Self::User(parse(id)?),
            ["caller", id] => Self::Caller(parse(id)?),
            ["grant", id, grant] => Self::Grant(parse(id)?, parse(grant)?),
            ["lifetime", id] => Self::Lifetime(parse(id)?),
            ["webhook", id] => Self::Webhook(parse(id)?),
            ["webhook_destination", id] => Self::WebhookDestination(parse(id)?),
            ["locked_access", lock] => {
                let lock = serde_json::from_slice(&decode_base64(lock)?);
                Self::LockedAccess(lock.map_err(|_| InvalidCredential)?)
            }
            ["sealed_secret", hash] => Self::SealedSecret(parse_hash(hash)?),
            ["lock", id] => Self::Lock(parse(id)?),
            _ => return Err(InvalidCredential),
        })
    }
}

fn parse<T: FromStr>(text: &str) -> Result<T, InvalidCredential> {
    text.parse().map_err(|_| InvalidCredential)
}

fn parse_hash(text: &str) -> Result<[u8; 32], InvalidCredential> {
    decode_base64(text)?
        .try_into()
        .map_err(|_| InvalidCredential)
}

fn decode_base64(text: &str) -> Result<Vec<u8>, InvalidCredential> {
    STANDARD.decode(text).map_err(|_| InvalidCredential)
}
