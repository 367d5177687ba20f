//! Looks up the tokens of callers and users, so that wrong tokens can neither overload the store
//! nor lock out valid ones.
//!
//! No lookup is ever refused. Each takes one of three paths:
//!
//! 1. A token that is valid in the in-memory snapshot is checked against the store, so revocation
//!    is immediate.
//! 2. Any other token is also checked against the store, within a small budget for the whole
//!    gateway.
//! 3. Beyond the budget, the lookup waits for a snapshot that is read after it arrived, and is
//!    answered from that. All waiting lookups share one read. A token created a moment ago, on any
//!    gateway, is therefore found.
//!
//! The load that invalid and expired tokens put on the store does not depend on their rate. Tokens
//! have 256 random bits, so no limit is needed against guessing.
//!
//! While the store is unavailable, its local copy answers instead. Either can be out of date, so
//! the revocation journal has the last word.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use warren_core::{id::Name, limits::keyed_rate_limit::RateLimit};
use warren_store::{
    CallerRecord, Credential, Store, StoreError, UserRecord, clock::now_s, with_cached_reads,
};

/// Maximum number of store lookups per second for tokens that are not valid in the in-memory
/// snapshot.
const DIRECT_LOOKUPS_PER_SECOND: u32 = 20;
/// After the token snapshot is reloaded, the next reload waits this many times as long as the read
/// took, clamped between `MIN_PAUSE` and `MAX_PAUSE`.
const PAUSE_FACTOR: u32 = 4;
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);

type TokenHash = [u8; 32];
/// Receives the result of reloading the token snapshot. Holds `None` until the reload has finished.
type Reload = watch::Receiver<Option<Result<(), Arc<StoreError>>>>;

/// The caller or user that a token was issued to. The token may have expired.
#[derive(Debug, Clone)]
pub enum TokenOwner {
    Caller(CallerRecord),
    User(UserRecord),
}

/// Finds the owners of tokens. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TokenLookup(Arc<TokenLookupInner>);

#[derive(Debug)]
struct TokenLookupInner {
    store: Store,
    state: Mutex<TokenLookupState>,
    /// The earliest time at which the token snapshot may be reloaded. The lock is held during a
    /// reload.
    not_before: tokio::sync::Mutex<Instant>,
}

#[derive(Debug)]
struct TokenLookupState {
    snapshot: TokenSnapshot,
    budget: RateLimit<()>,
    /// A reload that has been requested and has not started reading.
    next_reload: Option<Reload>,
}

#[derive(Debug, Default)]
struct TokenSnapshot {
    by_hash: BTreeMap<TokenHash, TokenOwner>,
    by_caller_name: BTreeMap<Name, Vec<TokenHash>>,
}

impl TokenLookup {
    /// Starts with an empty snapshot, and reads nothing until a lookup needs it.
    pub fn new(store: Store) -> Self {
        let budget = RateLimit::per_second(DIRECT_LOOKUPS_PER_SECOND);
        let state = Mutex::new(TokenLookupState {
            snapshot: TokenSnapshot::default(),
            budget,
            next_reload: None,
        });
        Self(Arc::new(TokenLookupInner {
            store,
            state,
            not_before: tokio::sync::Mutex::new(Instant::now()),
        }))
    }

    /// Finds the owner of the token with this SHA-256 hash.
    pub async fn find(&self, hash: &[u8; 32]) -> Result<Option<TokenOwner>, StoreError> {
        let store = &self.0.store;
        let in_store = async {
            if let Some(caller) = store.callers().get_by_token(hash).await? {
                return Ok(Some(TokenOwner::Caller(caller)));
            }
            store
                .users()
                .get_by_token(hash)
                .await
                .map(|user| user.map(TokenOwner::User))
        };
        let owner = self.look_up(|_| Some(*hash), in_store).await?;
        // An expired token keeps its owner, so that the error can say why it no longer works.
        Ok(owner.filter(|owner| !owner.has_unexpired_token(hash) || !self.is_revoked(*hash)))
    }

    /// Finds the caller with this name that `is_proven` accepts. Each scope can have a caller of
    /// the same name.
    pub async fn find_caller(
        &self,
        name: &Name,
        is_proven: impl Fn(&CallerRecord) -> bool,
    ) -> Result<Option<CallerRecord>, StoreError> {
        let in_snapshot = |snapshot: &TokenSnapshot| {
            snapshot.by_caller_name.get(name)?.iter().copied().find(|hash| {
                matches!(snapshot.by_hash.get(hash), Some(TokenOwner::Caller(caller)) if is_proven(caller))
            })
        };
        let in_store = async {
            let callers = self.0.store.callers().list_by_name(name).await;
            callers.map(|callers| callers.into_iter().find(&is_proven).map(TokenOwner::Caller))
        };
        Ok(match self.look_up(in_snapshot, in_store).await? {
            Some(TokenOwner::Caller(caller)) if !self.is_revoked(caller.token_hash) => Some(caller),
            Some(_) | None => None,
        })
    }

    fn is_revoked(&self, hash: TokenHash) -> bool {
        self.0
            .store
            .revocations()
            .journal()
            .is_revoked(&Credential::Token(hash), now_s())
    }

    /// Finds a token's owner in the store or, if direct lookups are over their rate limit, in a
    /// freshly reloaded snapshot.
    ///
    /// `in_snapshot` returns the hash of the matching token in a snapshot. `in_store` is the direct
    /// lookup, and is awaited only if needed.
    async fn look_up(
        &self,
        in_snapshot: impl Fn(&TokenSnapshot) -> Option<TokenHash>,
        in_store: impl Future<Output = Result<Option<TokenOwner>, StoreError>>,
    ) -> Result<Option<TokenOwner>, StoreError> {
        let (known_valid, is_direct) = {
            let mut state = self.0.state.lock();
            let known_valid = in_snapshot(&state.snapshot).filter(|hash| {
                state
                    .snapshot
                    .by_hash
                    .get(hash)
                    .is_some_and(|owner| owner.has_unexpired_token(hash))
            });
            (
                known_valid,
                known_valid.is_some() || state.budget.admit((), Instant::now().into_std()),
            )
        };
        if !is_direct {
            self.reload().await?;
            let state = self.0.state.lock();
            return Ok(in_snapshot(&state.snapshot)
                .and_then(|hash| state.snapshot.by_hash.get(&hash).cloned()));
        }
        let owner = with_cached_reads(in_store).await?;
        // A revoked token must not keep its exemption from the budget.
        if let Some(hash) = known_valid
            && !owner
                .as_ref()
                .is_some_and(|owner| owner.has_unexpired_token(&hash))
        {
            self.0.state.lock().snapshot.by_hash.remove(&hash);
        }
        Ok(owner)
    }

    /// Waits for a snapshot whose read starts after this call.
    async fn reload(&self) -> Result<(), StoreError> {
        let mut reload = self
            .0
            .state
            .lock()
            .next_reload
            .get_or_insert_with(|| self.spawn_reload())
            .clone();
        let source: Box<dyn std::error::Error + Send + Sync> =
            match reload.wait_for(Option::is_some).await {
                Ok(result) => match &*result {
                    Some(Err(error)) => Box::new(error.clone()),
                    _ => return Ok(()),
                },
                Err(closed) => Box::new(closed),
            };
        Err(StoreError::Unavailable {
            operation: "look up a token",
            source,
        })
    }

    /// Starts reloading the snapshot.
    ///
    /// The read has its own task, because the client that requested it could otherwise cancel it by
    /// disconnecting.
    fn spawn_reload(&self) -> Reload {
        let inner = self.0.clone();
        let (done, reload) = watch::channel(None);
        tokio::spawn(async move {
            let mut not_before = inner.not_before.lock().await;
            sleep_until(*not_before).await;
            inner.state.lock().next_reload = None;
            let started = Instant::now();
            let result = with_cached_reads(TokenSnapshot::read(&inner.store))
                .await
                .map(|snapshot| {
                    let previous = std::mem::replace(&mut inner.state.lock().snapshot, snapshot);
                    drop(previous);
                });
            *not_before =
                Instant::now() + (started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
            done.send_replace(Some(result.map_err(Arc::new)));
        });
        reload
    }
}

impl TokenOwner {
    /// Whether the token with this hash is the owner's and has not expired.
    fn has_unexpired_token(&self, hash: &TokenHash) -> bool {
        match self {
            Self::Caller(caller) => caller.token_hash == *hash && !caller.is_expired(now_s()),
            Self::User(user) => user
                .matching_token_expiry(|own| own == hash)
                .is_some_and(|expires_s| now_s() < expires_s),
        }
    }
}

impl TokenSnapshot {
    async fn read(store: &Store) -> Result<Self, StoreError> {
        let mut snapshot = Self::default();
        let mut users = store.users().list().await?;
        users.extend(store.console_sessions().list().await?);
        for user in users {
            if let Some(former) = user.previous_token {
                snapshot
                    .by_hash
                    .insert(former.hash, TokenOwner::User(user.clone()));
            }
            snapshot
                .by_hash
                .insert(user.token.hash, TokenOwner::User(user));
        }
        for caller in store.callers().list().await? {
            snapshot
                .by_caller_name
                .entry(caller.name.clone())
                .or_default()
                .push(caller.token_hash);
            snapshot
                .by_hash
                .insert(caller.token_hash, TokenOwner::Caller(caller));
        }
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use futures_util::FutureExt;
    use warren_core::id::CallerId;
    use warren_store::{ResourceGrant, Scope};

    use super::*;
    use crate::testing::{name, open_test_store, test_group_id};

    async fn without_budget(dir: &tempfile::TempDir) -> TokenLookup {
        let lookup = TokenLookup::new(open_test_store(dir).await);
        lookup.0.state.lock().budget = RateLimit::new(Duration::from_secs(1), 0);
        lookup
    }

    async fn create_caller(
        lookup: &TokenLookup,
        number: u8,
        expires_s: Option<u64>,
    ) -> CallerRecord {
        let caller = CallerRecord {
            id: CallerId::from_random(number.into()),
            name: name(&format!("c{number}")),
            scope: Scope::All,
            allow: vec![ResourceGrant {
                group: test_group_id(),
                resource: None,
            }],
            created_s: 1,
            token_hash: [number; 32],
            is_token_declared: false,
            scram_verifier: None,
            creator: None,
            dedicated_port: None,
            expires_s,
        };
        lookup.0.store.callers().create(&caller).await.unwrap();
        caller
    }

    /// Whether a lookup of this hash would query the store by itself.
    fn is_direct(lookup: &TokenLookup, hash: TokenHash) -> bool {
        let queried = AtomicBool::new(false);
        let in_store = async {
            queried.store(true, Relaxed);
            std::future::pending().await
        };
        assert!(
            lookup
                .look_up(|_| Some(hash), in_store)
                .now_or_never()
                .is_none()
        );
        queried.load(Relaxed)
    }

    #[tokio::test]
    async fn new_tokens_are_found_after_the_budget_is_spent() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        assert!(lookup.find(&[1; 32]).await.unwrap().is_none());
        create_caller(&lookup, 1, None).await;
        assert!(lookup.find(&[1; 32]).await.unwrap().is_some());
        let second = create_caller(&lookup, 2, None).await;
        assert_eq!(
            lookup
                .find_caller(&second.name, |_| true)
                .await
                .unwrap()
                .as_ref(),
            Some(&second)
        );
        assert_eq!(
            lookup.find_caller(&second.name, |_| false).await.unwrap(),
            None
        );
    }

    #[tokio::test]
    async fn only_valid_tokens_bypass_the_budget() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        let revoked = create_caller(&lookup, 1, None).await;
        create_caller(&lookup, 2, None).await;
        create_caller(&lookup, 3, Some(2)).await;
        assert!(
            lookup.find(&[3; 32]).await.unwrap().is_some(),
            "an expired token keeps its owner"
        );
        lookup.0.store.callers().delete(revoked.id).await.unwrap();
        assert!(
            lookup.find(&[1; 32]).await.unwrap().is_none(),
            "revocation is immediate"
        );
        assert_eq!(
            [1, 2, 3, 4].map(|number| is_direct(&lookup, [number; 32])),
            [false, true, false, false]
        );
    }

    #[tokio::test]
    async fn revoked_token_is_rejected_although_the_store_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        let caller = create_caller(&lookup, 1, None).await;
        lookup.0.store.callers().delete(caller.id).await.unwrap();
        create_caller(&lookup, 1, None).await;
        assert!(lookup.find(&[1; 32]).await.unwrap().is_none());
        assert_eq!(
            lookup.find_caller(&caller.name, |_| true).await.unwrap(),
            None
        );
    }

    #[tokio::test]
    async fn waiting_lookups_share_one_reload_that_survives_their_cancellation() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        assert!(lookup.find(&[0; 32]).now_or_never().is_none());
        let mut first = lookup.0.state.lock().next_reload.clone().unwrap();
        assert!((1..100).all(|number| lookup.find(&[number; 32]).now_or_never().is_none()));
        assert!(first.same_channel(lookup.0.state.lock().next_reload.as_ref().unwrap()));
        assert!(first.wait_for(Option::is_some).await.is_ok());
    }
}
