//! Keeps a gateway working while its database is read-only, stalled or unreachable.
//!
//! ```text
//! database     plain reads   reads in `with_cached_reads`   writes
//! available    database      database                       database
//! read-only    database      database                       fail
//! stalled      database      database                       fail at once
//! unreachable  fail at once  replica, until it expires      fail at once
//! ```
//! The replica of a PostgreSQL store follows the database, and is saved in a
//! [file](crate::cache_file) for the next start. SQLite needs no such file: if it cannot open its
//! database because the disk is full or read-only, the replica is read from the database file
//! itself.

use std::{
    error::Error,
    fs, io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    sync::watch,
    task::{JoinError, spawn_blocking},
    time::{Instant, error::Elapsed, sleep, timeout},
};
use tracing::{debug, warn};

use crate::{
    Changes, Follower, Result, Store, StoreError, StoreLocation,
    cache_file::copy_rows,
    clock::{host_time, now_s},
    db::{
        Database, Replica, WriteProbe,
        copy_log::{CopyLog, StoreCacheConfig},
        deployment::check_deployment,
        position_file::PositionFile,
        with_cached_reads,
    },
    relocate::has_moved,
    retention::enforce_traffic_retention,
    timeouts::MonitorTimeouts,
};

/// More changes than this, as on a stalled disk, are replaced by a new copy.
const MAX_UNLOGGED_BYTES: usize = 8 << 20;

/// What the database can do, according to the last probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StoreHealth {
    #[default]
    Available,
    /// It is read-only or its disk is full.
    ReadOnly {
        error: String,
    },
    /// It answers reads, but commits wait, as they do for a lost synchronous standby.
    Stalled,
    Unreachable {
        error: String,
    },
}

#[derive(Debug, Error)]
enum CopyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Write(Box<dyn Error + Send + Sync>),
    #[error("the copy of the store is older than store_cache_max_age")]
    Expired,
    #[error("timed out reading the store")]
    Timeout(#[from] Elapsed),
    #[error("failed to save the copy of the store")]
    Task(#[from] JoinError),
}

/// Probes the database, reads the change feed, keeps the replica current and deletes expired
/// records. Without it, a store never changes its health.
#[derive(Debug)]
pub struct StoreMonitor {
    prober: StoreProber,
    refresher: ReplicaRefresher,
}

#[derive(Debug)]
struct StoreProber {
    store: Store,
    location: StoreLocation,
    /// The gateway started without its database, and has not checked the schema yet.
    needs_migration: bool,
    next_write_probe: Instant,
    timeouts: MonitorTimeouts,
}

#[derive(Debug)]
struct ReplicaRefresher {
    store: Store,
    cache: StoreCacheConfig,
    unlogged: Arc<Mutex<UnloggedRows>>,
    position: PositionFile,
    log: Option<Arc<CopyLog>>,
    /// When the file must be written even without changes.
    next_save: Instant,
    /// The file could not be written, and the log is in memory.
    is_unsaved: bool,
    /// The last refresh failed. Used to log that only once.
    failed: bool,
    timeouts: MonitorTimeouts,
}

/// What the view has read, and the log lacks. The view never waits for the disk.
#[derive(Debug, Default)]
struct UnloggedRows {
    /// Lines of the log, or `None` if all rows must be read again.
    rows: Option<String>,
    read_at: Option<Instant>,
}

impl Follower for Arc<Mutex<UnloggedRows>> {
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let added = match &changes.prefetched {
                Some(rows) => rows.copy.clone(),
                None => copy_rows(store, Some(changes)).await?,
            };
            let mut unlogged = self.lock();
            match &mut unlogged.rows {
                Some(rows) if !changes.is_reset() && rows.len() < MAX_UNLOGGED_BYTES => {
                    *rows += &added
                }
                rows => *rows = None,
            }
            unlogged.read_at = changes.read_at();
            Ok(())
        })
    }
}

impl Store {
    /// Like [`Self::open`], but if the database is unavailable, starts from a local copy. The store
    /// then answers only [cached reads](with_cached_reads) until a [`StoreMonitor`] finds the
    /// database again.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], unless the database is merely unavailable and a usable copy
    /// exists.
    pub fn open_with_cache<'a>(
        location: &'a StoreLocation,
        cache: &'a StoreCacheConfig,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let store = Self::new(Database::new(location)?);
            match store.database.connect_and_migrate(location).await {
                Ok(()) => {}
                Err(
                    error @ (StoreError::Unavailable { .. } | StoreError::OpenUnavailable { .. }),
                ) => {
                    if let Err(cause) = store.load_replica(location, cache).await {
                        warn!(
                            error = &cause as &dyn Error,
                            "cannot start from a local copy of the store"
                        );
                        return Err(error);
                    }
                    warn!(
                        error = &error as &dyn Error,
                        "starting from a local copy of the store"
                    );
                    store.set_down(&error);
                }
                Err(error) => return Err(error),
            }
            store.listen_for_changes(location);
            Ok(store)
        })
    }

    /// Returns the result of the [`StoreMonitor`]'s last probe.
    pub fn health(&self) -> StoreHealth {
        self.health.borrow().clone()
    }

    pub(crate) fn has_usable_replica(&self) -> bool {
        !self.state.borrow().has_missed_changes()
            && self.database.fallback.usable_replica().is_some()
    }

    pub fn watch_health(&self) -> watch::Receiver<StoreHealth> {
        self.health.subscribe()
    }

    async fn load_replica(
        &self,
        location: &StoreLocation,
        cache: &StoreCacheConfig,
    ) -> Result<(), CopyError> {
        match location {
            StoreLocation::Sqlite(_) => Ok(self.load_replica_from_sqlite(location).await?),
            StoreLocation::Postgres(_) => {
                let (log, read_s) = CopyLog::open(cache).map_err(|source| CopyError::Read {
                    path: cache.path.clone(),
                    source,
                })?;
                let expires_s = read_s.saturating_add(cache.max_age.as_secs());
                if cache.max_age.is_zero() || expires_s <= now_s() {
                    return Err(CopyError::Expired);
                }
                let age = host_time().checked_sub(Duration::from_secs(read_s));
                if let Some(read_at) = age.and_then(|age| Instant::now().checked_sub(age)) {
                    self.copy_read_at.get_or_init(|| read_at);
                }
                self.database
                    .fallback
                    .set_replica(Some(Replica::new(Arc::new(log), expires_s)));
                Ok(())
            }
        }
    }

    /// Copies a SQLite database that cannot be opened for writing. Nothing can change it in that
    /// state, so the replica does not expire.
    async fn load_replica_from_sqlite(&self, location: &StoreLocation) -> Result<()> {
        let StoreLocation::Sqlite(path) = location else {
            return Ok(());
        };
        // Closing a file releases all of this process's locks on it, so no other connection may be
        // open.
        if self.database.close_idle_connections().await > 0 {
            return Ok(());
        }
        let file = Self::new(Database::for_unwritable_sqlite(path));
        let rows = match file.database.is_migrated().await {
            Ok(true) => copy_rows(&file, None).await,
            Ok(false) => Err(StoreError::SchemaMismatch {
                path: location.to_string(),
            }),
            Err(error) => Err(error),
        };
        file.close().await;
        let log = Arc::new(CopyLog::new(rows?, now_s()));
        self.database
            .fallback
            .set_replica(Some(Replica::new(log, u64::MAX)));
        Ok(())
    }

    fn set_down(&self, error: &StoreError) {
        self.database.fallback.set_down(true);
        let error = root_cause(error);
        self.set_health(match self.is_shared() {
            true => StoreHealth::Unreachable { error },
            false => StoreHealth::ReadOnly { error },
        });
    }

    fn set_health(&self, health: StoreHealth) {
        self.database
            .fallback
            .set_stalled(health == StoreHealth::Stalled);
        self.health
            .send_if_modified(|current| std::mem::replace(current, health.clone()) != health);
    }
}

impl StoreMonitor {
    /// Probes the database, loads the view and saves a first copy, so that all are done before the
    /// gateway is ready.
    ///
    /// # Errors
    ///
    /// Fails like [`View::load`](crate::View::load).
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub fn start(
        store: Store,
        location: StoreLocation,
        cache: StoreCacheConfig,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            if cache.max_age.is_zero() {
                // There is usually no such file.
                drop(fs::remove_file(&cache.path));
            }
            // Prometheus cannot compute a rate from a counter's first sample.
            for reason in ["unavailable", "rejected"] {
                metrics::counter!(crate::STORE_ERRORS_TOTAL, "reason" => reason).increment(0);
            }
            let is_down = store.database.fallback.is_down();

            let mut prober = StoreProber {
                store: store.clone(),
                location,
                needs_migration: is_down,
                next_write_probe: Instant::now(),
                timeouts: MonitorTimeouts::DEFAULT,
            };
            let mut refresher = ReplicaRefresher {
                position: PositionFile::new(&store, &cache.path),
                store,
                cache,
                unlogged: Arc::default(),
                log: None,
                next_save: Instant::now(),
                is_unsaved: false,
                failed: false,
                timeouts: MonitorTimeouts::DEFAULT,
            };
            if !is_down {
                if let Err(error) = refresher.position.detect_restore(&prober.store).await {
                    warn!(%error, "failed to check for a restore");
                }
                prober.probe().await;
                // If this fails, subscribers get another reset with the first successful read.
                drop(prober.store.changes().poll().await);
            }
            if refresher.is_enabled() {
                prober.store.view().add_follower(refresher.unlogged.clone());
            }
            prober.store.view().load().await?;
            refresher.refresh().await;
            Ok(Self { prober, refresher })
        })
    }

    /// Runs until it is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let store = self.prober.store.clone();
            let feed = store.changes();
            tokio::join!(
                self.prober.run(),
                self.refresher.run(),
                feed.follow(&store.change_listener),
                feed.prune(),
                store.view().follow_feed(),
                enforce_traffic_retention(&store)
            );
        })
    }
}

impl StoreProber {
    async fn run(mut self) {
        loop {
            sleep(self.timeouts.probe_interval).await;
            self.probe().await;
        }
    }

    async fn probe(&mut self) {
        let database = self.store.database.without_fallback();
        if let Err(error) = self.probe_read_and_write(&database).await {
            self.store.set_down(&error);
            if self.store.is_shared() {
                // After a failover, each would cost a timeout.
                database.close_idle_connections().await;
            }
            self.prepare_replica().await;
        }
    }

    /// Updates the health of a database that can be read, and fails otherwise.
    async fn probe_read_and_write(&mut self, database: &Database) -> Result<()> {
        self.probe_read(database).await?;
        self.store.database.fallback.set_down(false);
        if !self.store.is_shared() {
            self.store.database.fallback.set_replica(None);
        }
        if self.store.health() == StoreHealth::Available && Instant::now() < self.next_write_probe {
            return Ok(());
        }
        self.next_write_probe = Instant::now() + self.timeouts.write_probe_interval;
        if has_moved(&self.store).await? {
            let error = "it has moved to another database; restart the gateway".to_owned();
            self.store.set_health(StoreHealth::ReadOnly { error });
            return Ok(());
        }
        match database.probe_write().await {
            Err(error) if error.is_read_only() => {
                self.store.set_health(StoreHealth::ReadOnly {
                    error: root_cause(&error),
                });
                // A connection stays read-only after the database or the file system has become
                // writable.
                database.close_idle_connections().await;
            }
            Ok(WriteProbe::Stalled) if self.store.is_shared() => {
                // An unreachable database does not respond either.
                self.probe_read(database).await?;
                self.store.set_health(StoreHealth::Stalled);
            }
            // Other errors, such as a lock timeout, say nothing about the database as a whole.
            // Only a write that succeeds shows that it accepts writes again.
            Ok(WriteProbe::Stalled) | Err(_)
                if matches!(
                    self.store.health(),
                    StoreHealth::Stalled | StoreHealth::ReadOnly { .. }
                ) => {}
            Ok(_) | Err(_) => self.store.set_health(StoreHealth::Available),
        }
        Ok(())
    }

    async fn probe_read(&mut self, database: &Database) -> Result<()> {
        if self.needs_migration {
            database.connect_and_migrate(&self.location).await?;
            self.needs_migration = false;
        }
        let read_at = self.store.changes().read_at();
        if read_at.is_some_and(|at| at.elapsed() < self.timeouts.probe_interval / 2) {
            return Ok(());
        }
        check_deployment(database).await
    }

    /// Loads the replica, so that the first caller does not have to wait for that.
    async fn prepare_replica(&self) {
        if !self.store.database.fallback.has_replica()
            && let Err(error) = self.store.load_replica_from_sqlite(&self.location).await
        {
            debug!(error = &error as &dyn Error, "failed to copy the store");
        }
        drop(with_cached_reads(self.store.settings().get("")).await);
    }
}

impl ReplicaRefresher {
    /// Saves what the view has read, in the revocation journal and the copy.
    async fn run(mut self) {
        loop {
            self.store.database.journal().save().await;
            self.position.save(&self.store).await;
            let is_outdated = self.store.state.borrow().has_missed_changes();
            self.store
                .database
                .fallback
                .set_replica_outdated(is_outdated);
            if is_outdated && !self.store.has_successor.load(Relaxed) {
                self.remove_file().await;
            } else {
                self.refresh().await;
            }

            sleep(if self.failed {
                self.timeouts.probe_interval
            } else {
                self.timeouts.refresh_pause
            })
            .await;
        }
    }

    fn is_enabled(&self) -> bool {
        self.store.is_shared() && !self.cache.max_age.is_zero()
    }

    async fn refresh(&mut self) {
        let Some(read_at) = self.unlogged.lock().read_at.take() else {
            return;
        };
        let result = self.copy_store(read_at.elapsed()).await;
        if let Some(error) = result.as_ref().err().filter(|_| !self.failed) {
            warn!(
                error = error as &dyn Error,
                "failed to update the local copy of the store, retrying"
            );
        }
        // Without a log, the full copy has failed, and the file lacks what the view has read since.
        if self.log.is_none() && !self.store.has_successor.load(Relaxed) {
            self.remove_file().await;
        }
        self.failed = result.is_err() || self.is_unsaved;
    }

    /// Keeps a restart from serving access that has been removed. The file may already be gone.
    async fn remove_file(&self) {
        let path = self.cache.path.clone();
        drop(warren_net::offload!(fs::remove_file(path)).await);
    }

    async fn copy_store(&mut self, age: Duration) -> Result<(), CopyError> {
        // A process that starts during an outage has only the host's clock.
        let read_s = host_time().saturating_sub(age).as_secs();
        let rows = self.unlogged.lock().rows.replace(String::new());
        // If the read below fails, the next round has no log and starts over.
        self.log.take_if(|log| rows.is_none() || log.is_overgrown());
        let current = self.log.clone();
        let rows = match rows.filter(|_| current.is_some()) {
            Some(rows) => rows,
            None => timeout(self.timeouts.refresh, copy_rows(&self.store, None)).await??,
        };
        let has_rows = current.is_none() || !rows.is_empty();
        let is_due = Instant::now() >= self.next_save;
        let log = match current {
            Some(log) if has_rows || is_due => {
                log.add_batch(&rows, read_s);
                log
            }
            Some(log) => log,
            None => self
                .log
                .insert(Arc::new(CopyLog::new(rows, read_s)))
                .clone(),
        };
        let expires_s = now_s().saturating_sub(age.as_secs()) + self.cache.max_age.as_secs();
        self.store
            .database
            .fallback
            .set_replica(Some(Replica::new(log.clone(), expires_s)));
        if is_due || has_rows && !self.is_unsaved {
            self.save(log).await?;
        }
        Ok(())
    }

    async fn save(&mut self, log: Arc<CopyLog>) -> Result<(), CopyError> {
        if self.store.has_successor.load(Relaxed) {
            return Ok(());
        }
        let cache = self.cache.clone();
        let saved = spawn_blocking(move || log.save(&cache)).await?;
        self.is_unsaved = saved.is_err();
        self.next_save = Instant::now()
            + match saved {
                Ok(()) => self.timeouts.renewal_interval,
                Err(_) => self.timeouts.save_retry_interval,
            };
        saved.map_err(CopyError::Write)
    }
}

/// Returns the message of the database or the operating system, without the layers around it.
fn root_cause(error: &StoreError) -> String {
    let mut cause: &dyn Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
