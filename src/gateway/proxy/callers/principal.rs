//! An authenticated caller and its permissions.

use std::sync::Arc;

use warren_core::id::{GroupId, Name};
use warren_store::{ResourceGrant, Scope};

use crate::port_access::{PortAccess, PortLease};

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

impl Principal {
    /// Returns the caller that a dedicated port belongs to, with access to that port's resource only.
    pub(super) fn for_lease(lease: &PortLease) -> Self {
        let grant = ResourceGrant { group: lease.key.group, resource: Some(lease.key.resource.clone()) };
        let permissions = CallerPermissions::Explicit([grant].into());
        Self { name: lease.caller.clone(), token_hash: lease.token_hash, permissions, expires_s: None }
    }

    /// Returns whether this caller's token is accepted on the port. A dedicated port accepts only its own.
    pub(super) fn may_use_port(&self, port: &PortAccess) -> bool {
        port.lease().is_none_or(|lease| lease.token_hash == self.token_hash)
    }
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
