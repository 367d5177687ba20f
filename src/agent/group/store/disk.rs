//! The redb database, with one table for log entries and one for metadata.

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File, OpenOptions, TryLockError},
    io,
    path::Path,
};

use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, StorageError, TableDefinition,
    backends::FileBackend,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;
use warren_core::{
    id::{AgentId, GroupId},
    state::Level,
};

use super::{
    backend::{Unsynced, Watched},
    place,
    snapshot::{Checked, Saved},
};
use crate::{
    error::OpenError,
    raft::{Entry, LogId, Vote},
    said::Said,
};

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Size of redb's page cache. The log is read from memory, so the cache only needs to hold one transaction.
const CACHE_BYTES: usize = 2 << 20;
/// The newest file format that this version can read.
const FORMAT: u32 = BASE_FORMAT + Level::NEWEST.number();
/// File format at the oldest feature level. Each later level adds one.
const BASE_FORMAT: u32 = 2;

/// Name of the file that stays locked while the log is open.
const LOCK: &str = "group.lock";

const OWNER: &str = "owner";
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const COMMITTED: &str = "committed";
const SAID: &str = "trust";
const SNAPSHOT_META: &str = "snapshot-meta";
const SNAPSHOT_DATA: &str = "snapshot-data";

/// An error reading or writing the database.
#[derive(Debug, Error)]
pub(crate) enum DiskError {
    #[error("failed to read or write the Raft log")]
    Database(#[from] redb::Error),
    /// The disk is full. The write had no effect, earlier writes are intact, and it can be retried.
    #[error("no disk space left for the Raft log")]
    Full(#[source] redb::Error),
    #[error("failed to decode {what} in the Raft log")]
    Format { what: String, source: serde_json::Error },
    /// The data is well-formed JSON with a structure that this version does not know.
    #[error("{what} was written by a newer version of Warren; upgrade this agent")]
    Newer { what: String, source: serde_json::Error },
    #[error("the Raft snapshot is corrupt (checksum mismatch)")]
    Digest,
    #[error("the Raft log has a gap: entry {expected} is missing")]
    Gap { expected: u64 },
    #[error(
        "the Raft log was compacted through entry {purged}, but {}",
        snapshot.map_or("there is no snapshot".to_owned(), |index| format!("the snapshot ends at entry {index}"))
    )]
    Uncovered { purged: u64, snapshot: Option<u64> },
    #[error("the Raft log is closed")]
    Closed,
}

impl DiskError {
    /// Returns whether the stored data is corrupt, as opposed to inaccessible or too new.
    pub(super) fn is_damage(&self) -> bool {
        match self {
            Self::Database(redb::Error::Corrupted(_)) => true,
            Self::Database(redb::Error::Io(error)) => is_damaged_file(error),
            Self::Database(_) | Self::Full(_) | Self::Newer { .. } | Self::Closed => false,
            Self::Format { .. } | Self::Digest | Self::Gap { .. } | Self::Uncovered { .. } => true,
        }
    }
}

/// One write operation on the database.
#[derive(Debug)]
pub(super) enum Step {
    Vote(Vec<u8>),
    Append(Vec<(u64, Vec<u8>)>),
    /// Removes the entries from this index on.
    Truncate(u64),
    /// Removes the entries up to and including `index`, and records the log ID of the last one.
    Purge {
        index: u64,
        log_id: Vec<u8>,
    },
    /// Stores a snapshot with this last index, unless the one on disk is newer.
    Snapshot(Saved, Option<u64>),
    Committed(Vec<u8>),
    Owner(Vec<u8>),
    Said(Vec<u8>),
}

/// The full contents of the database.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// Each entry by index, with its encoded size in bytes.
    pub(super) log: BTreeMap<u64, (Entry, usize)>,
    pub(super) snapshot: Option<Checked>,
    pub(super) said: Said,
}

/// The open database. Each transaction uses two-phase commit, syncing its data before its commit record. A
/// commit torn by power loss is therefore never accepted, and committed data that fails its checksum is
/// corrupt.
pub(super) struct Disk {
    /// `None` after a failed write, until the next write reopens the file.
    db: Option<Database>,
    open: Opener,
    unsynced: Unsynced,
    /// Released after the database is closed.
    _lock: Option<File>,
}

type Opener = Box<dyn Fn() -> Result<Database, DatabaseError> + Send>;

/// Identifies the log's owner, epoch and file format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) format: u32,
    pub(super) group: GroupId,
    pub(super) agent: AgentId,
    /// The log's random ID, chosen when the file was created.
    pub(super) log: u64,
    /// The epoch of the last recovery, or 0 if the group was never recovered.
    pub(super) epoch: u64,
    /// The group's later epoch, if this member has been fenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) superseded: Option<u64>,
    /// The group's feature level.
    #[serde(default)]
    pub(super) level: Level,
}

impl Owner {
    pub(super) fn new(group: GroupId, agent: AgentId, log: u64) -> Self {
        Self { format: BASE_FORMAT, group, agent, log, epoch: 0, superseded: None, level: Level::OLDEST }
    }

    /// Serializes the header. The format number follows the feature level, so that versions that do not
    /// support the level refuse to open the log.
    pub(super) fn bytes(&self) -> Result<Vec<u8>, DiskError> {
        let format = BASE_FORMAT + self.level.number();
        json(OWNER, &Self { format, ..self.clone() })
    }
}

impl Disk {
    pub(super) fn open(dir: &Path, path: &Path) -> Result<Self, OpenError> {
        let folder = |source| OpenError::Folder { path: dir.to_owned(), source };
        fs::create_dir_all(dir).map_err(folder)?;
        let lock = lock(dir, path)?;
        let (unsynced, file) = (Unsynced::default(), path.to_owned());
        let watched = unsynced.clone();
        let open = Box::new(move || database(FileBackend::new(private(&file)?)?, &watched));
        let opened = Self::first(open, unsynced);
        // Sync the directory too, or a power loss could drop the new file and the whole log with it.
        place::sync(dir).map_err(folder)?;
        opened.map(|disk| Self { _lock: Some(lock), ..disk }).map_err(|error| match error {
            DiskError::Database(redb::Error::DatabaseAlreadyOpen) => {
                OpenError::InUse { path: path.to_owned() }
            }
            error => unreadable(path, error),
        })
    }

    #[cfg(test)]
    pub(super) fn on(backend: impl StorageBackend + Clone) -> Result<Self, DiskError> {
        let unsynced = Unsynced::default();
        let watched = unsynced.clone();
        Self::first(Box::new(move || database(backend.clone(), &watched)), unsynced)
    }

    fn first(open: Opener, unsynced: Unsynced) -> Result<Self, DiskError> {
        let db = open().map_err(redb::Error::from)?;
        let txn = begin(&db)?;
        txn.open_table(LOG).map_err(redb::Error::from)?;
        txn.open_table(META).map_err(redb::Error::from)?;
        txn.commit().map_err(redb::Error::from)?;
        Ok(Self { db: Some(db), open, unsynced, _lock: None })
    }

    /// Writes the header of a new log, or checks that an existing log has a supported format and belongs to
    /// this agent.
    pub(super) fn claim(&mut self, path: &Path, mine: GroupId, me: AgentId) -> Result<Owner, OpenError> {
        let unreadable = |error| unreadable(path, error);
        if let Some(owner) = self.meta::<Owner>(OWNER).map_err(unreadable)? {
            if !(BASE_FORMAT..=FORMAT).contains(&owner.format) {
                let (path, found) = (path.to_owned(), owner.format);
                return Err(OpenError::Format { path, found, known: FORMAT });
            }
            if (owner.group, owner.agent) != (mine, me) {
                let (agent, group) = (owner.agent, owner.group);
                return Err(OpenError::Foreign { path: path.to_owned(), agent, group, me, mine });
            }
            return Ok(owner);
        }
        let owner = Owner::new(mine, me, rand::random_range(1..=u64::MAX));
        let bytes = owner.bytes().map_err(unreadable)?;
        self.write([Step::Owner(bytes)].iter()).map_err(unreadable)?;
        Ok(owner)
    }

    pub(super) fn load(&self) -> Result<Loaded, DiskError> {
        let txn = self.reading()?.begin_read().map_err(redb::Error::from)?;
        let table = txn.open_table(LOG).map_err(redb::Error::from)?;
        let mut log = BTreeMap::new();
        for item in table.iter().map_err(redb::Error::from)? {
            let (index, bytes) = item.map_err(redb::Error::from)?;
            let (index, bytes) = (index.value(), bytes.value());
            let entry: Entry = from_json(&format!("entry {index}"), bytes)?;
            log.insert(index, (entry, bytes.len()));
        }
        let snapshot = match (self.raw(SNAPSHOT_META)?, self.raw(SNAPSHOT_DATA)?) {
            (Some(meta), Some(data)) => Some(Saved { head: meta, data: data.into() }.check()?),
            _ => None,
        };
        let purged: Option<LogId> = self.meta(PURGED)?;
        let snapshot_at = snapshot.as_ref().and_then(Checked::index);
        if let Some(LogId { index, .. }) = purged
            && snapshot_at < Some(index)
        {
            return Err(DiskError::Uncovered { purged: index, snapshot: snapshot_at });
        }
        let first = purged.map_or(0, |id| id.index + 1);
        for (expected, (index, (entry, _))) in (first..).zip(&log) {
            if (*index, entry.log_id.index) != (expected, expected) {
                return Err(DiskError::Gap { expected });
            }
        }
        let (vote, committed) = (self.meta(VOTE)?, self.meta(COMMITTED)?);
        let said = self.meta(SAID)?.unwrap_or_default();
        Ok(Loaded { vote, purged, committed, log, snapshot, said })
    }

    /// Applies all operations in one transaction, which is durable when this returns. After
    /// [`DiskError::Full`], they can be retried. After any other error, the disk's contents are unknown.
    pub(super) fn write<'a>(&mut self, steps: impl Iterator<Item = &'a Step>) -> Result<(), DiskError> {
        let opened = self.db.take().map_or_else(|| (self.open)().map_err(redb::Error::from), Ok);
        let written = opened.and_then(|db| transact(&db, steps).map(|()| db));
        match written {
            Ok(db) => {
                self.db = Some(db);
                Ok(())
            }
            Err(redb::Error::Io(error)) if is_full(&error) && !self.unsynced.is_set() => {
                Err(DiskError::Full(redb::Error::Io(error)))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn reading(&self) -> Result<&Database, DiskError> {
        self.db.as_ref().ok_or(DiskError::Closed)
    }

    pub(super) fn raw(&self, key: &str) -> Result<Option<Vec<u8>>, DiskError> {
        let db = self.reading()?;
        let read = || {
            let table = db.begin_read()?.open_table(META)?;
            Ok::<_, redb::Error>(table.get(key)?.map(|bytes| bytes.value().to_vec()))
        };
        read().map_err(DiskError::from)
    }

    fn meta<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        self.raw(key)?.map(|bytes| from_json(key, &bytes)).transpose()
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").field("open", &self.db.is_some()).finish_non_exhaustive()
    }
}

/// Converts a disk error to an [`OpenLogError`] that tells the operator what to do.
pub(super) fn unreadable(path: &Path, error: DiskError) -> OpenError {
    let path = path.to_owned();
    if error.is_damage() {
        OpenError::Damaged { path, source: Box::new(error) }
    } else if matches!(error, DiskError::Newer { .. }) {
        OpenError::Newer { path, source: Box::new(error) }
    } else {
        OpenError::Disk { path, source: Box::new(error) }
    }
}

/// Opens the database and verifies the checksum of every page.
fn database(file: impl StorageBackend, unsynced: &Unsynced) -> Result<Database, DatabaseError> {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    builder.create_with_backend(Watched::new(file, unsynced.clone()))
}

/// Opens or creates a file that only its owner can read. The log holds internal names and addresses, and redb
/// would use the umask's default.
fn private(path: &Path) -> Result<File, StorageError> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).read(true);
    place::private(&mut options).open(path).map_err(StorageError::Io)
}

/// Locks a separate lock file. redb locks the database file too, but releases that lock whenever a full disk
/// forces it to reopen.
fn lock(dir: &Path, path: &Path) -> Result<File, OpenError> {
    let open = || place::private(OpenOptions::new().create(true).append(true)).open(dir.join(LOCK));
    let unusable = |source| OpenError::Folder { path: dir.to_owned(), source };
    let file = open().map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenError::InUse { path: path.to_owned() }),
        Err(TryLockError::Error(source)) => Err(unusable(source)),
    }
}

fn begin(db: &Database) -> Result<redb::WriteTransaction, redb::Error> {
    let mut txn = db.begin_write()?;
    txn.set_two_phase_commit(true);
    Ok(txn)
}

fn transact<'a>(db: &Database, steps: impl Iterator<Item = &'a Step>) -> Result<(), redb::Error> {
    let txn = begin(db)?;
    {
        let mut log = txn.open_table(LOG)?;
        let mut meta = txn.open_table(META)?;
        for step in steps {
            match step {
                Step::Vote(vote) => drop(meta.insert(VOTE, vote.as_slice())?),
                Step::Append(entries) => {
                    for (index, entry) in entries {
                        log.insert(index, entry.as_slice())?;
                    }
                }
                Step::Truncate(from) => log.retain_in::<u64, _>(*from.., |_, _| false)?,
                Step::Purge { index, log_id } => {
                    log.retain_in::<u64, _>(..=*index, |_, _| false)?;
                    meta.insert(PURGED, log_id.as_slice())?;
                }
                Step::Snapshot(saved, _) => {
                    meta.insert(SNAPSHOT_META, saved.head.as_slice())?;
                    meta.insert(SNAPSHOT_DATA, saved.data.as_ref())?;
                }
                Step::Committed(log_id) => drop(meta.insert(COMMITTED, log_id.as_slice())?),
                Step::Owner(owner) => drop(meta.insert(OWNER, owner.as_slice())?),
                Step::Said(said) => drop(meta.insert(SAID, said.as_slice())?),
            }
        }
    }
    txn.commit()?;
    Ok(())
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether an I/O error means that the file is truncated or is not a database.
fn is_damaged_file(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
}

/// Serializes a value as JSON. This fails only because of a bug, and `what` names the value in the error.
pub(super) fn json<T: Serialize>(what: &str, value: &T) -> Result<Vec<u8>, DiskError> {
    serde_json::to_vec(value).map_err(|source| DiskError::Format { what: format!("`{what}`"), source })
}

pub(super) fn from_json<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, DiskError> {
    serde_json::from_slice(bytes).map_err(|source| {
        let what = format!("`{what}`");
        if source.is_data() { DiskError::Newer { what, source } } else { DiskError::Format { what, source } }
    })
}

#[cfg(test)]
mod tests {
    use super::{super::FILE, *};

    #[test]
    fn nobody_else_opens_the_log_while_its_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let mut disk = Disk::open(dir.path(), &path).unwrap();
        // Simulates a write that found no space.
        disk.db = None;
        let second = Disk::open(dir.path(), &path);
        assert!(matches!(second, Err(OpenError::InUse { .. })), "{second:?}");
        drop(disk);
        Disk::open(dir.path(), &path).unwrap();
    }
}
