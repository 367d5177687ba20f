//! Raft storage. The log, vote and snapshot are in one redb file, and the state machine is in
//! memory.
//!
//! ```text
//! LogStore ─────┐                bounded queue
//!               ├─▶ LogWriter ─────────────────▶ writer thread: one transaction per batch ─▶ acknowledgments
//! StateMachine ─┘
//! ```
//! Votes, appends, truncations, purges and snapshots share one queue and are written in order. Each
//! is acknowledged only after the fsync (Raft thesis, section 3.8).
//!
//! If the disk is full, the transaction is retried until there is space, and the member pauses. Any
//! other write error closes the log, because the disk's contents are then unknown and continuing
//! could lose a vote. The supervisor then opens and verifies the file again.

pub(crate) mod config_file;
mod database;
pub(crate) mod disk_latency;
mod fsync_failure_flag;
mod log;
mod offline;
mod snapshot;
mod state_machine;
mod writer;

use std::{
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use warren_core::{
    group::state::GroupState,
    id::{AgentId, GroupId},
    message_formatting::error_chain,
};

use self::database::RaftDatabase;
pub(crate) use self::snapshot::decode_state;
#[cfg(test)]
pub(crate) use self::tests::crash::FaultyDisk;
pub(crate) use self::{
    log::LogStore,
    offline::{OfflineLog, StoredRaftState},
    snapshot::sha256,
    state_machine::{AppliedState, StateMachine},
    writer::{LogWriter, STALL_TIMEOUT, STALLED_MESSAGE},
};
use crate::{error::OpenLogError, metrics::count_repair};

/// Name of the database file in the data directory.
pub(crate) const DATABASE_FILE: &str = "group.redb";
/// The name under which the last corrupt database file is kept for diagnosis.
const CORRUPT_FILE: &str = "group.redb.corrupt";

/// The open log, state machine and writer of one member.
#[derive(Debug)]
pub(crate) struct RaftStore {
    pub(crate) log: LogStore,
    pub(crate) state_machine: StateMachine,
    pub(crate) writer: LogWriter,
    /// The state that the member served before it discarded its log, until the new log has caught
    /// up.
    pub(crate) fallback: Option<Arc<GroupState>>,
}

/// Where a member's database is. The methods that are not `async` perform blocking I/O.
#[derive(Debug, Clone)]
pub(crate) enum LogLocation {
    Directory(PathBuf),
    /// A simulated disk. It is used without threads, which would upset simulated time.
    #[cfg(test)]
    Memory(FaultyDisk),
}

impl LogLocation {
    /// Runs `work` on a thread that may block.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, OpenLogError> + Send + 'static,
    ) -> Result<T, OpenLogError> {
        #[cfg(test)]
        if matches!(self, Self::Memory(_)) {
            return work(self);
        }
        let location = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&location)).await;
        done.map_err(|source| OpenLogError::Start {
            source: source.into(),
        })?
    }

    /// Opens or creates the database. A corrupt one is replaced with an empty one.
    pub(crate) fn open_or_replace(
        &self,
        group: GroupId,
        me: AgentId,
    ) -> Result<RaftStore, OpenLogError> {
        match self {
            Self::Directory(dir) => open_replacing_corrupt_file(dir, group, me),
            #[cfg(test)]
            Self::Memory(_) => {
                let (disk, path) = self.open_database()?;
                load_store(disk, path, group, me, LogWriter::without_thread)
            }
        }
    }

    /// Opens or creates the database for a rewrite.
    pub(crate) fn open_offline(
        &self,
        group: GroupId,
        me: AgentId,
    ) -> Result<OfflineLog, OpenLogError> {
        let (disk, path) = self.open_database()?;
        OfflineLog::load(disk, path, group, me)
    }

    /// Reads the database without writing to the disk.
    #[allow(clippy::disallowed_methods, reason = "blocking API")]
    pub(crate) fn read_only(
        &self,
        group: GroupId,
        me: AgentId,
    ) -> Result<StoredRaftState, OpenLogError> {
        let (path, bytes) = match self {
            Self::Directory(dir) => (dir.join(DATABASE_FILE), fs::read(dir.join(DATABASE_FILE))),
            #[cfg(test)]
            Self::Memory(disk) => (PathBuf::from("memory"), Ok(disk.contents_after_kill())),
        };
        let bytes = bytes.map_err(|source| OpenLogError::Disk {
            path: path.clone(),
            source: source.into(),
        })?;
        let disk = RaftDatabase::from_bytes(bytes)
            .map_err(|error| database::to_open_error(&path, error))?;
        Ok(OfflineLog::load(disk, path, group, me)?.stored)
    }

    fn open_database(&self) -> Result<(RaftDatabase, PathBuf), OpenLogError> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(DATABASE_FILE);
                Ok((RaftDatabase::open(dir, &path)?, path))
            }
            #[cfg(test)]
            Self::Memory(file) => {
                let path = PathBuf::from("memory");
                let disk = RaftDatabase::with_backend(file.clone());
                Ok((
                    disk.map_err(|error| database::to_open_error(&path, error))?,
                    path,
                ))
            }
        }
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn open_replacing_corrupt_file(
    dir: &Path,
    group: GroupId,
    me: AgentId,
) -> Result<RaftStore, OpenLogError> {
    let error = match catch_unwind(AssertUnwindSafe(|| open(dir, group, me))) {
        Ok(Err(error @ OpenLogError::Corrupt { .. })) => error_chain(&error),
        Ok(opened) => return opened,
        Err(_) => "the database library panicked while reading the file".to_owned(),
    };

    fs::rename(dir.join(DATABASE_FILE), dir.join(CORRUPT_FILE)).map_err(|source| {
        OpenLogError::Directory {
            path: dir.to_owned(),
            source,
        }
    })?;

    count_repair("corrupt_log");
    tracing::error!(
        error,
        moved_to = CORRUPT_FILE,
        "Raft log is corrupt, rejoining with a new one"
    );
    open(dir, group, me)
}

/// Opens or creates the database. Performs blocking I/O.
pub(crate) fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<RaftStore, OpenLogError> {
    let path = dir.join(DATABASE_FILE);
    let disk = RaftDatabase::open(dir, &path)?;
    load_store(disk, path, group, me, LogWriter::spawn)
}

fn load_store(
    mut disk: RaftDatabase,
    path: PathBuf,
    group: GroupId,
    me: AgentId,
    start: impl FnOnce(RaftDatabase, Option<u64>) -> io::Result<LogWriter>,
) -> Result<RaftStore, OpenLogError> {
    let header = disk.init_or_check_header(&path, group, me)?;
    let mut loaded = disk
        .load()
        .map_err(|error| database::to_open_error(&path, error))?;
    let snapshot = loaded.snapshot.take();
    let fallback = loaded.fallback.clone();

    let snapshot_index = snapshot
        .as_ref()
        .and_then(snapshot::VerifiedSnapshot::last_index);
    let writer = start(disk, snapshot_index).map_err(|source| OpenLogError::Start {
        source: Box::new(source),
    })?;

    Ok(RaftStore {
        log: LogStore::new(loaded, header, writer.clone()),
        state_machine: StateMachine::new(snapshot, writer.clone()),
        writer,
        fallback,
    })
}

#[cfg(test)]
mod tests;
