//! An authenticated caller and its permissions.

use std::sync::Arc;

use warren_core::id::{GroupId, Name};
use warren_store::{ResourceGrant, Scope};

/// A caller with a valid token.
#[derive(Debug, Clone)]
pub(super) struct Principal {
    /// The name that appears in session records.
    pub(super) name: Arc<str>,
    pub(super) token_hash: [u8; 32],
    pub(super) permissions: CallerPermissions,
    pub(super) expires_s: Option<u64>,
}

/// The resources that a caller may use.
#[derive(Debug, Clone)]
pub(super) enum CallerPermissions {
    Explicit(Arc<[ResourceGrant]>),
    /// All resources of all groups in the scope, for users with the operator role or higher.
    Scoped(Scope),
}

impl CallerPermissions {
    /// Returns whether these permissions allow the resource. The scope is not checked, so `group` must
    /// already be known to be in the caller's scope.
    pub(super) fn allows(&self, group: GroupId, resource: &Name) -> bool {
        match self {
            Self::Explicit(grants) => grants.iter().any(|grant| grant.covers(group, resource)),
            Self::Scoped(_) => true,
        }
    }
}
