//! The port on which a connection has arrived.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use parking_lot::Mutex;
use warren_core::config::Protocol;
use warren_fleet::resource_key::ResourceKey;
use warren_store::CallerRecord;

use super::{CallerPermissions, Credential, EntryPoint, Principal};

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
    /// An update of the caller can change it.
    expiry: Expiry,
    was_expired: AtomicBool,
}

/// An optional time in Unix seconds, which sessions can check without a lock.
#[derive(Debug)]
struct Expiry(AtomicU64);

impl Expiry {
    const NEVER: u64 = u64::MAX;

    fn new(at_s: Option<u64>) -> Self {
        Self(AtomicU64::new(at_s.unwrap_or(Self::NEVER)))
    }

    fn set(&self, at_s: Option<u64>) {
        self.0.store(at_s.unwrap_or(Self::NEVER), Relaxed);
    }

    fn has_passed(&self, now_s: u64) -> bool {
        now_s >= self.0.load(Relaxed)
    }
}

impl Clone for Expiry {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.0.load(Relaxed)))
    }
}

impl Port {
    /// Returns the credential that a dedicated port stands for.
    pub fn credential(&self) -> Option<Arc<Credential>> {
        self.lease.as_ref().map(|lease| lease.credential.clone())
    }
}

impl PortLease {
    pub fn new(key: ResourceKey, caller: &CallerRecord) -> Self {
        Self {
            credential: Credential::new(Principal {
                permissions: CallerPermissions::for_resource(&key),
                ..caller.into()
            }),
            key,
            protocol: Mutex::default(),
            expiry: Expiry::new(caller.expires_s),
            was_expired: AtomicBool::new(false),
        }
    }

    /// Returns the same lease without its sessions, which ending this one does not affect.
    pub fn detached_copy(&self) -> Self {
        Self {
            key: self.key.clone(),
            credential: Credential::new(self.credential.principal()),
            protocol: Mutex::default(),
            expiry: self.expiry.clone(),
            was_expired: AtomicBool::new(false),
        }
    }

    pub fn token_hash(&self) -> [u8; 32] {
        self.credential.principal().token_hash
    }

    pub fn set_expiry(&self, expires_s: Option<u64>) {
        self.expiry.set(expires_s);
    }

    pub fn is_valid(&self, now_s: u64) -> bool {
        !self.expiry.has_passed(now_s) && !self.credential.has_ended()
    }

    /// Returns a replacement if the lease was expired at the previous call but is not at `now_s`,
    /// as after a wrong clock has been corrected.
    pub fn replace_if_unexpired(&self, now_s: u64) -> Option<Self> {
        let is_expired = self.expiry.has_passed(now_s);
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
