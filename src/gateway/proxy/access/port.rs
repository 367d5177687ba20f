//! The port on which a connection has arrived.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use warren_core::config::Protocol;
use warren_store::CallerRecord;

use super::{Credential, EntryPoint, Principal};
use crate::sessions::ResourceKey;

/// A resource's own port, or a dedicated one.
#[derive(Debug, Clone)]
pub(crate) struct Port {
    pub(crate) key: ResourceKey,
    pub(crate) entry: EntryPoint,
    /// The protocol for which the port was opened, whatever the resource's type is by now.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) lease: Option<Arc<PortLease>>,
}

/// A caller's use of one dedicated port, from when the port opens until it closes.
#[derive(Debug)]
pub(crate) struct PortLease {
    pub(crate) key: ResourceKey,
    /// Ends when the caller expires or loses the port.
    pub(crate) credential: Arc<Credential>,
    /// The resource's protocol when the store last had this lease. A change of type releases the
    /// port.
    pub(crate) protocol: Mutex<Option<Protocol>>,
    /// In Unix seconds. An update of the caller can change it.
    expires_s: AtomicU64,
}

impl Port {
    /// Returns the credential that a dedicated port stands for.
    pub(crate) fn credential(&self) -> Option<Arc<Credential>> {
        self.lease.as_ref().map(|lease| lease.credential.clone())
    }
}

impl PortLease {
    pub(crate) fn new(key: ResourceKey, caller: &CallerRecord) -> Self {
        let permissions = Principal::for_resource(Arc::default(), &key).permissions;
        Self {
            credential: Credential::new(Principal {
                permissions,
                ..caller.into()
            }),
            key,
            protocol: Mutex::default(),
            expires_s: AtomicU64::new(caller.expires_s.unwrap_or(u64::MAX)),
        }
    }

    /// Returns the same lease without its sessions, which ending this one does not affect.
    pub(crate) fn detached_copy(&self) -> Self {
        Self {
            key: self.key.clone(),
            credential: Credential::new(self.credential.principal()),
            protocol: Mutex::default(),
            expires_s: AtomicU64::new(self.expires_s.load(Relaxed)),
        }
    }

    pub(crate) fn token_hash(&self) -> [u8; 32] {
        self.credential.principal().token_hash
    }

    pub(crate) fn set_expiry(&self, expires_s: Option<u64>) {
        self.expires_s.store(expires_s.unwrap_or(u64::MAX), Relaxed);
    }

    pub(crate) fn is_valid(&self, now_s: u64) -> bool {
        now_s < self.expires_s.load(Relaxed) && !self.credential.has_ended()
    }

    /// Ends the lease's sessions.
    pub(crate) fn close(&self) {
        self.credential.end(super::Denial::PortClosed);
    }
}
