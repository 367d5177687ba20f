//! A store in one file: the default, for one gateway.

use std::{path::Path, time::Duration};

use sqlx::{
    SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use warren_identity::keyfile;

use super::LEND_WITHIN;

/// SQLite allows only one writer at a time. More connections let readers continue meanwhile.
const CONNECTIONS_MAX: u32 = 4;
const BUSY_MAX: Duration = Duration::from_secs(5);

/// Opens or creates the file, with mode 0600. A change is on disk once [`Wal::sync`](super::wal::Wal::sync) has returned.
pub(crate) async fn open(path: &Path) -> sqlx::Result<SqlitePool> {
    // SQLite gives its side files the mode of the main file, so that one is created first, and private.
    keyfile::create_private(path, b"").map_err(|error| sqlx::Error::Configuration(error.into()))?;
    let options = SqliteConnectOptions::new()
        .filename(path)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal)
        .foreign_keys(true)
        .busy_timeout(BUSY_MAX);
    let pool = SqlitePoolOptions::new().max_connections(CONNECTIONS_MAX).acquire_timeout(LEND_WITHIN * 2);
    pool.connect_with(options).await
}
