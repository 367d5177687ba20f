//! Opens a SQLite file, which is the default store for a single gateway.

use std::{path::Path, time::Duration};

use sqlx::{
    Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous},
};
use warren_identity::owner_only_file;

use super::{ACQUIRE_TIMEOUT, pool_options};

/// The pool size. SQLite allows one writer at a time, so the remaining connections serve concurrent readers.
const MAX_CONNECTIONS: u32 = 4;
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens or creates the file with mode 0600. A commit is durable only after
/// [`Wal::sync`](super::batched_fsync::Wal::sync) returns.
pub(crate) async fn open(path: &Path) -> sqlx::Result<SqlitePool> {
    // SQLite copies the main file's mode to its `-wal` and `-shm` files, so create that file first.
    owner_only_file::create_private(path, b"").map_err(|error| sqlx::Error::Configuration(error.into()))?;
    let options = SqliteConnectOptions::new()
        .filename(path)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal)
        .foreign_keys(true)
        .busy_timeout(BUSY_TIMEOUT);
    let pool = pool_options::<Sqlite>().max_connections(MAX_CONNECTIONS).acquire_timeout(ACQUIRE_TIMEOUT * 2);
    pool.connect_with(options).await
}
