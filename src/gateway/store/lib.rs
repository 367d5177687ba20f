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

pub mod audit;
pub mod clock;
mod db;
mod error;
mod export;
mod location;
mod model;
pub mod repository;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use db::{Bell, Database, Lists, Patience};
pub use error::{Result, StoreError};
pub use export::{Counts, Whole, WholeError};
pub use location::{LocationError, PostgresUrl, StoreLocation};
pub use model::*;

/// A handle to the store. Clones share one connection pool.
#[derive(Debug, Clone)]
pub struct Store {
    database: Database,
    bell: Bell,
    lists: Arc<Lists>,
}

impl Store {
    /// Opens or creates the store and migrates its schema. If several gateways start at once, one migrates
    /// and the others wait.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::OpenAway`] if the database is unavailable, and [`StoreError::Open`] if the
    /// connection is rejected or a migration fails.
    pub fn open(location: &StoreLocation) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let store = Self::connect(location).await?;
            let migrated = store.database.migrate().await;
            migrated
                .map_err(|error| StoreError::Open { path: location.to_string(), source: error.into() })?;
            if let StoreLocation::Postgres(url) = location {
                store.bell.hang(url.clone(), Patience::default());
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
            return Err(StoreError::NoTables { path });
        }
        let store = Self::connect(location).await?;
        match store.database.has_current_schema().await {
            Ok(true) => Ok(store),
            Ok(false) => Err(StoreError::OtherTables { path }),
            Err(StoreError::Database { .. }) => Err(StoreError::NoTables { path }),
            Err(error) => Err(error),
        }
    }

    async fn connect(location: &StoreLocation) -> Result<Self> {
        let database = Database::connect(location).await?;
        Ok(Self { database, bell: Bell::default(), lists: Arc::default() })
    }

    /// Waits for running statements and closes the store, for all clones.
    pub async fn close(&self) {
        self.bell.silence();
        self.database.close().await;
    }

    /// Whether other gateways can use this store too, which is the case for PostgreSQL.
    pub const fn is_shared(&self) -> bool {
        !self.database.is_sqlite()
    }
}

#[cfg(test)]
mod tests;
