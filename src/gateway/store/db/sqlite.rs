//! Opens a SQLite file, which is the default store for a single gateway.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{fs, path::Path, time::Duration};

use sqlx::{
    Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteLockingMode, SqliteSynchronous},
};
use warren_identity::owner_only_file;

use super::{ACQUIRE_TIMEOUT, pool_options};

/// The pool size. SQLite allows one writer at a time, so the remaining connections serve concurrent
/// readers.
const MAX_CONNECTIONS: u32 = 4;
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The VFS that takes no file locks.
const NO_LOCKING_VFS: &str = if cfg!(windows) {
    "win32-none"
} else {
    "unix-none"
};

/// Creates the file with mode 0600, unless it exists. SQLite copies that mode to its `-wal` and
/// `-shm` files.
pub(crate) fn create_file(path: &Path) -> sqlx::Result<()> {
    if !path.exists() {
        owner_only_file::create_private(path, b"")
            .map_err(|error| sqlx::Error::Configuration(error.into()))?;
    }
    Ok(())
}

/// Creates the pool, which connects on first use. A commit is durable only after
/// [`Wal::sync`](super::batched_fsync::Wal::sync) returns.
pub(crate) fn pool(path: &Path) -> SqlitePool {
    let options = SqliteConnectOptions::new()
        .filename(path)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Normal)
        .foreign_keys(true)
        .busy_timeout(BUSY_TIMEOUT);
    let pool = pool_options::<Sqlite>()
        .max_connections(MAX_CONNECTIONS)
        .acquire_timeout(ACQUIRE_TIMEOUT * 2);
    pool.connect_lazy_with(options)
}

/// Creates a pool that reads the database without creating or growing any file. It takes no locks,
/// so nothing may write to the database meanwhile.
///
/// Even a reader normally needs the `-wal` and `-shm` files. In exclusive mode, SQLite indexes the
/// log in memory instead (<https://sqlite.org/wal.html#noshm>). An immutable database needs neither
/// file, but its log is ignored.
pub(crate) fn read_only_pool(path: &Path) -> SqlitePool {
    let mut log = path.as_os_str().to_owned();
    log.push("-wal");
    let has_log = fs::metadata(log).is_ok_and(|log| log.len() > 0);

    let options = SqliteConnectOptions::new()
        .filename(path)
        .read_only(true)
        .pragma("temp_store", "MEMORY");
    let options = if has_log {
        options
            .vfs(NO_LOCKING_VFS)
            .locking_mode(SqliteLockingMode::Exclusive)
    } else {
        options.immutable(true)
    };

    pool_options::<Sqlite>()
        .max_connections(1)
        .acquire_timeout(ACQUIRE_TIMEOUT)
        .connect_lazy_with(options)
}
