//! Tracks the tokens of connected callers, and updates their [`Credential`]s when the store's
//! records change.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::{debug, info};
use warren_core::id::Name;
use warren_store::{ResourceGrant, Store, StoreError, Subscription, Table, clock::now_s};

use crate::access::{CallerPermissions, CallerState, Credential, Denial, Principal};

const REVALIDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a caller tunnel outlives a rotated token. The new token does not exist before the old
/// one becomes invalid, so the client needs this time to present it. It ends with the second
/// revalidation after the one that starts it.
const ROTATION_GRACE: Duration = Duration::from_millis(900);

/// The grants and expiration time of each valid token.
type ValidTokens = BTreeMap<[u8; 32], (Vec<ResourceGrant>, Option<u64>)>;

#[derive(Debug, Default)]
pub(super) struct RevocationTracker {
    connected: Mutex<BTreeMap<[u8; 32], Weak<Credential>>>,
    /// The tokens that have not been revalidated since they were looked up.
    unchecked: Mutex<BTreeSet<[u8; 32]>>,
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
    pub(super) fn track(&self, principal: Principal) -> Arc<Credential> {
        let mut connected = self.connected.lock();
        let tracked = connected.entry(principal.token_hash).or_default();
        tracked.upgrade().unwrap_or_else(|| {
            self.unchecked.lock().insert(principal.token_hash);
            let credential = Credential::new(principal);
            *tracked = Arc::downgrade(&credential);
            credential
        })
    }

    /// Returns a credential that follows `token`.
    pub(super) fn track_renewable(&self, token: &Arc<Credential>) -> Arc<Credential> {
        let credential = Credential::new(token.principal());
        self.renewable.lock().push(Renewable {
            credential: Arc::downgrade(&credential),
            token: token.clone(),
        });
        credential
    }

    /// Makes `credentials`, which are from [`Self::track_renewable`], follow `token`.
    pub(super) fn renew(&self, credentials: &[Arc<Credential>], token: &Arc<Credential>) {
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
    pub(super) fn connected_principal(&self, token_hash: &[u8; 32]) -> Option<Arc<Principal>> {
        Some(
            self.connected
                .lock()
                .get(token_hash)?
                .upgrade()?
                .principal(),
        )
    }

    /// Revalidates tokens. Never returns.
    pub(super) async fn run(&self, store: &Store) {
        let changes = store.changes().subscribe(&[Table::Callers]);
        let mut revalidations = interval(REVALIDATE_INTERVAL);
        revalidations.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            revalidations.tick().await;
            self.revalidate(store, &changes).await;
        }
    }

    /// Revalidates the tokens that may have changed. During a store outage, only expiry and the
    /// revocation journal count.
    async fn revalidate(&self, store: &Store, changes: &Subscription) {
        // Take these first, so that a token that is tracked from now on is checked in the next round.
        let mut unchecked = std::mem::take(&mut *self.unchecked.lock());
        self.connected
            .lock()
            .retain(|_, token| token.strong_count() > 0);
        let mut tokens: Vec<_> = self
            .connected
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        let now_s = now_s();
        // Expiry is known without the store.
        for token in tokens.extract_if(.., |token| {
            token
                .principal()
                .expires_s
                .is_some_and(|at_s| at_s <= now_s)
        }) {
            self.revoke(&token, Denial::TokenExpired);
        }
        self.update_renewable(Instant::now());
        let (tokens, valid) = match self
            .read_changed(store, changes, &tokens, &unchecked, now_s)
            .await
        {
            Ok(changed) => changed,
            Err(error) => {
                debug!(
                    error = &error as &dyn Error,
                    "failed to revalidate caller tokens"
                );
                unchecked.retain(|hash| self.connected_principal(hash).is_some());
                self.unchecked.lock().extend(unchecked);
                let journal = store.revocations().journal();
                for token in tokens {
                    let hash = token.principal().token_hash;
                    if journal.is_revoked(&warren_store::Credential::Token(hash), now_s) {
                        self.revoke(&token, Denial::TokenRevoked);
                    }
                }
                return self.update_renewable(Instant::now());
            }
        };
        let mut invalid = Vec::new();
        for token in tokens {
            match valid.get(&token.principal().token_hash) {
                Some((grants, expires_s)) => update_caller(&token, grants, *expires_s),
                None => {
                    self.revoke(&token, Denial::TokenRevoked);
                    invalid.push(token.principal());
                }
            }
        }
        // If the store is slow, the remaining tokens get no grace period.
        let _ = timeout(
            REVALIDATE_INTERVAL,
            self.start_grace_of_rotated(store, &invalid),
        )
        .await;
        self.update_renewable(Instant::now());
    }

    /// Returns those of `tokens` that may have changed, and which of these are valid.
    async fn read_changed(
        &self,
        store: &Store,
        changes: &Subscription,
        tokens: &[Arc<Credential>],
        unchecked: &BTreeSet<[u8; 32]>,
        now_s: u64,
    ) -> Result<(Vec<Arc<Credential>>, ValidTokens), StoreError> {
        if !tokens.is_empty() {
            store.changes().poll().await?;
        }
        let changes = changes.take();
        let callers = changes.keys(Table::Callers);
        let journal = store.revocations().journal();
        let may_have_changed = |token: &&Arc<Credential>| {
            let principal = token.principal();
            // A user's token has no single row that says when it ends.
            principal
                .caller
                .is_none_or(|caller| callers.contains(&caller))
                || unchecked.contains(&principal.token_hash)
                || journal.is_revoked(
                    &warren_store::Credential::Token(principal.token_hash),
                    now_s,
                )
        };
        let changed: Vec<_> = tokens.iter().filter(may_have_changed).cloned().collect();
        let hashes: Vec<_> = changed
            .iter()
            .map(|token| token.principal().token_hash)
            .collect();
        let valid = store.callers().filter_valid_tokens(&hashes, now_s).await?;
        changes.finish();
        Ok((changed, valid))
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
    async fn start_grace_of_rotated(&self, store: &Store, invalid: &[Arc<Principal>]) {
        for principal in invalid {
            let Some(id) = principal
                .caller
                .and_then(|id| id.to_string().parse::<Name>().ok())
            else {
                continue;
            };
            let callers = store
                .callers()
                .list_by_id_or_name(&id)
                .await
                .unwrap_or_default();
            let current = callers
                .iter()
                .find(|caller| Some(caller.id) == principal.caller);
            if current.is_some_and(|caller| caller.token_hash != principal.token_hash) {
                self.grace_until
                    .lock()
                    .insert(principal.token_hash, Instant::now() + ROTATION_GRACE);
            }
        }
    }
}

/// Applies a caller's current grants and lifetime. Those of a user's token never change.
fn update_caller(token: &Credential, grants: &[ResourceGrant], expires_s: Option<u64>) {
    let principal = token.principal();
    if matches!(&principal.permissions, CallerPermissions::Explicit(known) if **known != *grants || principal.expires_s != expires_s)
    {
        let permissions = CallerPermissions::Explicit(grants.into());
        let principal = Arc::new(Principal {
            permissions,
            expires_s,
            ..Principal::clone(&principal)
        });
        token.update(CallerState {
            principal,
            ended: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        sessions::ResourceKey,
        testing::{name, test_group_id},
    };

    #[test]
    fn open_sessions_follow_a_changed_lifetime() {
        let key = ResourceKey {
            group: test_group_id(),
            resource: name("db"),
        };
        let token = Credential::new(Principal {
            expires_s: Some(5),
            ..Principal::for_resource("etl".into(), &key)
        });
        update_caller(
            &token,
            &[ResourceGrant {
                group: key.group,
                resource: Some(key.resource),
            }],
            Some(9),
        );
        assert_eq!(token.principal().expires_s, Some(9));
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
