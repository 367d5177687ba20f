//! Tracks the tokens of connected callers, and updates their [`Credential`]s when the store's
//! records change.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tracing::info;
use warren_store::{Records, Store};

use crate::{
    CallerState, Credential, Denial, Principal,
    token_owner::{AuthError, to_principal},
};

const REVALIDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a caller tunnel outlives a rotated token. The new token does not exist before the old
/// one becomes invalid, so the client needs this time to present it. It ends with the second
/// revalidation after the one that starts it.
const ROTATION_GRACE: Duration = Duration::from_millis(900);

#[derive(Debug, Default)]
pub struct RevocationTracker {
    connected: Mutex<BTreeMap<[u8; 32], Weak<Credential>>>,
    renewable: Mutex<Vec<Renewable>>,
    /// The rotated tokens, and until when the credentials that follow them do not end.
    grace_until: Mutex<BTreeMap<[u8; 32], Instant>>,
}

/// The credential of a caller tunnel or of its sessions. It follows one token at a time, and can be
/// moved to another until it ends.
#[derive(Debug)]
struct Renewable {
    credential: Weak<Credential>,
    token: Arc<Credential>,
}

impl RevocationTracker {
    /// Returns the credential of the caller's token, which is revalidated as long as it is held.
    pub fn track(&self, principal: Principal) -> Arc<Credential> {
        let mut connected = self.connected.lock();
        let tracked = connected.entry(principal.token_hash).or_default();
        tracked.upgrade().unwrap_or_else(|| {
            let credential = Credential::new(principal);
            *tracked = Arc::downgrade(&credential);
            credential
        })
    }

    /// Returns a credential that follows `token`.
    pub fn track_renewable(&self, token: &Arc<Credential>) -> Arc<Credential> {
        let credential = Credential::new(token.principal());
        self.renewable.lock().push(Renewable {
            credential: Arc::downgrade(&credential),
            token: token.clone(),
        });
        credential
    }

    /// Makes `credentials`, which are from [`Self::track_renewable`], follow `token`.
    pub fn renew(&self, credentials: &[Arc<Credential>], token: &Arc<Credential>) {
        for renewable in self.renewable.lock().iter_mut() {
            if let Some(credential) = credentials
                .iter()
                .find(|own| Arc::as_ptr(own) == renewable.credential.as_ptr())
            {
                renewable.token = token.clone();
                credential.update(token.state());
            }
        }
    }

    /// Returns the caller with this token and its current permissions, if it is connected.
    pub fn connected_principal(&self, token_hash: &[u8; 32]) -> Option<Arc<Principal>> {
        Some(
            self.connected
                .lock()
                .get(token_hash)?
                .upgrade()?
                .principal(),
        )
    }

    /// Revalidates tokens. Never returns.
    pub async fn run(&self, store: &Store) {
        loop {
            sleep(REVALIDATE_INTERVAL).await;
            self.revalidate(store).await;
        }
    }

    async fn revalidate(&self, store: &Store) {
        let view = store.view();
        self.connected
            .lock()
            .retain(|_, token| token.strong_count() > 0);
        let tokens: Vec<_> = self.connected.lock().values().cloned().collect();

        let mut revoked = Vec::new();
        for token in tokens.iter().filter_map(Weak::upgrade) {
            let hash = token.principal().token_hash;
            let owner = view.read(|records| records.token_owner(&hash));
            match owner.map(|owner| to_principal(hash, &owner)) {
                Some(Ok(principal)) => token.update(CallerState {
                    principal: principal.into(),
                    ended: None,
                }),
                Some(Err(AuthError::TokenExpired { .. })) => {
                    self.revoke(&token, Denial::TokenExpired)
                }
                Some(Err(_)) | None => {
                    self.revoke(&token, Denial::TokenRevoked);
                    revoked.push(token.principal());
                }
            }
        }

        if !revoked.is_empty() {
            // The journal learns of a rotation before the view has the new token.
            view.try_refresh().await;
            view.read(|records| self.start_grace_of_rotated(records, &revoked));
        }

        self.update_renewable(Instant::now());
    }

    /// Copies the state of each token to the credentials that follow it, and forgets those that
    /// nobody holds.
    fn update_renewable(&self, now: Instant) {
        let mut grace_until = self.grace_until.lock();
        grace_until.retain(|_, until| now < *until);
        self.renewable.lock().retain(|renewable| {
            let Some(credential) = renewable.credential.upgrade() else {
                return false;
            };
            let state = renewable.token.state();
            if !grace_until.contains_key(&state.principal.token_hash) {
                credential.update(state);
            }
            !credential.has_ended()
        });
    }

    fn revoke(&self, token: &Credential, reason: Denial) {
        let principal = token.principal();
        self.connected.lock().remove(&principal.token_hash);
        info!(caller = &*principal.name, %reason, "closing the caller's sessions");
        token.end(reason);
    }

    /// Starts the grace period of each of the `invalid` tokens whose caller now has another one.
    fn start_grace_of_rotated(&self, records: &Records, invalid: &[Arc<Principal>]) {
        for principal in invalid {
            let current = principal.caller.and_then(|id| records.caller(id));
            if current.is_some_and(|caller| caller.token_hash != principal.token_hash) {
                self.grace_until
                    .lock()
                    .insert(principal.token_hash, Instant::now() + ROTATION_GRACE);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_fleet::{
        resource_key::ResourceKey,
        testing::{name, test_group_id},
    };

    use super::*;

    #[tokio::test]
    async fn open_sessions_follow_a_changed_lifetime() {
        let dir = tempfile::tempdir().unwrap();
        let store = warren_store::testing::open_test_store(&dir).await;
        let mut caller = warren_store::testing::test_caller_record(1);
        store.callers().create(&caller).await.unwrap();
        let tracker = RevocationTracker::default();
        let token = tracker.track((&caller).into());
        for (expires_s, ended) in [(1 << 40, None), (5, Some(Denial::TokenExpired))] {
            caller.expires_s = Some(expires_s);
            store.callers().update(&caller).await.unwrap();
            store.view().refresh().await.unwrap();
            tracker.revalidate(&store).await;
            assert_eq!(token.state().ended, ended);
            assert_eq!(token.principal().expires_s, Some(1 << 40));
        }
    }

    #[test]
    fn renewable_credential_ends_with_the_token_that_it_follows_last() {
        let tracker = RevocationTracker::default();
        let now = Instant::now();
        let key = ResourceKey {
            group: test_group_id(),
            resource: name("db"),
        };
        let track = |number| {
            tracker.track(Principal {
                token_hash: [number; 32],
                ..Principal::for_resource("etl".into(), &key)
            })
        };
        let old = track(1);
        let new = track(2);
        let [renewed, left, late] = [(); 3].map(|()| tracker.track_renewable(&old));
        let renew = |credential| tracker.renew(std::slice::from_ref(credential), &new);
        let ended_at = |now| {
            tracker.update_renewable(now);
            [&renewed, &left, &late].map(|credential| credential.has_ended())
        };
        renew(&renewed);
        tracker.revoke(&old, Denial::TokenRevoked);
        tracker
            .grace_until
            .lock()
            .insert([1; 32], now + ROTATION_GRACE);
        assert!(old.has_ended(), "other sessions have no grace period");
        assert_eq!(ended_at(now), [false; 3]);

        renew(&late);
        assert_eq!(ended_at(now + ROTATION_GRACE), [false, true, false]);
        renew(&left);
        assert!(left.has_ended());

        tracker.revoke(&new, Denial::TokenRevoked);
        assert_eq!(ended_at(now), [true; 3]);
    }
}
