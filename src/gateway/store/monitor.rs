//! Keeps a gateway working while its database is read-only, stalled or unreachable.
//!
//! ```text
//! database     reads          writes         the view
//! available    work           work           current
//! read-only    work           fail           current
//! stalled      work           fail at once   current
//! unreachable  fail at once   fail at once   answers until it expires
//! ```
//! The view of a PostgreSQL store is saved in the outage file for the next start. SQLite needs no
//! such file: if it cannot open its database because the disk is full or read-only, the view is
//! read from the database file itself.

use std::{error::Error, fs};

use futures_util::future::BoxFuture;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::warn;

use crate::{
    Result, Store, StoreCacheConfig, StoreError, StoreLocation,
    db::{Database, WriteProbe, deployment::check_deployment},
    relocate::is_moved,
    restore::{position_file::PositionFile, watch_for_copies},
    retention::enforce_traffic_retention,
    timeouts::MonitorTimeouts,
    view::ViewSaver,
};

/// What the database can do, according to the last probe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum StoreHealth {
    #[default]
    Available,
    /// It is read-only or its disk is full.
    ReadOnly { error: String },
    /// It answers reads, but commits wait, as they do for a lost synchronous standby.
    Stalled,
    /// It cannot be read. A SQLite file cannot if its disk is full or read-only.
    Unreachable { error: String },
}

/// Probes the database, reads the change feed, saves the view, notices a restore and deletes expired
/// records. Without it, a store never changes its health.
#[derive(Debug)]
pub struct StoreMonitor {
    prober: StoreProber,
    writer: FileWriter,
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

/// Keeps the files current in which the gateway remembers the store.
#[derive(Debug)]
struct FileWriter {
    store: Store,
    position: PositionFile,
    /// `None` if the gateway has no outage file.
    view: Option<ViewSaver>,
    timeouts: MonitorTimeouts,
}

impl Store {
    /// Like [`Self::open`], but if the database is unavailable, starts from a local copy. Only the
    /// [view](Self::view) then answers until a [`StoreMonitor`] finds the database again.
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
            store.view().set_max_age(cache.max_age);

            match store.database.connect_and_migrate(location).await {
                Ok(()) => {}
                Err(
                    error @ (StoreError::Unavailable { .. } | StoreError::OpenUnavailable { .. }),
                ) => {
                    let filled = match location {
                        StoreLocation::Sqlite(path) => {
                            store.view().fill_from_unwritable_sqlite(path).await
                        }
                        StoreLocation::Postgres(_) => store.view().fill_from_outage_file(cache),
                    };
                    if let Err(cause) = filled {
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
        self.database.health.borrow().clone()
    }

    pub fn watch_health(&self) -> watch::Receiver<StoreHealth> {
        self.database.health.subscribe()
    }

    fn set_down(&self, error: &StoreError) {
        let error = root_cause(error);
        self.set_health(StoreHealth::Unreachable { error });
    }

    fn set_health(&self, health: StoreHealth) {
        self.database
            .health
            .send_if_modified(|current| std::mem::replace(current, health.clone()) != health);
    }
}

impl StoreMonitor {
    /// Probes the database, loads the view and saves it, so that all are done before the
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
            metrics::counter!(crate::STORE_CONNECT_FAILURES_TOTAL).increment(0);
            store.view().set_max_age(cache.max_age);
            let is_down = store.database.is_down();

            let mut prober = StoreProber {
                store: store.clone(),
                location,
                needs_migration: is_down,
                next_write_probe: Instant::now(),
                timeouts: MonitorTimeouts::DEFAULT,
            };
            let has_file = store.is_shared() && !cache.max_age.is_zero();
            let mut writer = FileWriter {
                position: PositionFile::new(&store, &cache.path),
                view: has_file.then(|| ViewSaver::new(store.clone(), cache.path)),
                store,
                timeouts: MonitorTimeouts::DEFAULT,
            };

            if !is_down {
                let by_position = writer.position.detect_restore(&prober.store).await;
                let by_mark = prober.store.restores().detect_copy().await;
                if let Err(error) = by_position.and(by_mark) {
                    warn!(%error, "failed to check for a restore");
                }
                prober.probe().await;
                // If this fails, subscribers get another reset with the first successful read.
                drop(prober.store.changes().poll().await);
            }

            prober.store.view().load().await?;
            if let Some(view) = &mut writer.view {
                view.save().await;
            }
            Ok(Self { prober, writer })
        })
    }

    /// Runs until it is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let store = self.prober.store.clone();
            let feed = store.changes();
            tokio::join!(
                self.prober.run(),
                self.writer.run(),
                feed.follow(&store.change_listener),
                feed.prune(),
                watch_for_copies(&store),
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
        let database = self.store.database.ignoring_health();
        if let Err(error) = self.probe_read_and_write(&database).await {
            self.store.set_down(&error);
            if self.store.is_shared() {
                // After a failover, each would cost a timeout.
                database.close_idle_connections().await;
            }
        }
    }

    /// Updates the health of a database that can be read, and fails otherwise.
    async fn probe_read_and_write(&mut self, database: &Database) -> Result<()> {
        self.probe_read(database).await?;
        if self.store.database.is_down() {
            // The outage may have left the database read-only, so the next test write is due at once.
            self.next_write_probe = Instant::now();
            // The feed must not wait for a test write, which may stall.
            if self.store.is_shared() {
                self.store.set_health(StoreHealth::Available);
            }
        }

        if self.store.health() == StoreHealth::Available && Instant::now() < self.next_write_probe {
            return Ok(());
        }
        self.next_write_probe = Instant::now() + self.timeouts.write_probe_interval;

        if is_moved(database).await? {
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
}

impl FileWriter {
    /// Saves what the view has read.
    async fn run(mut self) {
        loop {
            self.store.database.journal().save().await;
            self.position.save(&self.store).await;
            if let Some(view) = &mut self.view {
                view.save().await;
            }
            sleep(self.timeouts.save_pause).await;
        }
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
