//! What a gateway knows of the store, in memory. The data path reads only this.
//!
//! ```text
//! change feed ─▶ revocation journal ─▶ repair ─▶ records ─▶ followers ─▶ `read_at` advances
//!                                                   └─▶ outage file
//! ```
//! The [`Records`] are the gateway's only copy of the store. The registry and the ports are its
//! [`Follower`]s, so one time says how current all of them are. A process that starts during an
//! outage fills the records from the outage file, and runs the same followers. A lookup that misses
//! waits for the next read of the feed. A lease's [`CommittedRows`] reach the view ahead of the feed.

mod committed_rows;
mod outage_file;
mod records;
mod saver;
mod update;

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
    clock::{host_time, now_s},
    timeouts::ViewTimeouts,
};
pub use committed_rows::{CallerChange, CommittedRows};
pub use outage_file::StoreCacheConfig;
pub use records::{Records, TokenOwner};
use saver::Unsaved;
pub(crate) use saver::ViewSaver;
use update::Update;

/// If more lookups than this fail per second, they share one read per `flood_pause`. None is
/// refused, so wrong tokens can neither overload the store nor lock out a new one.
const MISSES_PER_SECOND: u32 = 20;

/// State that is derived from the store, and must be as current as the view.
pub trait Follower: fmt::Debug + Send + Sync {
    /// Applies the [`Records`] that have changed. Calls never overlap, and after an error the same
    /// changes come again. Must not wait for the view.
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
    /// Held from the start of a read until its rows have been applied.
    updating: Arc<tokio::sync::Mutex<()>>,
    /// Held while the records and their followers change. During a read, it collects the rows that
    /// arrive, which the read may be too old to have.
    applying: tokio::sync::Mutex<Option<Vec<CommittedRows>>>,
    repair: OnceLock<Box<dyn Follower>>,
    records: RwLock<Records>,
    followers: Mutex<Vec<Arc<dyn Follower>>>,
    /// `None` while the view is empty.
    read_time: Mutex<Option<ReadTime>>,
    /// For how long a stale view of a shared store is used. Unset means not at all.
    max_age: OnceLock<Duration>,
    unsaved: Mutex<Unsaved>,
    /// A connection has waited in vain since the last update, so later ones do not wait.
    is_stuck: AtomicBool,
    flood: Mutex<MissFlood>,
    timeouts: ViewTimeouts,
}

/// Detects a flood of failed lookups. See [`MISSES_PER_SECOND`].
#[derive(Debug)]
struct MissFlood {
    misses: RateLimit<()>,
    /// Until when lookups that miss wait before they read the store.
    ends_at: Instant,
}

/// A time before which all committed changes are in the view.
#[derive(Debug, Clone, Copy)]
struct ReadTime {
    /// By the host's clock, which is all that a process has that starts during an outage.
    unix_s: u64,
    /// `None` if the view is from the outage file, and the host's clock has been set back since.
    instant: Option<Instant>,
}

impl ReadTime {
    fn of(instant: Instant) -> Self {
        Self {
            unix_s: host_time().saturating_sub(instant.elapsed()).as_secs(),
            instant: Some(instant),
        }
    }
}

impl ViewState {
    pub(crate) fn new(feed: &ChangeFeed, journal: RevocationJournal) -> Self {
        Self {
            changes: feed.subscribe(<Table as strum::VariantArray>::VARIANTS),
            updating: Arc::default(),
            applying: tokio::sync::Mutex::default(),
            repair: OnceLock::new(),
            records: RwLock::new(Records::new(journal)),
            followers: Mutex::default(),
            read_time: Mutex::default(),
            max_age: OnceLock::new(),
            unsaved: Mutex::default(),
            is_stuck: AtomicBool::new(false),
            flood: Mutex::new(MissFlood {
                misses: RateLimit::per_second(MISSES_PER_SECOND),
                ends_at: Instant::now(),
            }),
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

    /// Sets for how long the view is used after the database was last read.
    pub(crate) fn set_max_age(self, max_age: Duration) {
        self.state.max_age.get_or_init(|| max_age);
    }

    /// Fills the view from the database, unless an outage has made [`Store::open_with_cache`] fill
    /// it, and gives the followers everything.
    ///
    /// # Errors
    ///
    /// Fails if the view is empty and the database cannot be read.
    pub async fn load(self) -> Result<()> {
        let _updating = self.state.updating.lock().await;
        self.apply_changes().await
    }

    /// Reads the records as they are.
    pub fn read<T>(self, read: impl FnOnce(&Records) -> T) -> T {
        read(&self.state.records.read())
    }

    /// Replaces the error of a read that has found the database unavailable with what `find`
    /// returns. The error stays if that is `None`, because the view may only be too old to have it.
    ///
    /// Use this to admit agents and to show state. It does nothing on a handle that makes a change.
    pub fn or_cached<T>(
        self,
        read: Result<T>,
        find: impl FnOnce(&Records) -> Option<T>,
    ) -> Result<T> {
        let may_use_view = self.store.database.context.audit.is_none() && self.is_usable();
        match read {
            Err(error @ StoreError::Unavailable { .. }) if may_use_view => {
                self.read(find).ok_or(error)
            }
            read => read,
        }
    }

    /// Returns whether the view may still answer although the store does not.
    fn is_usable(self) -> bool {
        let Some(read_time) = *self.state.read_time.lock() else {
            return false;
        };
        if !self.is_stale() {
            return true;
        }

        let max_age_s = self.state.max_age.get().map_or(0, Duration::as_secs);
        let age_s = host_time().as_secs().saturating_sub(read_time.unix_s);
        age_s < max_age_s && !self.store.state.borrow().has_missed_changes()
    }

    /// Finds a record. Returns `None` only if the store lacked it at some time during this call.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable, and the view lacks the record or can no longer be trusted.
    pub async fn find<T>(self, find: impl Fn(&Records) -> Option<T>) -> Result<Option<T>> {
        let called = Instant::now();
        self.wait_if_stale().await;
        if self.is_usable()
            && let Some(found) = self.read(&find)
        {
            return Ok(Some(found));
        }

        let flood_ends_at = self.state.flood.lock().ends_at;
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

        let record = self.read(&find);
        if record.is_some() {
            // Dropping the guard would count the lookup as a miss.
            std::mem::forget(miss);
        }
        Ok(record)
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

    /// After a hot restart, waits until the successor would not serve a caller without the changes
    /// so far. This process cannot notify it, but by then its view either has them or is stale.
    pub async fn wait_for_successor(self) {
        if self.store.has_successor.load(Relaxed) {
            tokio::time::sleep(self.state.timeouts.max_age).await;
        }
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
        self.state.read_time.lock().and_then(|time| time.instant)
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
        Box::pin(async move {
            let changes = self.state.changes.take();
            let is_from_file = changes.read_at().is_none() && self.state.read_time.lock().is_some();
            let update = if is_from_file {
                Ok(Update::default())
            } else {
                Box::pin(self.begin_update(&changes)).await
            };
            self.finish_update(changes, update).await
        })
    }

    async fn begin_update(self, changes: &Changes) -> Result<Update> {
        *self.state.applying.lock().await = Some(Vec::new());
        self.read_update(changes).await
    }

    async fn finish_update(self, changes: Changes, update: Result<Update>) -> Result<()> {
        let state = self.state;
        let mut applying = state.applying.lock().await;
        let overtaking = applying.take().unwrap_or_default();
        let update = update?;

        if !changes.is_empty() {
            // No lookup may see the older rows in between.
            let mut records = state.records.write();
            records.apply(&update);
            state.unsaved.lock().add(update, changes.is_reset());
            for rows in &overtaking {
                rows.apply_to(&mut records, &mut state.unsaved.lock());
            }
        }
        self.notify_followers(&changes).await?;

        if let Some(read_at) = changes.read_at() {
            *state.read_time.lock() = Some(ReadTime::of(read_at));
        }
        state.is_stuck.store(false, Relaxed);
        changes.finish();
        Ok(())
    }

    /// The caller holds `applying`.
    async fn notify_followers(self, changes: &Changes) -> Result<()> {
        let followers = self.state.followers.lock().clone();
        for follower in followers {
            follower.apply(self.store, changes).await?;
        }
        Ok(())
    }

    /// Reads the new revocations into the journal, and returns the other rows that have changed.
    async fn read_update(self, changes: &Changes) -> Result<Update> {
        let Self { store, state } = self;
        let revocations = store.revocations().read_changes(changes);

        // Each change waits for the view, so both reads usually share a round trip.
        let mut early = None;
        if changes.is_reset() {
            revocations.await?;
        } else {
            let (read, update) =
                tokio::join!(revocations, Update::read(store, changes, &state.records));
            read?;
            early = Some(update?);
        }

        // If the store has lost a revocation, its rows must be read after the repair.
        let journal = store.revocations().journal();
        if !journal
            .list_missing(changes.read_at(), now_s(), 1)
            .is_empty()
        {
            early = None;
            if let Some(repair) = state.repair.get() {
                repair.apply(store, changes).await?;
            }
        }

        match early {
            Some(update) => Ok(update),
            None => Box::pin(Update::read(store, changes, &state.records)).await,
        }
    }
}

/// Counts a failed lookup when it is dropped.
struct Miss<'a>(&'a ViewState);

impl Drop for Miss<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut flood = self.0.flood.lock();
        if !flood.misses.admit((), now.into_std()) && flood.ends_at <= now {
            flood.ends_at = now + self.0.timeouts.flood_pause;
        }
    }
}

fn unavailable(source: impl std::error::Error + Send + Sync + 'static) -> StoreError {
    StoreError::Unavailable {
        operation: "read the store's changes",
        source: source.into(),
    }
}
