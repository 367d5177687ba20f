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

mod backend;
mod disk;
mod log;
mod machine;
mod offline;
mod place;
mod snapshot;
mod writer;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use openraft::{AnyError, ErrorSubject, ErrorVerb, StorageIOError};
use warren_core::id::{AgentId, GroupId};

use self::disk::Disk;
#[cfg(test)]
pub(crate) use self::tests::crash::Fragile;
pub(crate) use self::{
    log::LogStore,
    machine::{Current, Machine},
    offline::{Offline, Remains},
    snapshot::sha256,
    writer::Writer,
};
use crate::{error::OpenError, raft::StorageError};

/// Name of the database file in the data directory.
pub(crate) const FILE: &str = "group.redb";

/// The open log, state machine and writer of one member.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) log: LogStore,
    pub(crate) machine: Machine,
    pub(crate) writer: Writer,
}

/// Opens or creates the database. Performs blocking I/O.
pub(crate) fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<Store, OpenError> {
    let path = dir.join(FILE);
    let disk = Disk::open(dir, &path)?;
    read(disk, path, group, me, Writer::spawn)
}

/// Opens a store on an in-memory disk, without a writer thread, since a real thread would upset simulated
/// time.
#[cfg(test)]
pub(crate) fn in_memory(file: Fragile, group: GroupId, me: AgentId) -> Result<Store, OpenError> {
    let path = PathBuf::from("memory");
    let disk = Disk::on(file).map_err(|error| disk::unreadable(&path, error))?;
    read(disk, path, group, me, Writer::here)
}

fn read(
    mut disk: Disk,
    path: PathBuf,
    group: GroupId,
    me: AgentId,
    start: impl FnOnce(Disk, Option<u64>) -> io::Result<Writer>,
) -> Result<Store, OpenError> {
    let unreadable = |error| disk::unreadable(&path, error);
    let owner = disk.claim(&path, group, me)?;
    if let Some(newer) = owner.superseded {
        return Err(OpenError::Superseded { path, epoch: owner.epoch.max(1), newer });
    }
    let mut loaded = disk.load().map_err(unreadable)?;
    let snapshot = loaded.snapshot.take();
    let snapshot_index = snapshot.as_ref().and_then(snapshot::Checked::index);
    let writer =
        start(disk, snapshot_index).map_err(|source| OpenError::Start { source: Box::new(source) })?;
    Ok(Store {
        log: LogStore::new(loaded, owner, writer.clone()),
        machine: Machine::new(snapshot, writer.clone()),
        writer,
    })
}

/// Deletes the database file, if it exists.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Converts a disk error to the fatal error type of openraft.
fn failed(subject: ErrorSubject<u64>, verb: ErrorVerb, error: &Arc<disk::DiskError>) -> StorageError {
    StorageIOError::new(subject, verb, AnyError::new(error.as_ref())).into()
}

#[cfg(test)]
mod tests;
