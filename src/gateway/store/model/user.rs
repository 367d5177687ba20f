//! Users of the admin API, with their roles and tokens.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use warren_core::id::{Name, UserId};

use super::scope::Scope;

/// A user of the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    pub id: UserId,
    /// The user's name, which is unique within its scope.
    pub name: Name,
    /// `HOST:NAME` for a user who signs in with SSO. Such a user has session tokens instead of an
    /// API token, and is deleted after they expire.
    pub sso_name: Option<String>,
    pub role: UserRole,
    pub scope: Scope,
    pub created_s: u64,
    pub token: UserToken,
    /// The previous token, which may still be valid for a while.
    pub previous_token: Option<PreviousToken>,
    /// Who created this user or last renewed its token, not counting the user itself. `None` for
    /// SSO users and the first admin.
    pub creator: Option<Creator>,
}

/// The user who issued a token or created another user. The record outlives that user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creator {
    pub id: UserId,
    /// The user's name at that time, as `NAME` or `SCOPE/NAME`.
    pub name: String,
}

impl From<&UserRecord> for Creator {
    fn from(user: &UserRecord) -> Self {
        Self {
            id: user.id,
            name: user.label(),
        }
    }
}

/// The stored form of a bearer token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserToken {
    /// SHA-256 of the token, which itself is not stored.
    pub hash: [u8; 32],
    pub created_s: u64,
    /// When the token expires, in Unix seconds. `None` means never.
    pub expires_s: Option<u64>,
}

/// A bearer token that has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviousToken {
    pub hash: [u8; 32],
    pub expires_s: u64,
}

impl UserRecord {
    /// Returns the SSO name if there is one, and otherwise the user name.
    pub fn display_name(&self) -> &str {
        self.sso_name.as_deref().unwrap_or(self.name.as_str())
    }

    /// Returns `NAME` or `SCOPE/NAME`, as used in messages, the audit log and the config history.
    pub fn label(&self) -> String {
        match self.scope.label() {
            Some(scope) => format!("{scope}/{}", self.display_name()),
            None => self.display_name().to_owned(),
        }
    }

    /// Returns when the token whose hash satisfies `matches` expires, with `u64::MAX` for never.
    /// Returns `None` if neither the current nor the previous token matches.
    pub fn matching_token_expiry(&self, matches: impl Fn(&[u8; 32]) -> bool) -> Option<u64> {
        if matches(&self.token.hash) {
            return Some(self.token.expires_s.unwrap_or(u64::MAX));
        }
        self.previous_token
            .filter(|token| matches(&token.hash))
            .map(|token| token.expires_s)
    }

    /// Replaces the current token. The old one stays valid for `overlap_s` seconds, unless it
    /// expires sooner.
    pub fn rotate_token(&mut self, token: UserToken, overlap_s: u64) {
        let expires_s = token
            .created_s
            .saturating_add(overlap_s)
            .min(self.token.expires_s.unwrap_or(u64::MAX));
        self.previous_token = Some(PreviousToken {
            hash: self.token.hash,
            expires_s,
        });
        self.token = token;
    }
}

/// A user's role. Each role includes the permissions of those before it.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::Display,
)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum UserRole {
    Viewer,
    Operator,
    Admin,
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid role `{0}`: expected admin, operator or viewer")]
pub struct UserRoleError(String);

impl UserRole {
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];
}

warren_core::text_value!(UserRole);

impl FromStr for UserRole {
    type Err = UserRoleError;

    fn from_str(text: &str) -> Result<Self, UserRoleError> {
        Self::ALL
            .into_iter()
            .find(|role| role.into_str() == text)
            .ok_or_else(|| UserRoleError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_ordered() {
        assert!(UserRole::Viewer < UserRole::Operator && UserRole::Operator < UserRole::Admin);
        assert_eq!(
            "root".parse::<UserRole>().unwrap_err().to_string(),
            "invalid role `root`: expected admin, operator or viewer"
        );
    }

    #[test]
    fn overlap_never_extends_previous_token() {
        let token = |byte, created_s, expires_s| UserToken {
            hash: [byte; 32],
            created_s,
            expires_s,
        };
        let mut user = UserRecord {
            id: UserId::from_random(1),
            name: "ann".parse().unwrap(),
            sso_name: None,
            role: UserRole::Viewer,
            scope: Scope::All,
            created_s: 0,
            token: token(1, 0, None),
            previous_token: None,
            creator: None,
        };
        let expiries = |user: &UserRecord| {
            [1, 2, 3].map(|byte| user.matching_token_expiry(|hash| *hash == [byte; 32]))
        };
        assert_eq!(expiries(&user), [Some(u64::MAX), None, None]);
        user.rotate_token(token(2, 100, Some(200)), 60);
        assert_eq!(expiries(&user), [Some(160), Some(200), None]);
        user.rotate_token(token(3, 150, Some(900)), 600);
        assert_eq!(
            expiries(&user),
            [None, Some(200), Some(900)],
            "only the most recent previous token is kept"
        );
    }
}
