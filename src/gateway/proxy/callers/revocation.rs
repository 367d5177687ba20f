//! Tracks connected callers, and revokes their sessions when their tokens become invalid.

use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use warren_core::id::Name;
use warren_store::{ResourceGrant, Store, clock::now_s};

use super::principal::{CallerPermissions, Principal};
use crate::{
    dispatch::{CallerInfo, CallerSession, Dispatcher, OpenFailure, SessionPurpose},
    sessions::ResourceKey,
};

const REVALIDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a caller tunnel outlives a rotated token. The new token does not exist before the old one becomes
/// invalid, so the client needs this time to present it.
const ROTATION_GRACE: Duration = Duration::from_secs(2);
/// How long an expired caller or revocation stays in the store, in seconds.
const EXPIRED_RETENTION_S: u64 = 86_400;
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct RevocationTracker {
    connected: Mutex<BTreeMap<[u8; 32], ConnectedCaller>>,
    /// The signals that follow the signal of a token.
    renewable: Mutex<Vec<Weak<RevocationSignal>>>,
}

#[derive(Debug)]
struct ConnectedCaller {
    principal: Principal,
    revocation: Weak<RevocationSignal>,
}

/// Signals the revocation of one token. Every session of that token holds a reference.
///
/// Caller tunnels and their sessions hold renewable signals instead. Such a signal follows one token's signal
/// at a time, and can be moved to another until it fires.
#[derive(Debug, Default)]
pub(super) struct RevocationSignal {
    cancellation: CancellationToken,
    /// Set if the token was rotated: until when the signals that follow this one do not fire.
    grace_until: OnceLock<Instant>,
    /// `None` unless this signal is renewable.
    followed: Mutex<Option<TrackedToken>>,
}

/// A caller, and the revocation signal of its token.
#[derive(Debug, Clone)]
pub(super) struct TrackedToken {
    pub(super) principal: Principal,
    pub(super) revocation: Arc<RevocationSignal>,
}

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
    /// Returns a signal that fires when `cancellation` is canceled, instead of following a token.
    pub(super) fn from_cancellation(cancellation: &CancellationToken) -> Self {
        Self { cancellation: cancellation.child_token(), ..Self::default() }
    }

    /// Waits until the token is revoked, expires or loses a permission.
    pub(super) async fn revoked(&self) {
        self.cancellation.cancelled().await;
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Makes a renewable signal follow `token`. A signal that has fired stays fired.
    pub(super) fn renew(&self, token: &TrackedToken) {
        *self.followed.lock() = Some(token.clone());
    }

    /// Returns the caller whose token a renewable signal currently follows.
    pub(super) fn followed_principal(&self) -> Option<Principal> {
        self.followed.lock().as_ref().map(|token| token.principal.clone())
    }

    fn fire_if_followed_token_ended(&self, now: Instant) {
        let followed = self.followed.lock();
        if let Some(TrackedToken { revocation, .. }) = &*followed
            && revocation.is_revoked()
            && revocation.grace_until.get().is_none_or(|until| *until <= now)
        {
            self.cancellation.cancel();
        }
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
        let revocation = Arc::new(RevocationSignal::default());
        let caller =
            ConnectedCaller { principal: principal.clone(), revocation: Arc::downgrade(&revocation) };
        connected.insert(principal.token_hash, caller);
        revocation
    }

    /// Returns a renewable signal that follows `token`.
    pub(super) fn track_renewable(&self, token: &TrackedToken) -> Arc<RevocationSignal> {
        let signal = Arc::new(RevocationSignal::default());
        signal.renew(token);
        self.renewable.lock().push(Arc::downgrade(&signal));
        signal
    }

    /// Returns the caller with this token and its current permissions, if it is connected.
    pub(super) fn connected_principal(&self, token_hash: &[u8; 32]) -> Option<Principal> {
        let connected = self.connected.lock();
        let caller = connected.get(token_hash)?;
        (caller.revocation.strong_count() > 0).then(|| caller.principal.clone())
    }

    /// Revalidates tokens and deletes expired callers and revocations from the store. Never returns.
    pub(super) async fn run(&self, store: &Store) {
        let (mut revalidations, mut purges) = (interval(REVALIDATE_INTERVAL), interval(PURGE_INTERVAL));
        revalidations.set_missed_tick_behavior(MissedTickBehavior::Delay);
        purges.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = revalidations.tick() => self.revalidate(store).await,
                _ = purges.tick() => {
                    let before_s = now_s().saturating_sub(EXPIRED_RETENTION_S);
                    if let Err(error) = store.callers().delete_expired(before_s).await {
                        debug!(error = &error as &dyn Error, "failed to delete expired callers");
                    }
                    if let Err(error) = store.revocations().delete_expired(before_s).await {
                        debug!(error = &error as &dyn Error, "failed to delete expired revocations");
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
        self.fire_renewable(Instant::now());
        if hashes.is_empty() {
            return;
        }
        let valid = match store.callers().filter_valid_tokens(&hashes, now_s).await {
            Ok(valid) => valid,
            Err(error) => return debug!(error = &error as &dyn Error, "failed to revalidate caller tokens"),
        };
        let mut invalid = Vec::new();
        for hash in &hashes {
            match valid.get(hash) {
                None => {
                    invalid.extend(
                        self.revoke(hash, "caller token is no longer valid, closing the caller's sessions"),
                    );
                }
                Some(grants) if self.update_permissions(hash, grants) => {
                    self.revoke(hash, "closing the caller's sessions because its permissions were reduced");
                }
                Some(_) => {}
            }
        }
        // If the store is slow, the remaining tokens get no grace period.
        let _ = timeout(REVALIDATE_INTERVAL, start_grace_of_rotated(store, &invalid)).await;
        self.fire_renewable(Instant::now());
    }

    /// Fires the renewable signals whose tokens have ended, and forgets those that nobody holds.
    fn fire_renewable(&self, now: Instant) {
        self.renewable.lock().retain(|signal| {
            signal.upgrade().is_some_and(|signal| {
                signal.fire_if_followed_token_ended(now);
                !signal.is_revoked()
            })
        });
    }

    /// Updates a caller's permissions. Returns whether it has lost any.
    fn update_permissions(&self, hash: &[u8; 32], current: &[ResourceGrant]) -> bool {
        let mut connected = self.connected.lock();
        let Some(CallerPermissions::Explicit(grants)) =
            connected.get_mut(hash).map(|caller| &mut caller.principal.permissions)
        else {
            return false;
        };
        let is_reduced = grants.iter().any(|old| !current.iter().any(|new| new.includes(old)));
        if **grants != *current {
            *grants = current.into();
        }
        is_reduced
    }

    /// Closes a caller's sessions. Returns its token if it had any.
    fn revoke(&self, hash: &[u8; 32], reason: &str) -> Option<TrackedToken> {
        let ConnectedCaller { principal, revocation } = self.connected.lock().remove(hash)?;
        let revocation = revocation.upgrade()?;
        info!(caller = &*principal.name, "{reason}");
        revocation.cancellation.cancel();
        Some(TrackedToken { principal, revocation })
    }
}

/// Starts the grace period of each of the `invalid` tokens whose caller now has another one.
async fn start_grace_of_rotated(store: &Store, invalid: &[TrackedToken]) {
    for TrackedToken { principal, revocation } in invalid {
        let name = principal.name.rsplit('/').next().and_then(|name| name.parse::<Name>().ok());
        let (Some(name), CallerPermissions::Explicit(_)) = (name, &principal.permissions) else { continue };
        let callers = store.callers().list_by_name(&name).await.unwrap_or_default();
        let current = callers.iter().find(|caller| caller.label() == *principal.name);
        if current.is_some_and(|caller| caller.token_hash != principal.token_hash) {
            revocation.grace_until.get_or_init(|| Instant::now() + ROTATION_GRACE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn track(tracker: &RevocationTracker, number: u8) -> TrackedToken {
        let principal = Principal {
            name: "etl".into(),
            token_hash: [number; 32],
            permissions: CallerPermissions::Explicit(Vec::new().into()),
            expires_s: None,
        };
        TrackedToken { revocation: tracker.track(&principal), principal }
    }

    #[test]
    fn renewable_signal_fires_with_the_token_that_it_follows_last() {
        let (tracker, now) = (RevocationTracker::default(), Instant::now());
        let (old, new) = (track(&tracker, 1), track(&tracker, 2));
        let [renewed, left, late] = [(); 3].map(|()| tracker.track_renewable(&old));
        let fired_at = |now| {
            tracker.fire_renewable(now);
            [&renewed, &left, &late].map(|signal| signal.is_revoked())
        };
        renewed.renew(&new);
        tracker.revoke(&[1; 32], "rotated");
        old.revocation.grace_until.set(now + ROTATION_GRACE).unwrap();
        assert!(old.revocation.is_revoked(), "other sessions have no grace period");
        assert_eq!(fired_at(now), [false; 3]);
        late.renew(&new);
        assert_eq!(fired_at(now + ROTATION_GRACE), [false, true, false]);
        left.renew(&new);
        assert!(left.is_revoked());
        tracker.revoke(&[2; 32], "deleted");
        assert_eq!(fired_at(now), [true; 3]);
    }
}
