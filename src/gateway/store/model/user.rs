//! People and programs that call the admin API.

use std::{fmt, str::FromStr};

use thiserror::Error;
use warren_core::id::{Name, UserId};

use super::scope::Scope;

/// A user of the admin API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserRecord {
    pub id: UserId,
    /// Unique among the users of the same scope.
    pub name: Name,
    /// `HOST:NAME`, as the company's login names a person who signs in there. Such a user has sessions of the console
    /// in place of tokens, and is gone when they have ended.
    pub person: Option<String>,
    pub role: UserRole,
    pub scope: Scope,
    pub created_s: u64,
    pub token: UserToken,
    /// The previous token, which may still be valid for a while.
    pub former: Option<FormerToken>,
    /// The other user who created this one or last renewed its token. `None` for SSO users and the first admin.
    pub creator: Option<Creator>,
}

/// The user who received a token when it was issued. It remains after that user is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Creator {
    pub id: UserId,
    /// The user's name at that time, as `NAME` or `SCOPE/NAME`.
    pub name: String,
}

impl From<&UserRecord> for Creator {
    fn from(user: &UserRecord) -> Self {
        Self { id: user.id, name: user.label() }
    }
}

/// A bearer token. The token text itself is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserToken {
    /// SHA-256.
    pub hash: [u8; 32],
    pub created_s: u64,
    /// `None` if it is valid as long as its user exists.
    pub expires_s: Option<u64>,
}

/// A bearer token that another one has replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerToken {
    pub hash: [u8; 32],
    pub expires_s: u64,
}

impl UserRecord {
    /// The name to show.
    pub fn called(&self) -> &str {
        self.person.as_deref().unwrap_or(self.name.as_str())
    }

    /// `NAME`, or `SCOPE/NAME`: for people, and for the history of changes.
    pub fn label(&self) -> String {
        match self.scope.label() {
            Some(scope) => format!("{scope}/{}", self.called()),
            None => self.called().to_owned(),
        }
    }

    /// When the token with the hash that `is_shown` accepts expires: `u64::MAX` for never, `None` if this
    /// user has no such token.
    pub fn end_of(&self, is_shown: impl Fn(&[u8; 32]) -> bool) -> Option<u64> {
        if is_shown(&self.token.hash) {
            return Some(self.token.expires_s.unwrap_or(u64::MAX));
        }
        self.former.filter(|former| is_shown(&former.hash)).map(|former| former.expires_s)
    }

    /// Replaces the current token. The old one stays valid for `overlap_s`, at most until it expires.
    pub fn renew(&mut self, token: UserToken, overlap_s: u64) {
        let ends_s = token.created_s.saturating_add(overlap_s).min(self.token.expires_s.unwrap_or(u64::MAX));
        self.former = Some(FormerToken { hash: self.token.hash, expires_s: ends_s });
        self.token = token;
    }
}

/// What a user may do; each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

impl FromStr for UserRole {
    type Err = UserRoleError;

    fn from_str(text: &str) -> Result<Self, UserRoleError> {
        Self::ALL.into_iter().find(|role| role.as_str() == text).ok_or_else(|| UserRoleError(text.to_owned()))
    }
}

impl fmt::Display for UserRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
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
    fn a_renewed_token_ends_after_the_overlap_and_never_later_than_it_did() {
        let token = |byte, created_s, expires_s| UserToken { hash: [byte; 32], created_s, expires_s };
        let mut user = UserRecord {
            id: UserId::from_random(1),
            name: "ann".parse().unwrap(),
            person: None,
            role: UserRole::Viewer,
            scope: Scope::All,
            created_s: 0,
            token: token(1, 0, None),
            former: None,
            creator: None,
        };
        let ends = |user: &UserRecord| [1, 2, 3].map(|byte| user.end_of(|hash| *hash == [byte; 32]));
        assert_eq!(ends(&user), [Some(u64::MAX), None, None]);
        user.renew(token(2, 100, Some(200)), 60);
        assert_eq!(ends(&user), [Some(160), Some(200), None]);
        user.renew(token(3, 150, Some(900)), 600);
        assert_eq!(ends(&user), [None, Some(200), Some(900)], "only the last one before is known");
    }
}
