//! Raft storage. The log, vote and snapshot are in one redb file, and the state machine is in memory.
//!
//! ```text
//! LogStore ─────┐                bounded queue
//!               ├─▶ LogWriter ─────────────────▶ writer thread: one transaction per batch ─▶ acknowledgments
//! StateMachine ─┘
//! ```
//! Votes, appends, truncations, purges and snapshots share one queue and are written in order. Each is
//! acknowledged only after the fsync (Raft thesis, section 3.8).
//!
//! If the disk is full, the transaction is retried until there is space, and the member pauses. Any other
//! write error is permanent, because the disk's contents are then unknown and continuing could lose a vote.

mod database;
mod fsync_failure_flag;
mod log;
mod offline;
mod snapshot;
mod state_machine;
mod writer;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use openraft::{AnyError, ErrorSubject, ErrorVerb, StorageIOError};
use warren_core::id::{AgentId, GroupId};

use self::database::RaftDatabase;
#[cfg(test)]
pub(crate) use self::tests::crash::FaultyDisk;
pub(crate) use self::{
    log::LogStore,
    offline::{OfflineLog, StoredRaftState},
    snapshot::sha256,
    state_machine::{AppliedState, StateMachine},
    writer::LogWriter,
};
use crate::{error::OpenLogError, raft_types::StorageError};

/// Name of the database file in the data directory.
pub(crate) const DATABASE_FILE: &str = "group.redb";

/// The open log, state machine and writer of one member.
#[derive(Debug)]
pub(crate) struct RaftStore {
    pub(crate) log: LogStore,
    pub(crate) state_machine: StateMachine,
    pub(crate) writer: LogWriter,
}

/// Opens or creates the database. Performs blocking I/O.
pub(crate) fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<RaftStore, OpenLogError> {
    let path = dir.join(DATABASE_FILE);
    let disk = RaftDatabase::open(dir, &path)?;
    load_store(disk, path, group, me, LogWriter::spawn)
}

/// Opens a store on an in-memory disk, without a writer thread, since a real thread would upset simulated
/// time.
#[cfg(test)]
pub(crate) fn open_in_memory(
    file: FaultyDisk,
    group: GroupId,
    me: AgentId,
) -> Result<RaftStore, OpenLogError> {
    let path = PathBuf::from("memory");
    let disk = RaftDatabase::with_backend(file).map_err(|error| database::to_open_error(&path, error))?;
    load_store(disk, path, group, me, LogWriter::without_thread)
}

fn load_store(
    mut disk: RaftDatabase,
    path: PathBuf,
    group: GroupId,
    me: AgentId,
    start: impl FnOnce(RaftDatabase, Option<u64>) -> io::Result<LogWriter>,
) -> Result<RaftStore, OpenLogError> {
    let unreadable = |error| database::to_open_error(&path, error);
    let header = disk.init_or_check_header(&path, group, me)?;
    if let Some(newer) = header.superseded {
        return Err(OpenLogError::Superseded { path, epoch: header.epoch.max(1), newer });
    }
    let mut loaded = disk.load().map_err(unreadable)?;
    let snapshot = loaded.snapshot.take();
    let snapshot_index = snapshot.as_ref().and_then(snapshot::VerifiedSnapshot::last_index);
    let writer =
        start(disk, snapshot_index).map_err(|source| OpenLogError::Start { source: Box::new(source) })?;
    Ok(RaftStore {
        log: LogStore::new(loaded, header, writer.clone()),
        state_machine: StateMachine::new(snapshot, writer.clone()),
        writer,
    })
}

/// Deletes the database file, if it exists.
pub(crate) fn delete_database(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(DATABASE_FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Converts a disk error to the fatal error type of openraft.
fn to_storage_error(
    subject: ErrorSubject<u64>,
    verb: ErrorVerb,
    error: &Arc<database::DiskError>,
) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(error.as_ref())).into()
}

#[cfg(test)]
mod tests;
