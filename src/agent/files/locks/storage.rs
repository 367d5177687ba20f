//! Stores the lock table on the folder's disk.
//!
//! ```text
//! .warren-part-locks/table   replaced atomically, so readers need no lock
//! .warren-part-locks/turn    file lock held during an update; the OS releases it if the agent dies
//! ```

use std::{
    fs::TryLockError,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use cap_std::fs::{Dir, OpenOptions};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    super::{FolderShared, TempFile, permissions_without_setuid},
    LOCK_DIR, LockError,
    table::LockTable,
};

const TABLE_FILE: &str = "table";
const UPDATE_LOCK_FILE: &str = "turn";
const MAX_TABLE_SIZE: usize = 1 << 20;
const IO_TIMEOUT: Duration = Duration::from_secs(8);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}

/// Reads the table and drops expired locks. Blocks on disk I/O.
pub(super) fn read_table(dir: &Dir) -> Result<LockTable, LockError> {
    // Retry once: on a network share, a read fails if another host replaces the file meanwhile.
    let text = match read_table_file(dir) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(LockTable::default()),
        Err(_) => read_table_file(dir)?,
    };

    // Treat a corrupt table as empty, or it would block all writers forever.
    let mut table: LockTable = serde_json::from_slice(&text).unwrap_or_else(|error| {
        // Rate-limit the warning, because every request reads the table.
        warren_net::sampled!(warn, %error, "WebDAV lock table is corrupt, discarding its locks");
        LockTable::default()
    });

    table.remove_expired(unix_seconds());
    Ok(table)
}

fn read_table_file(dir: &Dir) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    dir.open(Path::new(LOCK_DIR).join(TABLE_FILE))?
        .take(MAX_TABLE_SIZE as u64)
        .read_to_end(&mut text)?;
    Ok(text)
}

/// Updates the table while holding the file lock that excludes other agents.
pub(super) async fn update_table<T: Send + 'static>(
    dir: &Arc<Dir>,
    shared: &FolderShared,
    update: impl FnOnce(&mut LockTable) -> Result<T, LockError> + Send + 'static,
) -> Result<T, LockError> {
    let acquire = async {
        let guard = shared.lock_table_guard.lock().await;
        loop {
            match run_blocking(dir, |dir| try_lock_table(dir)).await? {
                Some(lock) => return Ok::<_, LockError>((guard, lock)),
                None => sleep(LOCK_POLL_INTERVAL).await,
            }
        }
    };
    let (_guard, lock) = timeout(IO_TIMEOUT, acquire)
        .await
        .map_err(|_| LockError::Timeout)??;

    run_blocking(dir, move |dir| {
        let mut table = read_table(dir)?;
        let result = update(&mut table)?;
        write_table(dir, &table)?;
        drop(lock);
        Ok(result)
    })
    .await
}

/// Runs disk I/O on the blocking thread pool, with a timeout.
pub(super) async fn run_blocking<T: Send + 'static>(
    dir: &Arc<Dir>,
    operation: impl FnOnce(&Arc<Dir>) -> Result<T, LockError> + Send + 'static,
) -> Result<T, LockError> {
    let dir = dir.clone();
    let result = timeout(IO_TIMEOUT, spawn_blocking(move || operation(&dir))).await;
    result
        .map_err(|_| LockError::Timeout)?
        .map_err(io::Error::from)?
}

/// Takes the file lock for updates, or returns `None` if another agent holds it.
fn try_lock_table(dir: &Dir) -> Result<Option<std::fs::File>, LockError> {
    dir.create_dir_all(LOCK_DIR)?;
    let lock = dir.open_with(
        Path::new(LOCK_DIR).join(UPDATE_LOCK_FILE),
        OpenOptions::new().write(true).create(true),
    )?;
    let lock = lock.into_std();
    // Proceed without the lock on file systems that do not support locking.
    Ok((!matches!(lock.try_lock(), Err(TryLockError::WouldBlock))).then_some(lock))
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn write_table(dir: &Arc<Dir>, table: &LockTable) -> Result<(), LockError> {
    let text = serde_json::to_vec(table).map_err(io::Error::from)?;
    if text.len() > MAX_TABLE_SIZE {
        return Err(LockError::TableFull);
    }
    let (mut file, temp_file) =
        TempFile::create(dir.clone(), &Path::new(LOCK_DIR).join(TABLE_FILE))?;
    // Other agents may run as other users.
    if let Ok(existing) = dir.metadata(&temp_file.destination) {
        dir.set_permissions(&temp_file.temp_path, permissions_without_setuid(&existing))?;
    }
    file.write_all(&text)?;
    file.sync_all()?;
    Ok(temp_file.persist()?)
}
