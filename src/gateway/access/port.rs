//! The port on which a connection has arrived.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use warren_core::config::Protocol;
use warren_fleet::resource_key::ResourceKey;
use warren_store::CallerRecord;

use super::{Credential, EntryPoint, Principal};

/// A resource's own port, or a dedicated one.
#[derive(Debug, Clone)]
pub struct Port {
    pub key: ResourceKey,
    pub entry: EntryPoint,
    /// The protocol for which the port was opened, whatever the resource's type is by now.
    pub protocol: Option<Protocol>,
    pub lease: Option<Arc<PortLease>>,
}

/// A caller's use of one dedicated port, from when the port opens until it closes.
#[derive(Debug)]
pub struct PortLease {
    pub key: ResourceKey,
    /// Ends when the caller expires or loses the port.
    pub credential: Arc<Credential>,
    /// The resource's protocol when the store last had this lease. A change of type releases the
    /// port.
    pub protocol: Mutex<Option<Protocol>>,
    /// In Unix seconds. An update of the caller can change it.
    expires_s: AtomicU64,
    was_expired: AtomicBool,
}

impl Port {
    /// Returns the credential that a dedicated port stands for.
    pub fn credential(&self) -> Option<Arc<Credential>> {
        self.lease.as_ref().map(|lease| lease.credential.clone())
    }
}

impl PortLease {
    pub fn new(key: ResourceKey, caller: &CallerRecord) -> Self {
        let permissions = Principal::for_resource(Arc::default(), &key).permissions;
        Self {
            credential: Credential::new(Principal {
                permissions,
                ..caller.into()
            }),
            key,
            protocol: Mutex::default(),
            expires_s: AtomicU64::new(caller.expires_s.unwrap_or(u64::MAX)),
            was_expired: AtomicBool::new(false),
        }
    }

    /// Returns the same lease without its sessions, which ending this one does not affect.
    pub fn detached_copy(&self) -> Self {
        Self {
            key: self.key.clone(),
            credential: Credential::new(self.credential.principal()),
            protocol: Mutex::default(),
            expires_s: AtomicU64::new(self.expires_s.load(Relaxed)),
            was_expired: AtomicBool::new(false),
        }
    }

    pub fn token_hash(&self) -> [u8; 32] {
        self.credential.principal().token_hash
    }

    pub fn set_expiry(&self, expires_s: Option<u64>) {
        self.expires_s.store(expires_s.unwrap_or(u64::MAX), Relaxed);
    }

    pub fn is_valid(&self, now_s: u64) -> bool {
        now_s < self.expires_s.load(Relaxed) && !self.credential.has_ended()
    }

    /// Returns a replacement if the lease was expired at the previous call but is not at `now_s`,
    /// as after a wrong clock has been corrected.
    pub fn replace_if_unexpired(&self, now_s: u64) -> Option<Self> {
        let is_expired = now_s >= self.expires_s.load(Relaxed);
        let was_expired = self.was_expired.swap(is_expired, Relaxed);
        (was_expired && !is_expired).then(|| self.detached_copy())
    }

    /// Ends the lease's sessions.
    pub fn close(&self) {
        self.credential.end(super::Denial::PortClosed);
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{name, test_group_id};

    use super::*;

    #[test]
    fn lease_that_a_wrong_clock_closed_is_replaced() {
        let key = ResourceKey {
            group: test_group_id(),
            resource: name("db"),
        };
        let caller = CallerRecord {
            id: warren_core::id::CallerId::from_random(1),
            name: name("run"),
            scope: warren_store::Scope::All,
            allow: Default::default(),
            created_s: 1,
            token_hash: [1; 32],
            is_token_declared: false,
            is_lease: false,
            scram_verifier: None,
            expires_s: Some(100),
            creator: None,
            dedicated_port: None,
        };
        let lease = PortLease::new(key, &caller);
        lease.close();
        assert!(
            lease.replace_if_unexpired(10).is_none(),
            "it did not expire"
        );
        assert!(lease.replace_if_unexpired(900).is_none());
        assert!(lease.replace_if_unexpired(20).unwrap().is_valid(20));
    }
}
