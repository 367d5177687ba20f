//! Tracks connected callers, and revokes their sessions when their tokens become invalid.

use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_store::{ResourceGrant, Store, clock::now_s};

use super::principal::{CallerPermissions, Principal};
use crate::{
    dispatch::{CallerInfo, CallerSession, Dispatcher, OpenFailure, SessionPurpose},
    sessions::ResourceKey,
};

const REVALIDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long an expired caller stays in the store, in seconds.
const EXPIRED_RETENTION_S: u64 = 86_400;
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct RevocationTracker {
    connected: Mutex<BTreeMap<[u8; 32], ConnectedCaller>>,
}

#[derive(Debug)]
struct ConnectedCaller {
    principal: Principal,
    revocation: Weak<RevocationSignal>,
}

/// Signals the revocation of one token. Every tunnel and session of that token holds a reference.
#[derive(Debug)]
pub(super) struct RevocationSignal(CancellationToken);

/// An authenticated caller that is authorized to use a resource.
#[derive(Debug, Clone)]
pub(super) struct ResourceAccess {
    pub(super) principal: Principal,
    pub(super) revocation: Arc<RevocationSignal>,
    pub(super) remote_addr: SocketAddr,
    pub(super) resource_key: ResourceKey,
}

impl ResourceAccess {
    pub(super) fn caller_info(&self) -> CallerInfo {
        CallerInfo { from: self.remote_addr, name: self.principal.name.clone() }
    }

    pub(super) async fn open_session(
        &self,
        dispatcher: &Dispatcher,
        purpose: SessionPurpose,
    ) -> Result<CallerSession, OpenFailure> {
        dispatcher.open_session(self.resource_key.clone(), self.caller_info(), purpose).await
    }
}

impl RevocationSignal {
    /// Waits until the token is revoked, expires or loses a permission.
    pub(super) async fn revoked(&self) {
        self.0.cancelled().await;
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.0.is_cancelled()
    }
}

impl RevocationTracker {
    /// Returns the revocation signal of the caller's token, which is revalidated as long as the signal is
    /// held.
    pub(super) fn track(&self, principal: &Principal) -> Arc<RevocationSignal> {
        let mut connected = self.connected.lock();
        if let Some(revocation) =
            connected.get(&principal.token_hash).and_then(|caller| caller.revocation.upgrade())
        {
            return revocation;
        }
        let revocation = Arc::new(RevocationSignal(CancellationToken::new()));
        let caller =
            ConnectedCaller { principal: principal.clone(), revocation: Arc::downgrade(&revocation) };
        connected.insert(principal.token_hash, caller);
        revocation
    }

    /// Returns the caller with this token and its current permissions, if it is connected.
    pub(super) fn connected_principal(&self, token_hash: &[u8; 32]) -> Option<Principal> {
        let connected = self.connected.lock();
        let caller = connected.get(token_hash)?;
        (caller.revocation.strong_count() > 0).then(|| caller.principal.clone())
    }

    /// Revalidates tokens and deletes expired callers from the store. Never returns.
    pub(super) async fn run(&self, store: &Store) {
        let (mut revalidations, mut purges) = (interval(REVALIDATE_INTERVAL), interval(PURGE_INTERVAL));
        revalidations.set_missed_tick_behavior(MissedTickBehavior::Delay);
        purges.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = revalidations.tick() => self.revalidate(store).await,
                _ = purges.tick() => {
                    if let Err(error) = store.callers().delete_expired(now_s().saturating_sub(EXPIRED_RETENTION_S)).await {
                        debug!(error = &error as &dyn Error, "failed to delete expired callers");
                    }
                }
            }
        }
    }

    /// Revalidates all tokens once. During a store outage, only expired tokens are revoked.
    async fn revalidate(&self, store: &Store) {
        let mut hashes: Vec<_> = {
            let mut connected = self.connected.lock();
            connected.retain(|_, caller| caller.revocation.strong_count() > 0);
            connected.keys().copied().collect()
        };
        let now_s = now_s();
        // Expiry is known without the store.
        hashes.retain(|hash| {
            let expires_s = self.connected_principal(hash).and_then(|principal| principal.expires_s);
            let has_expired = expires_s.is_some_and(|expires_s| expires_s <= now_s);
            if has_expired {
                self.revoke(hash, "closing the caller's sessions because its token expired");
            }
            !has_expired
        });
        if hashes.is_empty() {
            return;
        }
        let valid = match store.callers().filter_valid_tokens(&hashes, now_s).await {
            Ok(valid) => valid,
            Err(error) => return debug!(error = &error as &dyn Error, "failed to revalidate caller tokens"),
        };
        for hash in &hashes {
            match valid.get(hash) {
                None => self.revoke(hash, "caller token is no longer valid, closing the caller's sessions"),
                Some(grants) if self.update_permissions(hash, grants) => {
                    self.revoke(hash, "closing the caller's sessions because its permissions were reduced");
                }
                Some(_) => {}
            }
        }
    }

    /// Updates a caller's permissions. Returns whether it has lost any.
    fn update_permissions(&self, hash: &[u8; 32], current: &[ResourceGrant]) -> bool {
        let mut connected = self.connected.lock();
        let Some(CallerPermissions::Explicit(grants)) =
            connected.get_mut(hash).map(|caller| &mut caller.principal.permissions)
        else {
            return false;
        };
        let covers = |new: &ResourceGrant, old: &ResourceGrant| {
            new.group == old.group && (new.resource.is_none() || new.resource == old.resource)
        };
        let is_reduced = grants.iter().any(|old| !current.iter().any(|new| covers(new, old)));
        if **grants != *current {
            *grants = current.into();
        }
        is_reduced
    }

    /// Closes a caller's sessions.
    fn revoke(&self, hash: &[u8; 32], reason: &str) {
        let Some(ConnectedCaller { principal, revocation }) = self.connected.lock().remove(hash) else {
            return;
        };
        if let Some(revocation) = revocation.upgrade() {
            info!(caller = &*principal.name, "{reason}");
            revocation.0.cancel();
        }
    }
}
