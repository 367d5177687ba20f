//! The gateway's persistent store, on SQLite or PostgreSQL.
//!
//! It holds customers, groups, enrolled agents, registration tokens, users, callers, the audit log
//! and each group's signed config. Health is not stored: it lives in each group's Raft log.
//!
//! Several gateways may share one PostgreSQL store. Everything that may happen only once, such as
//! using a token or bootstrapping a group, is therefore decided by a single statement, or under
//! the lock of its tenant.
//!
//! The cost of a request, or of following a change, must not depend on the number of customers.
//! Requests therefore read through a `Selection`, gateways follow the `change_feed`, and the data
//! path reads only the `view`.
//!
//! Every purge uses `read_retention_time`, so nothing is deleted by a clock that has just
//! jumped. That time is saved for the next start, and follows the database's clock forward only as
//! far as the median of the agents' clocks. Access is still decided by the wall clock.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

pub mod audit_writer;
#[cfg(test)]
mod captured_log;
mod change_feed;
pub mod clock;
mod db;
mod error;
pub mod import_export;
mod location;
mod model;
mod monitor;
pub mod relocate;
pub mod repository;
mod request;
mod restore;
pub mod retention;
mod revocation_journal;
mod state;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timeouts;
mod view;

pub use change_feed::{ChangeFeed, Changes, Subscription};
pub use db::idempotency::IdempotencyClaim;
pub use db::work_counter::{
    STORE_CONNECT_FAILURES_TOTAL, STORE_ERRORS_TOTAL, STORE_ROWS_TOTAL, STORE_STATEMENTS_TOTAL,
    StoreWork,
};
use db::{ChangeListener, Database, ListenerTimeouts};
pub use error::{Result, StoreError};
pub use import_export::{ExportFormatError, RowCounts, StoreExport};
pub use location::{PostgresUrl, StoreLocation, StoreUrlError};
pub use model::table::{Keys, Table};
pub use model::*;
pub use monitor::{StoreHealth, StoreMonitor};
pub use repository::listeners::{PortOwner, QUARANTINE_S, RetiredPort};
pub use repository::selection::{Page, Selection};
pub use restore::{RestoreDoubt, RestoreSign};
use retention::clock::RetentionClock;
pub use retention::log_purge;
pub use revocation_journal::RevocationJournal;
pub use state::{Isolation, IsolationCause, StoreEvidence, StoreState};
use view::ViewState;
pub use view::{
    CallerChange, CommittedRows, Follower, Records, StoreCacheConfig, TokenOwner, View,
};

/// A handle to the store. Clones share one connection pool. A request works with a handle of its
/// own, such as [`Self::audited`] returns.
#[derive(Debug, Clone)]
pub struct Store {
    database: Database,
    change_feed: ChangeFeed,
    view: Arc<ViewState>,
    change_listener: ChangeListener,
    state: watch::Sender<StoreState>,
    has_successor: Arc<AtomicBool>,
    retention_clock: Arc<Mutex<RetentionClock>>,
}

impl Store {
    /// Opens or creates the store and migrates its schema. If several gateways start at once, one
    /// migrates and the others wait. A store whose schema is current may be read-only.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::OpenUnavailable`] if the database is unavailable, and
    /// [`StoreError::Open`] if the connection is rejected or a migration fails.
    pub fn open(location: &StoreLocation) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let store = Self::new(Database::new(location)?);
            store.database.connect_and_migrate(location).await?;
            store.listen_for_changes(location);
            Ok(store)
        })
    }

    /// Opens an existing store without creating or migrating it.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], and also if the store is not initialized or has another schema
    /// version.
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    pub async fn open_existing(location: &StoreLocation) -> Result<Self> {
        let path = location.to_string();
        if let StoreLocation::Sqlite(file) = location
            && !file.exists()
        {
            return Err(StoreError::NotInitialized { path });
        }
        let store = Self::new(Database::new(location)?);
        store.database.connect(location).await?;
        match store.database.has_current_schema().await {
            Ok(true) => Ok(store),
            Ok(false) => Err(StoreError::SchemaMismatch { path }),
            Err(StoreError::Database { .. }) => Err(StoreError::NotInitialized { path }),
            Err(error) => Err(error),
        }
    }

    fn new(database: Database) -> Self {
        let change_feed = ChangeFeed::new(database.clone());
        Self {
            view: Arc::new(ViewState::new(&change_feed, database.journal().clone())),
            change_feed,
            database,
            change_listener: ChangeListener::default(),
            state: watch::Sender::default(),
            has_successor: Arc::default(),
            retention_clock: Arc::default(),
        }
    }

    fn listen_for_changes(&self, location: &StoreLocation) {
        if let StoreLocation::Postgres(url) = location {
            self.change_listener
                .start(url.clone(), ListenerTimeouts::default());
        }
    }

    /// Returns the feed of the rows that this or any other process changes.
    pub const fn changes(&self) -> &ChangeFeed {
        &self.change_feed
    }

    /// Returns the gateway's store state. The peering code keeps it up to date.
    pub const fn state(&self) -> &watch::Sender<StoreState> {
        &self.state
    }

    /// Returns what this process knows of the store without reading it.
    pub fn view(&self) -> View<'_> {
        View {
            store: self,
            state: &self.view,
        }
    }

    /// Records that a successor now serves this gateway's callers and keeps its outage file.
    pub fn hand_over(&self) {
        self.has_successor.store(true, Relaxed);
    }

    /// Leaves the revocation journal's file to this process's successor.
    pub async fn close_journal_file(&self) {
        self.database.journal().close_file().await;
    }

    /// Waits for running statements and closes the store, for all clones.
    pub async fn close(&self) {
        self.change_listener.stop();
        self.database.close().await;
        self.view.close();
    }

    /// Returns how many statements and rows this store and its clones have processed.
    pub fn work(&self) -> StoreWork {
        self.database.work.total()
    }

    /// Whether other gateways can use this store too, which is the case for PostgreSQL.
    pub const fn is_shared(&self) -> bool {
        !self.database.is_sqlite()
    }

    /// Returns the Unix time in seconds by the database's clock, on which all gateways agree.
    pub async fn now_s(&self) -> Result<u64> {
        let query = format!("SELECT {} AS now_s", self.database.unix_time_sql());
        let now_s = db::sql("read the time", query)
            .fetch_optional(&self.database, |row| row.number("now_s"))
            .await?;
        Ok(now_s.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests;
