//! The token under which one `warren connect` process runs, and its replacement.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::{
    callers::{
        CallerError, Principal,
        revocation::{ResourceAccess, RevocationSignal, RevocationTracker, TrackedToken},
    },
    sessions::ResourceKey,
};

/// One client process. It outlives a tunnel, as its sessions do.
#[derive(Debug)]
pub(super) struct TunnelClient {
    /// The ID of the bundle in which the client's sessions resume.
    pub(super) bundle_id: u64,
    /// Fires when the client's current token ends.
    pub(super) revocation: Arc<RevocationSignal>,
    /// The random ID that the process has chosen for itself.
    process_id: u64,
    tracker: Arc<RevocationTracker>,
    credential: Mutex<ClientCredential>,
}

#[derive(Debug)]
struct ClientCredential {
    token: TrackedToken,
    /// The signal that the sessions to each resource share. All of them follow `token`.
    resources: BTreeMap<ResourceKey, Weak<RevocationSignal>>,
}

impl TunnelClient {
    pub(super) fn new(
        tracker: Arc<RevocationTracker>,
        principal: Principal,
        process_id: u64,
        bundle_id: u64,
    ) -> Self {
        let token = TrackedToken { revocation: tracker.track(&principal), principal };
        let revocation = tracker.track_renewable(&token);
        let credential = Mutex::new(ClientCredential { token, resources: BTreeMap::new() });
        Self { bundle_id, revocation, process_id, tracker, credential }
    }

    /// Returns the owner of the current token.
    pub(super) fn principal(&self) -> Principal {
        self.credential.lock().token.principal.clone()
    }

    pub(super) fn has_token(&self, token_hash: &[u8; 32]) -> bool {
        self.credential.lock().token.principal.token_hash == *token_hash
    }

    /// Returns whether a new tunnel belongs to this client. It needs the client's current token, so that no
    /// other caller can resume the client's sessions.
    pub(super) fn owns_tunnel(&self, process_id: u64, token_hash: &[u8; 32]) -> bool {
        self.process_id == process_id && self.has_token(token_hash) && !self.revocation.is_revoked()
    }

    /// Authorizes a session to the resource that `resolve` selects for the current token.
    pub(super) fn authorize(
        &self,
        remote_addr: SocketAddr,
        resolve: impl FnOnce(&Principal) -> Result<ResourceKey, CallerError>,
    ) -> Result<ResourceAccess, CallerError> {
        // The lock keeps a renewal from extending a session that only the old token allows.
        let mut credential = self.credential.lock();
        let ClientCredential { token, resources } = &mut *credential;
        let resource_key = resolve(&token.principal)?;
        let revocation = resources.get(&resource_key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let signal = self.tracker.track_renewable(token);
            resources.retain(|_, signal| signal.strong_count() > 0);
            resources.insert(resource_key.clone(), Arc::downgrade(&signal));
            signal
        });
        Ok(ResourceAccess { principal: token.principal.clone(), revocation, remote_addr, resource_key })
    }

    /// Switches to the token of `principal`. Sessions to resources that it does not allow stay with their old
    /// token, and end with it.
    pub(super) fn renew(&self, principal: Principal, is_allowed: impl Fn(&Principal, &ResourceKey) -> bool) {
        let token = TrackedToken { revocation: self.tracker.track(&principal), principal };
        let mut credential = self.credential.lock();
        credential.resources.retain(|key, signal| {
            let extended = signal.upgrade().filter(|_| is_allowed(&token.principal, key));
            extended.inspect(|signal| signal.renew(&token)).is_some()
        });
        self.revocation.renew(&token);
        credential.token = token;
    }
}
