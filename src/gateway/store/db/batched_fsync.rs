//! Group commit for SQLite's write-ahead log.
//!
//! SQLite commits one transaction at a time and would sync after each, which at 3 ms per sync
//! allows about 300 changes per second. Instead, it commits without syncing, and each change then
//! waits here. One sync covers all changes that were committed before it began.
//!
//! SQLite keeps its locks in another file (`-shm`), so opening and closing the log here releases
//! none of them.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
};

use tokio::{sync::Mutex, task::spawn_blocking};

/// A handle to a database's write-ahead log. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Wal(Arc<WalInner>);

#[derive(Debug)]
struct WalInner {
    path: PathBuf,
    /// Number of changes committed so far.
    written: AtomicU64,
    /// How much of the log is on disk. The lock is held during a sync, so only one runs at a time.
    synced: Mutex<SyncProgress>,
}

#[derive(Debug, Default)]
struct SyncProgress {
    /// Number of changes that are on disk.
    changes: u64,
    /// The inode of the log file when its directory was last synced. It can change, because SQLite
    /// creates a new log file after all connections have closed.
    log_inode: Option<u64>,
}

impl Wal {
    /// Returns the log of the database at this path.
    pub(crate) fn for_database(database: &Path) -> Self {
        let mut log = database.as_os_str().to_owned();
        log.push("-wal");
        Self(Arc::new(WalInner {
            path: log.into(),
            written: AtomicU64::new(0),
            synced: Mutex::default(),
        }))
    }

    /// Waits until everything that was committed before the call is on disk.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let sequence = self.0.written.fetch_add(1, SeqCst) + 1;
        let mut synced = self.0.synced.lock().await;

        // A sync that ran while this call waited for the lock may have covered its change.
        if synced.changes >= sequence {
            return Ok(());
        }

        // The count is read first, because a change that commits during the sync may miss it.
        let committed = self.0.written.load(SeqCst);
        let log = self.0.path.clone();
        let known_inode = synced.log_inode;
        let log_inode = spawn_blocking(move || sync_log_file(&log, known_inode))
            .await
            .map_err(io::Error::other)??;

        *synced = SyncProgress {
            changes: committed,
            log_inode,
        };
        Ok(())
    }
}

/// Syncs the log, and its directory if the file is new. Returns the file's inode.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn sync_log_file(log: &Path, known_inode: Option<u64>) -> io::Result<Option<u64>> {
    let file = match File::options().write(true).open(log) {
        Ok(file) => file,
        // SQLite has checkpointed the whole log into the database and synced that.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    file.sync_data()?;
    let inode = file_inode(&file)?;
    if inode != known_inode {
        sync_directory(log)?;
    }
    Ok(inode)
}

#[cfg(unix)]
fn file_inode(file: &File) -> io::Result<Option<u64>> {
    Ok(Some(std::os::unix::fs::MetadataExt::ino(&file.metadata()?)))
}

/// Syncs the directory entry, so that the log can be found after a power failure.
#[cfg(unix)]
#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn sync_directory(log: &Path) -> io::Result<()> {
    log.parent()
        .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

/// Always returns `None`. The inode only decides when to sync the directory, which Windows cannot
/// do.
#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "as on Unix")]
fn file_inode(_: &File) -> io::Result<Option<u64>> {
    Ok(None)
}

#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "as on Unix")]
fn sync_directory(_: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_sync_covers_all_waiting_commits() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::for_database(&dir.path().join("t.db"));
        wal.sync().await.unwrap();
        std::fs::write(dir.path().join("t.db-wal"), "log").unwrap();
        let guard = wal.0.synced.lock().await;
        let waiting: Vec<_> = (0..9)
            .map(|_| {
                tokio::spawn({
                    let wal = wal.clone();
                    async move { wal.sync().await }
                })
            })
            .collect();
        while wal.0.written.load(SeqCst) < 10 {
            tokio::task::yield_now().await;
        }
        drop(guard);
        for one in waiting {
            one.await.unwrap().unwrap();
        }
        assert_eq!(wal.0.synced.lock().await.changes, 10);
    }
}
