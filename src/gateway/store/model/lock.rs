//! Locks, which suspend access without changing any config or credential.

use std::fmt;

use serde::{Deserialize, Serialize};
use warren_core::id::{CallerId, CustomerId, GroupId, LockId, Name, Tenant};

use super::ScopeLevel;

/// What a lock applies to.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum LockTarget {
    Customer(CustomerId),
    Group(GroupId),
    /// Any resource of this name, also after it is deleted and created again.
    Resource(GroupId, Name),
    Caller(CallerId),
}

/// A lock. It never changes, and a target can have several.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockRecord {
    pub id: LockId,
    pub target: LockTarget,
    /// The customer and the group that the target belongs to. Both are `None` for a caller with
    /// global scope.
    pub customer: Option<CustomerId>,
    pub group: Option<GroupId>,
    /// The scope of the user who created the lock. Users with a narrower scope cannot remove it.
    pub level: ScopeLevel,
    pub reason: String,
    pub created_by: String,
    pub created_s: u64,
}

impl LockRecord {
    /// Returns the only tenant whose sessions the lock can affect, or `None` if it can affect any.
    pub fn tenant(&self) -> Option<Tenant> {
        self.customer
            .map(Tenant::Customer)
            .or(self.group.map(Tenant::Group))
    }
}

impl LockTarget {
    pub fn kind(&self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for LockTarget {
    /// Names the target by its ID.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Customer(id) => id.fmt(f),
            Self::Group(id) => id.fmt(f),
            Self::Resource(group, name) => write!(f, "{group}/{name}"),
            Self::Caller(id) => id.fmt(f),
        }
    }
}
