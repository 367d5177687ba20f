//! The gateway's persistent store, on SQLite or PostgreSQL.
//!
//! It holds customers, groups, enrolled agents, registration tokens, users, callers, the audit log and the
//! port of each resource. A site's own state (resources, admin states, health) lives in its group's Raft log,
//! of which the store only caches the latest snapshot.
//!
//! Several gateways may share one PostgreSQL store. Everything that may happen only once, such as using a
//! token or bootstrapping a group, is therefore decided by a single statement.

use std::sync::Arc;

use futures_util::future::BoxFuture;

pub mod audit_writer;
pub mod clock;
mod db;
mod error;
mod import_export;
mod location;
mod model;
pub mod repository;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use db::{ChangeListener, Database, ListCaches, ListenerTimeouts};
pub use error::{Result, StoreError};
pub use import_export::{ExportFormatError, RowCounts, StoreExport};
pub use location::{PostgresUrl, StoreLocation, StoreUrlError};
pub use model::*;

/// A handle to the store. Clones share one connection pool.
#[derive(Debug, Clone)]
pub struct Store {
    database: Database,
    change_listener: ChangeListener,
    list_caches: Arc<ListCaches>,
}

impl Store {
    /// Opens or creates the store and migrates its schema. If several gateways start at once, one migrates
    /// and the others wait.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::OpenUnavailable`] if the database is unavailable, and [`StoreError::Open`] if the
    /// connection is rejected or a migration fails.
    pub fn open(location: &StoreLocation) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let store = Self::connect(location).await?;
            let migrated = store.database.migrate().await;
            migrated
                .map_err(|error| StoreError::Open { path: location.to_string(), source: error.into() })?;
            if let StoreLocation::Postgres(url) = location {
                store.change_listener.start(url.clone(), ListenerTimeouts::default());
            }
            Ok(store)
        })
    }

    /// Opens an existing store without creating or migrating it.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::open`], and also if the store is not initialized or has another schema version.
    pub async fn open_existing(location: &StoreLocation) -> Result<Self> {
        let path = location.to_string();
        if let StoreLocation::Sqlite(file) = location
            && !file.exists()
        {
            return Err(StoreError::NotInitialized { path });
        }
        let store = Self::connect(location).await?;
        match store.database.has_current_schema().await {
            Ok(true) => Ok(store),
            Ok(false) => Err(StoreError::SchemaMismatch { path }),
            Err(StoreError::Database { .. }) => Err(StoreError::NotInitialized { path }),
            Err(error) => Err(error),
        }
    }

    async fn connect(location: &StoreLocation) -> Result<Self> {
        let database = Database::connect(location).await?;
        Ok(Self { database, change_listener: ChangeListener::default(), list_caches: Arc::default() })
    }

    /// Waits for running statements and closes the store, for all clones.
    pub async fn close(&self) {
        self.change_listener.stop();
        self.database.close().await;
    }

    /// Whether other gateways can use this store too, which is the case for PostgreSQL.
    pub const fn is_shared(&self) -> bool {
        !self.database.is_sqlite()
    }
}

#[cfg(test)]
mod tests;
