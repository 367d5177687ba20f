//! What a gateway knows of the store, in memory. The data path reads only this.
//!
//! ```text
//! change feed ─▶ revocation journal ─▶ repair ─▶ records ─▶ followers ─▶ `read_at` advances
//! ```
//! The view has the callers, users, agents and gateways itself. The registry, the ports and the
//! outage file are its [`Follower`]s, so one time says how current all of them are. A process that
//! starts during an outage runs the same steps on that file. A lookup that misses waits for the
//! next read of the feed.

mod records;

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep_until, timeout};
use warren_core::limits::keyed_rate_limit::RateLimit;
use warren_net::sampled;

use crate::{
    ChangeFeed, Changes, Result, RevocationJournal, Store, StoreError, Subscription, Table,
    cache_file::copy_rows, change_feed::PrefetchedRows, clock::now_s, timeouts::ViewTimeouts,
    with_cached_reads,
};
pub use records::{Records, TokenOwner};

/// If more lookups than this fail per second, they share one read per `flood_pause`. None is
/// refused, so wrong tokens can neither overload the store nor lock out a new one.
const MISSES_PER_SECOND: u32 = 20;

/// State that is derived from the store, and must be as current as the view.
pub trait Follower: fmt::Debug + Send + Sync {
    /// Reads and applies the rows that have changed. Calls never overlap, and after an error the
    /// same changes come again. Must not wait for the view.
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>>;
}

/// Returned by [`Store::view`].
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub(crate) store: &'a Store,
    pub(crate) state: &'a ViewState,
}

#[derive(Debug)]
pub(crate) struct ViewState {
    changes: Subscription,
    updating: Arc<tokio::sync::Mutex<()>>,
    repair: OnceLock<Box<dyn Follower>>,
    records: RwLock<Records>,
    followers: Mutex<Vec<Arc<dyn Follower>>>,
    read_at: Mutex<Option<Instant>>,
    /// A connection has waited in vain since the last update, so later ones do not wait.
    is_stuck: AtomicBool,
    misses: Mutex<RateLimit<()>>,
    flood_ends_at: Mutex<Instant>,
    timeouts: ViewTimeouts,
}

impl ViewState {
    pub(crate) fn new(feed: &ChangeFeed, journal: RevocationJournal) -> Self {
        Self {
            changes: feed.subscribe(<Table as strum::VariantArray>::VARIANTS),
            updating: Arc::default(),
            repair: OnceLock::new(),
            records: RwLock::new(Records::new(journal)),
            followers: Mutex::default(),
            read_at: Mutex::default(),
            is_stuck: AtomicBool::new(false),
            misses: Mutex::new(RateLimit::per_second(MISSES_PER_SECOND)),
            flood_ends_at: Mutex::new(Instant::now()),
            timeouts: ViewTimeouts::DEFAULT,
        }
    }

    /// Drops the followers, which may hold the store.
    pub(crate) fn close(&self) {
        self.followers.lock().clear();
    }
}

impl View<'_> {
    /// Adds a follower after the others. Call this before [`Self::load`].
    pub fn add_follower(self, follower: impl Follower + 'static) {
        self.state.followers.lock().push(Arc::new(follower));
    }

    /// Sets the step that corrects a restored store before anything reads its rows.
    pub fn set_repair(self, repair: impl Follower + 'static) {
        self.state.repair.get_or_init(|| Box::new(repair));
    }

    /// Fills the view from the database, or during an outage from the local copy.
    ///
    /// # Errors
    ///
    /// Fails if neither can be read.
    pub async fn load(self) -> Result<()> {
        let _updating = self.state.updating.lock().await;
        with_cached_reads(self.apply_changes()).await
    }

    /// Reads the records as they are.
    pub fn read<T>(self, read: impl FnOnce(&Records) -> T) -> T {
        read(&self.state.records.read())
    }

    /// Finds a record. Returns `None` only if the store lacked it at some time during this call.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable, and the view lacks the record or can no longer be trusted.
    pub async fn find<T>(self, find: impl Fn(&Records) -> Option<T>) -> Result<Option<T>> {
        let called = Instant::now();
        self.wait_if_stale().await;
        if (!self.is_stale() || self.store.has_usable_replica())
            && let Some(found) = self.read(&find)
        {
            return Ok(Some(found));
        }
        let flood_ends_at = *self.state.flood_ends_at.lock();
        if called < flood_ends_at {
            sleep_until(flood_ends_at).await;
        }
        // A client that disconnects must count too.
        let miss = Miss(self.state);
        match self
            .advance_within(called, self.state.timeouts.refresh)
            .await
        {
            Err(error) if self.store.is_shared() => return Err(error),
            // Nobody else writes to SQLite, so its view is complete.
            Ok(()) | Err(_) => {}
        }
        Ok(self.read(&find).inspect(|_| std::mem::forget(miss)))
    }

    /// Like [`Self::find`], for [`Records::token_owner`]. The timing of a lookup by SHA-256 hash
    /// reveals nothing about a token.
    pub async fn find_token(self, hash: &[u8; 32]) -> Result<Option<TokenOwner>> {
        match self.find(|records| records.token_owner(hash)).await {
            Err(_) if self.read(|records| records.is_revoked(hash)) => Ok(None),
            result => result,
        }
    }

    /// Waits until the view has every change that was committed before this call. Concurrent calls
    /// share a read. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable, or takes more than 5 seconds.
    pub async fn refresh(self) -> Result<()> {
        self.advance_within(Instant::now(), self.state.timeouts.refresh)
            .await
    }

    /// Like [`Self::refresh`], for those who can go on without. Waits for 1.5 seconds at most, and
    /// not at all once that has failed. Returns whether the view is current.
    pub async fn try_refresh(self) -> bool {
        if self.state.is_stuck.load(Relaxed) {
            return false;
        }
        let result = self
            .advance_within(Instant::now(), self.state.timeouts.stale)
            .await;
        self.state.is_stuck.store(result.is_err(), Relaxed);
        result.is_ok()
    }

    /// Gives a stale view a moment to learn of access that has been removed.
    pub async fn wait_if_stale(self) {
        if self.is_stale() {
            self.try_refresh().await;
        }
    }

    /// Returns whether the view has missed its regular updates.
    pub fn is_stale(self) -> bool {
        self.is_older_than(self.state.timeouts.max_age)
    }

    /// Returns whether the view may lack a change that another gateway made more than `age` ago.
    pub fn is_older_than(self, age: Duration) -> bool {
        self.store.is_shared() && self.read_at().is_none_or(|at| at.elapsed() > age)
    }

    /// Everything that was committed before this time has been applied.
    pub fn read_at(self) -> Option<Instant> {
        let of_copy = self.store.copy_read_at.get().copied();
        self.state.read_at.lock().or(of_copy)
    }

    /// Applies each read of the feed. Never returns.
    pub(crate) async fn follow_feed(self) {
        let mut changes = self.state.changes.clone();
        loop {
            changes.next_read().await;
            let _updating = self.state.updating.lock().await;
            if let Err(error) = self.apply_changes().await {
                let error = &error as &dyn std::error::Error;
                sampled!(warn, error, "failed to read the store's changes, retrying");
            }
        }
    }

    async fn advance_within(self, time: Instant, limit: Duration) -> Result<()> {
        let advance = async {
            let updating = self.state.updating.clone().lock_owned().await;
            if self.read_at() > Some(time) {
                return Ok(());
            }
            // In a task of its own, a client cannot cancel the statement by disconnecting.
            let store = self.store.without_request();
            let update = tokio::spawn(async move {
                let _updating = updating;
                store.changes().poll().await?;
                store.view().apply_changes().await
            });
            update.await.map_err(unavailable)?
        };
        timeout(limit, advance).await.map_err(unavailable)?
    }

    /// The caller holds `updating`.
    fn apply_changes(&self) -> BoxFuture<'_, Result<()>> {
        let Self { store, state } = *self;
        Box::pin(async move {
            let mut changes = state.changes.take();
            // Without a read of the feed, the rows are from the local copy, which has no revocations.
            if changes.read_at().is_some() {
                changes.prefetched = Box::pin(read_revocations(store, &changes)).await?;
                if let Some(repair) = state.repair.get() {
                    repair.apply(store, &changes).await?;
                }
            }
            Records::update(&state.records, store, &changes).await?;
            let followers = state.followers.lock().clone();
            for follower in followers {
                follower.apply(store, &changes).await?;
            }
            *state.read_at.lock() = changes.read_at();
            state.is_stuck.store(false, Relaxed);
            changes.finish();
            Ok(())
        })
    }
}

/// Reads the new revocations. Each lease waits for the view twice, so the other rows that leases
/// change are read during the same round trip.
async fn read_revocations(store: &Store, changes: &Changes) -> Result<Option<PrefetchedRows>> {
    let revocations = store.revocations().read_changes(changes);
    if !store.is_shared() || changes.is_reset() || !changes.affects(Table::Callers) {
        return revocations.await.map(|()| None);
    }
    let ids = changes.keys(Table::Callers);
    let numbers = changes.keys(Table::Ports);
    // `try_join!` would close the connections of the reads that it cancels.
    let (revocations, callers, ports, copy) = tokio::join!(
        revocations,
        store.callers().list_changed(&ids),
        store.dedicated_ports().list_changed(&numbers),
        copy_rows(store, Some(changes)),
    );
    revocations?;
    let rows = PrefetchedRows {
        callers: callers?,
        ports: ports?,
        copy: copy?,
    };
    // If the store has lost a revocation, its rows must be read after the repair.
    let journal = store.revocations().journal();
    let missing = journal.list_missing(changes.read_at(), now_s(), 1);
    Ok(missing.is_empty().then_some(rows))
}

/// Counts a failed lookup when it is dropped.
struct Miss<'a>(&'a ViewState);

impl Drop for Miss<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut flood_ends_at = self.0.flood_ends_at.lock();
        if !self.0.misses.lock().admit((), now.into_std()) && *flood_ends_at <= now {
            *flood_ends_at = now + self.0.timeouts.flood_pause;
        }
    }
}

fn unavailable(source: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Unavailable {
        operation: "read the store's changes",
        source: source.into(),
    }
}
