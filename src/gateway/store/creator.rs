//! The user who issued a credential.

use warren_core::id::UserId;

use super::UserRecord;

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
