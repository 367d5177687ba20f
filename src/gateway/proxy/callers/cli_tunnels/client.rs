//! The token under which one `warren connect` process runs, and its replacement.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use warren_access::{Credential, Principal, revocation::RevocationTracker};
use warren_fleet::resource_key::ResourceKey;

use crate::callers::CallerError;

/// One client process. It outlives a tunnel, as its sessions do.
#[derive(Debug)]
pub(super) struct TunnelClient {
    /// The ID of the bundle in which the client's sessions resume.
    pub(super) bundle_id: u64,
    /// Ends when the client's current token does.
    pub(super) credential: Arc<Credential>,
    /// The random ID that the process has chosen for itself.
    process_id: u64,
    tracker: Arc<RevocationTracker>,
    state: Mutex<ClientState>,
}

#[derive(Debug)]
struct ClientState {
    token: Arc<Credential>,
    /// The credential that the sessions to each resource share. All of them follow `token`.
    resources: BTreeMap<ResourceKey, Weak<Credential>>,
}

impl TunnelClient {
    pub(super) fn new(
        tracker: Arc<RevocationTracker>,
        principal: Principal,
        process_id: u64,
        bundle_id: u64,
    ) -> Self {
        let token = tracker.track(principal);
        let credential = tracker.track_renewable(&token);
        let state = Mutex::new(ClientState {
            token,
            resources: BTreeMap::new(),
        });
        Self {
            bundle_id,
            credential,
            process_id,
            tracker,
            state,
        }
    }

    /// Returns the owner of the current token.
    pub(super) fn principal(&self) -> Arc<Principal> {
        self.state.lock().token.principal()
    }

    pub(super) fn has_token(&self, token_hash: &[u8; 32]) -> bool {
        self.principal().token_hash == *token_hash
    }

    /// Returns whether a new tunnel belongs to this client. It needs the client's current token, so
    /// that no other caller can resume the client's sessions.
    pub(super) fn owns_tunnel(&self, process_id: u64, token_hash: &[u8; 32]) -> bool {
        self.process_id == process_id && self.has_token(token_hash) && !self.credential.has_ended()
    }

    /// Returns the resource that `resolve` selects for the current token, and the credential for a
    /// session to it.
    pub(super) fn authorize(
        &self,
        resolve: impl FnOnce(&Principal) -> Result<ResourceKey, CallerError>,
    ) -> Result<(ResourceKey, Arc<Credential>), CallerError> {
        // The lock keeps a renewal from extending a session that only the old token allows.
        let mut state = self.state.lock();
        let ClientState { token, resources } = &mut *state;
        let key = resolve(&token.principal())?;
        let credential = resources
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let credential = self.tracker.track_renewable(token);
                resources.retain(|_, credential| credential.strong_count() > 0);
                resources.insert(key.clone(), Arc::downgrade(&credential));
                credential
            });
        Ok((key, credential))
    }

    /// Switches to the token of `principal`. Sessions to resources that it does not allow stay with
    /// their old token, and end with it.
    pub(super) fn renew(
        &self,
        principal: Principal,
        is_allowed: impl Fn(&Principal, &ResourceKey) -> bool,
    ) {
        let token = self.tracker.track(principal);
        let mut state = self.state.lock();
        state
            .resources
            .retain(|key, _| is_allowed(&token.principal(), key));
        let extended = state
            .resources
            .values()
            .filter_map(Weak::upgrade)
            .chain([self.credential.clone()]);
        self.tracker.renew(&extended.collect::<Vec<_>>(), &token);
        state.token = token;
    }
}
