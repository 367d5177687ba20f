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
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use cap_std::fs::{Dir, OpenOptions};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    super::{Common, Part},
    LOCKS, LockError,
    table::Table,
};

const TABLE: &str = "table";
const TURN: &str = "turn";
const TABLE_BYTES_MAX: usize = 1 << 20;
const TELL_EVERY_S: u64 = 60;
const WITHIN: Duration = Duration::from_secs(8);
const LOOK_EVERY: Duration = Duration::from_millis(10);

pub(super) fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Reads the table and drops expired locks. Blocks on disk I/O.
pub(super) fn read(dir: &Dir) -> Result<Table, LockError> {
    let read = || {
        let mut text = Vec::new();
        dir.open(Path::new(LOCKS).join(TABLE))?.take(TABLE_BYTES_MAX as u64).read_to_end(&mut text)?;
        io::Result::Ok(text)
    };
    // Retry once: on a network share, a read fails if another host replaces the file meanwhile.
    let text = match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Table::default()),
        text => text.or_else(|_| read())?,
    };
    // Treat a corrupt table as empty, or it would block all writers forever.
    let mut table: Table = serde_json::from_slice(&text).unwrap_or_else(|error| {
        // Rate-limit the warning, because every request reads the table.
        static TOLD_S: AtomicU64 = AtomicU64::new(0);
        if now_s().abs_diff(TOLD_S.load(Relaxed)) >= TELL_EVERY_S {
            TOLD_S.store(now_s(), Relaxed);
            tracing::warn!(%error, "WebDAV lock table is corrupt, discarding its locks");
        }
        Table::default()
    });
    table.expire(now_s());
    Ok(table)
}

/// Updates the table while holding the file lock that excludes other agents.
pub(super) async fn change<T: Send + 'static>(
    dir: &Arc<Dir>,
    common: &Common,
    change: impl FnOnce(&mut Table) -> Result<T, LockError> + Send + 'static,
) -> Result<T, LockError> {
    let waiting = async {
        let first = common.locking.lock().await;
        loop {
            match run(dir, |dir| take_turn(dir)).await? {
                Some(turn) => return Ok::<_, LockError>((first, turn)),
                None => sleep(LOOK_EVERY).await,
            }
        }
    };
    let (_first, turn) = timeout(WITHIN, waiting).await.map_err(|_| LockError::Late)??;
    run(dir, move |dir| {
        let mut table = read(dir)?;
        let done = change(&mut table)?;
        write(dir, &table)?;
        drop(turn);
        Ok(done)
    })
    .await
}

/// Runs disk I/O on the blocking thread pool, with a timeout.
pub(super) async fn run<T: Send + 'static>(
    dir: &Arc<Dir>,
    work: impl FnOnce(&Arc<Dir>) -> Result<T, LockError> + Send + 'static,
) -> Result<T, LockError> {
    let dir = dir.clone();
    let done = timeout(WITHIN, spawn_blocking(move || work(&dir))).await;
    done.map_err(|_| LockError::Late)?.map_err(io::Error::from)?
}

/// Takes the file lock for updates, or returns `None` if another agent holds it.
fn take_turn(dir: &Dir) -> Result<Option<std::fs::File>, LockError> {
    dir.create_dir_all(LOCKS)?;
    let turn = dir.open_with(Path::new(LOCKS).join(TURN), OpenOptions::new().write(true).create(true))?;
    let turn = turn.into_std();
    // Proceed without the lock on file systems that do not support locking.
    Ok((!matches!(turn.try_lock(), Err(TryLockError::WouldBlock))).then_some(turn))
}

fn write(dir: &Arc<Dir>, table: &Table) -> Result<(), LockError> {
    let text = serde_json::to_vec(table).map_err(io::Error::from)?;
    if text.len() > TABLE_BYTES_MAX {
        return Err(LockError::Full);
    }
    let (mut file, part) = Part::begin(dir.clone(), &Path::new(LOCKS).join(TABLE))?;
    file.write_all(&text)?;
    file.sync_all()?;
    Ok(part.finish()?)
}
