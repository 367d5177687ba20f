//! An authenticated caller, and the token or lease that its sessions depend on.

use std::sync::Arc;

use tokio::sync::watch;
use warren_core::{
    config::SourceAcl,
    id::{CallerId, CustomerId, Tenant},
};
use warren_fleet::resource_key::ResourceKey;
use warren_store::{CallerRecord, ResourceGrant, Scope};

use super::Denial;

/// The token hash of a principal that has no token. No token is known to have this hash.
const NO_TOKEN_HASH: [u8; 32] = [0; 32];

/// A caller or user with a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// The name that appears in session records.
    pub name: Arc<str>,
    /// `None` for a user, and for the result of [`Self::for_resource`].
    pub caller: Option<CallerId>,
    /// The tenant that owns the token. `None` for global scope.
    pub tenant: Option<Tenant>,
    pub token_hash: [u8; 32],
    pub permissions: CallerPermissions,
    /// Where the token may be used from. Only a caller with a dedicated port has such a limit.
    pub networks: SourceAcl,
    pub expires_s: Option<u64>,
}

/// The resources that a caller may use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallerPermissions {
    Explicit(Arc<[ResourceGrant]>),
    /// All resources of all groups in the scope, for users with the operator role or higher.
    Scoped(Scope),
}

/// What is currently known about a credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallerState {
    pub(crate) principal: Arc<Principal>,
    /// Why the credential no longer works. This is final.
    pub(crate) ended: Option<Denial>,
}

/// A token or a dedicated port. Its sessions share it, and are notified of its changes.
#[derive(Debug)]
pub struct Credential(watch::Sender<CallerState>);

impl Principal {
    /// Returns a caller without a token of its own that may use one resource.
    pub fn for_resource(name: Arc<str>, key: &ResourceKey) -> Self {
        Self {
            name,
            caller: None,
            tenant: None,
            token_hash: NO_TOKEN_HASH,
            permissions: CallerPermissions::for_resource(key),
            networks: SourceAcl::Open,
            expires_s: None,
        }
    }
}

impl From<&CallerRecord> for Principal {
    fn from(caller: &CallerRecord) -> Self {
        Self {
            name: caller.label().into(),
            caller: Some(caller.id),
            tenant: caller.scope.tenant(),
            token_hash: caller.token_hash,
            permissions: CallerPermissions::Explicit(caller.allow.as_slice().into()),
            networks: caller.dedicated_port.clone().unwrap_or(SourceAcl::Open),
            expires_s: caller.expires_s,
        }
    }
}

impl CallerPermissions {
    /// Returns the permissions for exactly one resource.
    pub fn for_resource(key: &ResourceKey) -> Self {
        let grant = ResourceGrant {
            group: key.group,
            resource: Some(key.resource.clone()),
        };
        Self::Explicit([grant].into())
    }

    /// Returns whether these permissions allow a resource whose group belongs to `customer`.
    pub fn allows(&self, key: &ResourceKey, customer: Option<CustomerId>) -> bool {
        match self {
            Self::Explicit(grants) => grants
                .iter()
                .any(|grant| grant.covers(key.group, &key.resource)),
            Self::Scoped(scope) => scope.covers_group(key.group, customer),
        }
    }
}

impl Credential {
    pub fn new(principal: impl Into<Arc<Principal>>) -> Arc<Self> {
        Arc::new(Self(watch::Sender::new(CallerState {
            principal: principal.into(),
            ended: None,
        })))
    }

    pub fn state(&self) -> CallerState {
        self.0.borrow().clone()
    }

    pub fn principal(&self) -> Arc<Principal> {
        self.0.borrow().principal.clone()
    }

    pub fn has_ended(&self) -> bool {
        self.0.borrow().ended.is_some()
    }

    pub fn end(&self, reason: Denial) {
        self.update(CallerState {
            principal: self.principal(),
            ended: Some(reason),
        });
    }

    /// Replaces the state, unless the credential has ended.
    pub fn update(&self, new: CallerState) {
        self.0.send_if_modified(|state| {
            let is_changed = state.ended.is_none() && *state != new;
            if is_changed {
                *state = new;
            }
            is_changed
        });
    }

    /// Waits until the credential has ended.
    pub async fn ended(&self) {
        // This cannot fail, because `self` is the sender.
        let _ = self
            .subscribe()
            .wait_for(|state| state.ended.is_some())
            .await;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<CallerState> {
        self.0.subscribe()
    }
}
