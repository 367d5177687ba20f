//! Looks up the tokens of callers and users, so that wrong tokens can neither overload the store
//! nor lock out valid ones.
//!
//! No lookup is ever refused, and each reads the store, so a token works as soon as it is created
//! and stops as soon as it is revoked, on any gateway.
//!
//! - A token that was valid before is read by itself.
//! - All others are read in batches, a few at a time. A batch starts at once, unless many
//!   lookups have just failed.
//!
//! The number of statements that invalid and expired tokens cause is therefore small. Tokens have
//! 256 random bits, so no limit is needed against guessing.
//!
//! While the store is unavailable, its local copy answers instead. Either can be out of date, so
//! the revocation journal has the last word. The lookup of a token that the copy lacks fails,
//! because the token may well be valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep},
};
use warren_core::{id::Name, limits::keyed_rate_limit::RateLimit};
use warren_store::{
    CallerRecord, Credential, Store, StoreError, UserRecord, clock::now_s, has_read_local_copy,
    with_cached_reads,
};

/// If more lookups than this fail per second, each batch waits for [`FLOOD_PAUSE`].
const FAILURES_PER_SECOND: u32 = 20;
const FLOOD_PAUSE: Duration = Duration::from_millis(100);
/// With only one, a new token would usually wait for the batch before its own.
const CONCURRENT_BATCHES: u32 = 4;
/// Maximum number of tokens that are remembered as valid.
const MAX_KNOWN_TOKENS: usize = 16_384;

type TokenHash = [u8; 32];
/// Receives the result of a batch. Holds `None` until it has been read.
type BatchResult = watch::Receiver<Option<Result<Arc<FoundOwners>, Arc<StoreError>>>>;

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
    /// A batch holds one permit while it is read, or all of them during a flood.
    reading: Semaphore,
}

#[derive(Debug)]
struct TokenLookupState {
    /// The tokens that were valid at their last lookup.
    known: BTreeMap<TokenHash, OwnerKind>,
    failures: RateLimit<()>,
    /// Whether failures have exceeded their rate since the last batch began.
    is_flooded: bool,
    /// The batch that has not started reading.
    next_batch: Option<(CallerQuery, BatchResult)>,
}

/// Selects the owners that have any of these token hashes or caller names.
#[derive(Debug, Default)]
struct CallerQuery {
    hashes: BTreeSet<TokenHash>,
    names: BTreeSet<Name>,
}

#[derive(Debug, Clone, Copy)]
enum OwnerKind {
    Caller,
    User,
}

#[derive(Debug, Default)]
struct FoundOwners {
    by_hash: BTreeMap<TokenHash, TokenOwner>,
    by_caller_name: BTreeMap<Name, Vec<CallerRecord>>,
    /// A local copy of a shared store has answered, which may lack the latest tokens.
    is_incomplete: bool,
}

/// Counts a lookup as failed when it is dropped, unless it has found a valid token. A client cannot
/// avoid that by disconnecting.
struct Attempt<'a> {
    state: &'a Mutex<TokenLookupState>,
    is_valid: bool,
}

impl TokenLookup {
    pub fn new(store: Store) -> Self {
        let state = Mutex::new(TokenLookupState {
            known: BTreeMap::new(),
            failures: RateLimit::per_second(FAILURES_PER_SECOND),
            is_flooded: false,
            next_batch: None,
        });
        Self(Arc::new(TokenLookupInner {
            store,
            state,
            reading: Semaphore::new(CONCURRENT_BATCHES as usize),
        }))
    }

    /// Finds the owner of the token with this SHA-256 hash.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable, and its local copy lacks the token.
    pub async fn find(&self, hash: &[u8; 32]) -> Result<Option<TokenOwner>, StoreError> {
        let TokenLookupInner { store, state, .. } = &*self.0;
        let mut attempt = Attempt {
            state,
            is_valid: false,
        };
        let known = state.lock().known.get(hash).copied();
        let owner = match known {
            Some(OwnerKind::Caller) => {
                with_cached_reads(Box::pin(store.callers().get_by_token(hash)))
                    .await?
                    .map(TokenOwner::Caller)
            }
            Some(OwnerKind::User) => with_cached_reads(store.users().get_by_token(hash))
                .await?
                .map(TokenOwner::User),
            None => None,
        };
        let owner = match owner {
            Some(owner) => Some(owner),
            None => self.find_in_batch(hash).await?,
        };
        let is_unexpired = owner
            .as_ref()
            .is_some_and(|owner| owner.has_unexpired_token(hash));
        attempt.is_valid = is_unexpired && !self.is_revoked(*hash);
        state
            .lock()
            .remember(*hash, owner.as_ref().filter(|_| attempt.is_valid));
        // An expired token keeps its owner, so that the error can say why it no longer works.
        Ok(owner.filter(|_| attempt.is_valid || !is_unexpired))
    }

    async fn find_in_batch(&self, hash: &TokenHash) -> Result<Option<TokenOwner>, StoreError> {
        let found = self
            .read_in_batch(|batch| batch.hashes.insert(*hash))
            .await?;
        match found.by_hash.get(hash) {
            None if found.is_incomplete && !self.is_revoked(*hash) => Err(inconclusive()),
            owner => Ok(owner.cloned()),
        }
    }

    /// Finds the caller with this name that `is_proven` accepts. Each scope can have a caller of
    /// the same name.
    pub async fn find_caller(
        &self,
        name: &Name,
        is_proven: impl Fn(&CallerRecord) -> bool,
    ) -> Result<Option<CallerRecord>, StoreError> {
        let mut attempt = Attempt {
            state: &self.0.state,
            is_valid: false,
        };
        let found = self
            .read_in_batch(|batch| batch.names.insert(name.clone()))
            .await?;
        let mut namesakes = found.by_caller_name.get(name).into_iter().flatten();
        let caller = namesakes.find(|caller| is_proven(caller));
        if caller.is_none() && found.is_incomplete {
            return Err(inconclusive());
        }
        let caller = caller.filter(|caller| !self.is_revoked(caller.token_hash));
        attempt.is_valid = caller.is_some_and(|caller| !caller.is_expired(now_s()));
        Ok(caller.cloned())
    }

    fn is_revoked(&self, hash: TokenHash) -> bool {
        self.0
            .store
            .revocations()
            .journal()
            .is_revoked(&Credential::Token(hash), now_s())
    }

    /// Adds to a batch whose read starts after this call, and waits for its result.
    async fn read_in_batch(
        &self,
        add: impl FnOnce(&mut CallerQuery) -> bool,
    ) -> Result<Arc<FoundOwners>, StoreError> {
        let mut result = {
            let mut state = self.0.state.lock();
            let (batch, result) = state
                .next_batch
                .get_or_insert_with(|| (CallerQuery::default(), self.spawn_batch()));
            add(batch);
            result.clone()
        };
        // The sender is dropped early only when the runtime shuts down.
        let _ = result.wait_for(Option::is_some).await;
        let source: Box<dyn std::error::Error + Send + Sync> = match &*result.borrow() {
            Some(Ok(found)) => return Ok(found.clone()),
            Some(Err(error)) => Box::new(error.clone()),
            None => "the gateway is shutting down".into(),
        };
        Err(StoreError::Unavailable {
            operation: "look up a token",
            source,
        })
    }

    /// The read has its own task, because the client that requested it could otherwise cancel it by
    /// disconnecting.
    fn spawn_batch(&self) -> BatchResult {
        let inner = self.0.clone();
        let (done, result) = watch::channel(None);
        tokio::spawn(async move {
            // The semaphore is never closed.
            let mut permits = vec![inner.reading.acquire().await];
            if std::mem::take(&mut inner.state.lock().is_flooded) {
                permits.push(inner.reading.acquire_many(CONCURRENT_BATCHES - 1).await);
                sleep(FLOOD_PAUSE).await;
            }
            let batch = inner.state.lock().next_batch.take().map(|(batch, _)| batch);
            let found = with_cached_reads(inner.read_batch(batch.unwrap_or_default())).await;
            done.send_replace(Some(found.map(Arc::new).map_err(Arc::new)));
        });
        result
    }
}

impl TokenLookupState {
    /// `owner` is `None` if the token is not valid.
    fn remember(&mut self, hash: TokenHash, owner: Option<&TokenOwner>) {
        if self.known.len() >= MAX_KNOWN_TOKENS {
            // Most are leases that have ended. Users keep their place, unless they fill half of it.
            self.known.retain(|_, kind| matches!(kind, OwnerKind::User));
            if self.known.len() >= MAX_KNOWN_TOKENS / 2 {
                self.known.clear();
            }
        }
        match owner {
            Some(TokenOwner::Caller(_)) => self.known.insert(hash, OwnerKind::Caller),
            Some(TokenOwner::User(_)) => self.known.insert(hash, OwnerKind::User),
            None => self.known.remove(&hash),
        };
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_valid {
            let mut state = self.state.lock();
            state.is_flooded |= !state.failures.admit((), Instant::now().into_std());
        }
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

impl TokenLookupInner {
    async fn read_batch(&self, mut batch: CallerQuery) -> Result<FoundOwners, StoreError> {
        let mut found = FoundOwners::default();
        found.add_callers(self.store.callers().list_by_names(&batch.names).await?);
        found.add_callers(self.store.callers().list_by_tokens(&batch.hashes).await?);
        batch
            .hashes
            .retain(|hash| !found.by_hash.contains_key(hash));
        found.add_users(self.store.users().list_by_tokens(&batch.hashes).await?);
        found.is_incomplete = self.store.is_shared() && has_read_local_copy();
        Ok(found)
    }
}

impl FoundOwners {
    fn add_callers(&mut self, callers: Vec<CallerRecord>) {
        for caller in callers {
            let namesakes = self.by_caller_name.entry(caller.name.clone()).or_default();
            namesakes.push(caller.clone());
            self.by_hash
                .insert(caller.token_hash, TokenOwner::Caller(caller));
        }
    }

    fn add_users(&mut self, users: Vec<UserRecord>) {
        for user in users {
            if let Some(previous) = user.previous_token {
                self.by_hash
                    .insert(previous.hash, TokenOwner::User(user.clone()));
            }
            self.by_hash.insert(user.token.hash, TokenOwner::User(user));
        }
    }
}

fn inconclusive() -> StoreError {
    StoreError::Unavailable {
        operation: "look up a token",
        source: "the local copy of the store does not have it".into(),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use warren_core::id::CallerId;
    use warren_store::{ResourceGrant, Scope};

    use super::*;
    use crate::testing::{name, open_test_store, test_group_id};

    async fn without_budget(dir: &tempfile::TempDir) -> TokenLookup {
        let lookup = TokenLookup::new(open_test_store(dir).await);
        lookup.0.state.lock().failures = RateLimit::new(Duration::from_secs(1), 0);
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
        lookup.0.state.lock().known.contains_key(&hash)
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
        for number in [1, 2] {
            assert!(lookup.find(&[number; 32]).await.unwrap().is_some());
        }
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
    async fn waiting_lookups_share_one_batch_that_survives_their_cancellation() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        assert!((0..100).all(|number| lookup.find(&[number; 32]).now_or_never().is_none()));
        let mut result = {
            let state = lookup.0.state.lock();
            let (batch, result) = state.next_batch.as_ref().unwrap();
            assert_eq!((batch.hashes.len(), state.is_flooded), (100, true));
            result.clone()
        };
        assert!(result.wait_for(Option::is_some).await.is_ok());
    }

    #[tokio::test]
    async fn new_token_does_not_wait_for_an_earlier_batch() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        let caller = create_caller(&lookup, 1, None).await;
        let _earlier = lookup.0.reading.acquire().await;
        let found = tokio::time::timeout(Duration::from_secs(30), lookup.find(&caller.token_hash));
        assert!(found.await.unwrap().unwrap().is_some());
    }

    #[tokio::test]
    async fn new_valid_tokens_do_not_count_as_a_flood() {
        let dir = tempfile::tempdir().unwrap();
        let lookup = without_budget(&dir).await;
        for number in 1..=3 {
            let caller = create_caller(&lookup, number, None).await;
            assert!(lookup.find(&caller.token_hash).await.unwrap().is_some());
            assert!(
                lookup
                    .find_caller(&caller.name, |_| true)
                    .await
                    .unwrap()
                    .is_some()
            );
            assert!(!lookup.0.state.lock().is_flooded);
        }
    }
}
