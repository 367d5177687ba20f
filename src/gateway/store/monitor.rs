//! Keeps a gateway working while its database is read-only or unreachable.
//!
//! ```text
//! database     plain reads   reads in `with_cached_reads`   writes
//! available    database      database                       database
//! read-only    database      database                       fail
//! unreachable  fail at once  replica, until it expires      fail at once
//! ```
//! The replica of a PostgreSQL store follows the database, and is saved in a
//! [file](crate::cache_file) for the next start. SQLite needs no such file: if it cannot open its
//! database because the disk is full or read-only, the replica is read from the database file
//! itself.

use std::{error::Error, fs, time::Duration};

use futures_util::future::BoxFuture;
use thiserror::Error;
use tokio::{
    sync::watch,
    task::{JoinError, spawn_blocking},
    time::{Instant, error::Elapsed, sleep, timeout},
};
use tracing::{debug, warn};

use crate::{
    Result, Store, StoreError, StoreLocation,
    cache_file::{CacheFileError, SavedCopy, StoreCacheConfig},
    clock::now_s,
    db::{Database, Replica, sql, with_cached_reads},
};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between test writes while the database accepts them.
const WRITE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between refreshes of the replica without a change notification, which can be lost.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a refresh is this many times as long as the refresh took, within the bounds
/// below.
const REFRESH_PAUSE_FACTOR: u32 = 10;
const MIN_REFRESH_PAUSE: Duration = Duration::from_millis(100);
const MAX_REFRESH_PAUSE: Duration = Duration::from_secs(10);

/// What the database can do, according to the last probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StoreHealth {
    #[default]
    Available,
    /// It is read-only or its disk is full.
    ReadOnly {
        error: String,
    },
    Unreachable {
        error: String,
    },
}

#[derive(Debug, Error)]
enum CopyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    File(#[from] CacheFileError),
    #[error("timed out reading the store")]
    Timeout(#[from] Elapsed),
    #[error("failed to save the copy of the store")]
    Task(#[from] JoinError),
}

/// Probes the database and keeps the replica current. Without it, a store never changes its health.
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
}

#[derive(Debug)]
struct ReplicaRefresher {
    store: Store,
    cache: StoreCacheConfig,
    changes: watch::Receiver<u64>,
    saved: SavedCopy,
    /// The last refresh failed. Used to log that only once.
    failed: bool,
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
                let (export, expires_s) = cache.load(now_s())?;
                self.database
                    .set_replica(Some(Replica::new(export.to_inserts(), expires_s)));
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
        let export = match file.database.is_migrated().await {
            Ok(true) => file.export_for_cache().await,
            Ok(false) => Err(StoreError::SchemaMismatch {
                path: location.to_string(),
            }),
            Err(error) => Err(error),
        };
        file.close().await;
        self.database
            .set_replica(Some(Replica::new(export?.to_inserts(), u64::MAX)));
        Ok(())
    }

    fn set_down(&self, error: &StoreError) {
        self.database.set_down(true);
        let error = root_cause(error);
        self.set_health(match self.is_shared() {
            true => StoreHealth::Unreachable { error },
            false => StoreHealth::ReadOnly { error },
        });
    }

    fn set_health(&self, health: StoreHealth) {
        self.health
            .send_if_modified(|current| std::mem::replace(current, health.clone()) != health);
    }
}

impl StoreMonitor {
    /// Probes the database and saves a first copy, so that both are done before the gateway is
    /// ready.
    pub fn start(
        store: Store,
        location: StoreLocation,
        cache: StoreCacheConfig,
    ) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            if cache.max_age.is_zero() {
                // There is usually no such file.
                drop(fs::remove_file(&cache.path));
            }
            let is_down = store.database.is_down();
            let changes = store.changes().subscribe();
            let mut prober = StoreProber {
                store: store.clone(),
                location,
                needs_migration: is_down,
                next_write_probe: Instant::now(),
            };
            let mut refresher = ReplicaRefresher {
                store,
                cache,
                changes,
                saved: SavedCopy::default(),
                failed: false,
            };
            if !is_down {
                prober.probe().await;
                refresher.refresh().await;
            }
            Self { prober, refresher }
        })
    }

    /// Runs until it is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.prober.run(), self.refresher.run());
        })
    }
}

impl StoreProber {
    async fn run(mut self) {
        loop {
            sleep(PROBE_INTERVAL).await;
            self.probe().await;
        }
    }

    async fn probe(&mut self) {
        let database = self.store.database.without_fallback();
        if let Err(error) = self.probe_read(&database).await {
            self.store.set_down(&error);
            return self.prepare_replica().await;
        }
        self.store.database.set_down(false);
        if !self.store.is_shared() {
            self.store.database.set_replica(None);
        }
        if self.store.health() == StoreHealth::Available && Instant::now() < self.next_write_probe {
            return;
        }
        self.next_write_probe = Instant::now() + WRITE_PROBE_INTERVAL;
        match database.probe_write().await {
            Err(error) if error.is_read_only() => {
                self.store.set_health(StoreHealth::ReadOnly {
                    error: root_cause(&error),
                });
                // A connection stays read-only after the database or the file system has become
                // writable.
                database.close_idle_connections().await;
            }
            // Other errors, such as a lock timeout, say nothing about the database as a whole.
            Ok(()) | Err(_) => self.store.set_health(StoreHealth::Available),
        }
    }

    async fn probe_read(&mut self, database: &Database) -> Result<()> {
        if self.needs_migration {
            database.connect_and_migrate(&self.location).await?;
            self.needs_migration = false;
        }
        sql("probe the store", "SELECT number FROM change_counter")
            .fetch_rows(database)
            .await
            .map(drop)
    }

    /// Loads the replica, so that the first caller does not have to wait for that.
    async fn prepare_replica(&self) {
        if !self.store.database.has_replica()
            && let Err(error) = self.store.load_replica_from_sqlite(&self.location).await
        {
            debug!(error = &error as &dyn Error, "failed to copy the store");
        }
        drop(with_cached_reads(self.store.changes().counter()).await);
    }
}

impl ReplicaRefresher {
    async fn run(mut self) {
        while self.is_enabled() {
            drop(timeout(REFRESH_INTERVAL, self.changes.changed()).await);
            // A notification can arrive before the next probe ends the outage.
            while self.store.database.is_down() {
                sleep(PROBE_INTERVAL).await;
            }
            let started = Instant::now();
            self.refresh().await;
            sleep(
                (started.elapsed() * REFRESH_PAUSE_FACTOR)
                    .clamp(MIN_REFRESH_PAUSE, MAX_REFRESH_PAUSE),
            )
            .await;
            if self.failed {
                sleep(PROBE_INTERVAL).await;
                self.changes.mark_changed();
            }
        }
    }

    fn is_enabled(&self) -> bool {
        self.store.is_shared() && !self.cache.max_age.is_zero()
    }

    async fn refresh(&mut self) {
        if !self.is_enabled() {
            return;
        }
        let result = self.copy_store().await;
        if let Some(error) = result.as_ref().err().filter(|_| !self.failed) {
            warn!(
                error = error as &dyn Error,
                "failed to update the local copy of the store, retrying"
            );
        }
        self.failed = result.is_err();
    }

    async fn copy_store(&mut self) -> Result<(), CopyError> {
        self.changes.mark_unchanged();
        let created_s = now_s();
        let export = timeout(REFRESH_TIMEOUT, self.store.export_for_cache()).await??;
        let cache = self.cache.clone();
        let saved = self.saved;
        let database = self.store.database.clone();
        let saving = spawn_blocking(move || {
            let expires_s = created_s + cache.max_age.as_secs();
            database.set_replica(Some(Replica::new(export.to_inserts(), expires_s)));
            cache.save(&export, saved, created_s)
        });
        self.saved = saving.await??;
        Ok(())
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
