//! The redb database, with one table for log entries and one for metadata.

#![allow(clippy::disallowed_methods, reason = "blocking API")]

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File, OpenOptions, TryLockError},
    io,
    path::Path,
    sync::Arc,
};

use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, StorageError,
    TableDefinition,
    backends::{FileBackend, InMemoryBackend},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;
use warren_core::{
    config::feature_level::FeatureLevel,
    group::state::GroupState,
    id::{AgentId, GroupId},
};
use warren_identity::permissions;

use super::{
    fsync_failure_flag::{SyncFailedFlag, SyncTrackingBackend},
    snapshot::{EncodedSnapshot, VerifiedSnapshot},
};
use crate::{
    error::OpenLogError,
    raft::types::{LogEntry, LogId, Vote},
    trust::{
        persisted_gateway_trust::PersistedTrust,
        rpc_epoch_fence::{FIRST_EPOCH, LogIdentity, NO_EPOCH},
    },
};

const LOG_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
/// Size of redb's page cache. The log is read from memory, so the cache only needs to hold one
/// transaction.
const CACHE_BYTES: usize = 2 << 20;
/// The newest file format that this version can read.
const MAX_FORMAT: u32 = BASE_FORMAT + FeatureLevel::NEWEST.number();
/// File format at the oldest feature level. Each later level adds one.
const BASE_FORMAT: u32 = 2;

/// Name of the file that stays locked while the log is open.
const LOCK_FILE: &str = "group.lock";

const HEADER_KEY: &str = "owner";
const VOTE_KEY: &str = "vote";
const PURGED_KEY: &str = "purged";
const COMMITTED_KEY: &str = "committed";
const TRUST_KEY: &str = "trust";
const FALLBACK_KEY: &str = "fallback";
const SNAPSHOT_META_KEY: &str = "snapshot-meta";
const SNAPSHOT_DATA_KEY: &str = "snapshot-data";

/// An error reading or writing the database.
#[derive(Debug, Error)]
pub(crate) enum DiskError {
    #[error("failed to read or write the Raft log")]
    Database(#[from] redb::Error),
    /// The disk is full. The write had no effect, earlier writes are intact, and it can be retried.
    #[error("no disk space left for the Raft log")]
    Full(#[source] redb::Error),
    #[error("failed to decode {what} in the Raft log")]
    Format {
        what: String,
        source: serde_json::Error,
    },
    /// The data is well-formed JSON with a structure that this version does not know.
    #[error("{what} was written by a newer version of Warren; upgrade this agent")]
    NewerVersion {
        what: String,
        source: serde_json::Error,
    },
    #[error("the Raft snapshot is corrupt (checksum mismatch)")]
    ChecksumMismatch,
    #[error("the Raft log has a gap: entry {expected} is missing")]
    Gap { expected: u64 },
    #[error(
        "the Raft log was compacted through entry {purged}, but {}",
        snapshot.map_or("there is no snapshot".to_owned(), |index| format!("the snapshot ends at entry {index}"))
    )]
    MissingSnapshot { purged: u64, snapshot: Option<u64> },
    #[error("the Raft log is closed")]
    Closed,
}

impl DiskError {
    pub(crate) const fn needs_upgrade(&self) -> bool {
        matches!(self, Self::NewerVersion { .. })
    }

    /// Returns whether the stored data is corrupt, as opposed to inaccessible or too new.
    pub(super) fn is_corruption(&self) -> bool {
        match self {
            Self::Database(redb::Error::Corrupted(_)) => true,
            Self::Database(redb::Error::Io(error)) => is_corrupt_file(error),
            Self::Database(_) | Self::Full(_) | Self::NewerVersion { .. } | Self::Closed => false,
            Self::Format { .. }
            | Self::ChecksumMismatch
            | Self::Gap { .. }
            | Self::MissingSnapshot { .. } => true,
        }
    }
}

/// One write operation on the database.
#[derive(Debug)]
pub(super) enum WriteOp {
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
    Snapshot(EncodedSnapshot, Option<u64>),
    Committed(Vec<u8>),
    Header(Vec<u8>),
    Trust(Vec<u8>),
    /// Stores or deletes the fallback state.
    Fallback(Option<Vec<u8>>),
    /// Deletes everything.
    Clear,
}

/// The full contents of the database.
#[derive(Debug, Default)]
pub(super) struct DatabaseContents {
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// By index.
    pub(super) log: BTreeMap<u64, CachedEntry>,
    pub(super) snapshot: Option<VerifiedSnapshot>,
    pub(super) trust: PersistedTrust,
    pub(super) fallback: Option<Arc<GroupState>>,
}

/// A log entry in memory.
#[derive(Debug)]
pub(super) struct CachedEntry {
    pub(super) entry: LogEntry,
    /// The entry's size on disk, in bytes.
    pub(super) encoded_len: usize,
}

/// The open database. Each transaction uses two-phase commit, syncing its data before its commit
/// record. A commit torn by power loss is therefore never accepted, and committed data that fails
/// its checksum is corrupt.
pub(super) struct RaftDatabase {
    /// `None` after a failed write, until the next write reopens the file.
    db: Option<Database>,
    open: Opener,
    sync_failed: SyncFailedFlag,
    /// The lock file that keeps other processes from opening the database. It is released after the
    /// database is closed.
    _lock: Option<File>,
}

type Opener = Box<dyn Fn() -> Result<Database, DatabaseError> + Send>;

/// Identifies the log's owner, epoch and file format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LogHeader {
    pub(super) format: u32,
    pub(super) group: GroupId,
    pub(super) agent: AgentId,
    /// The log's random ID, chosen when the log was created.
    pub(super) log_id: u64,
    /// The epoch of the last recovery, or 0 if the group was never recovered.
    pub(super) epoch: u64,
    /// The term of the leader whose log this member began to copy after deleting its own entries,
    /// or 0. Until the log reaches that term, it may lack committed entries, so the member does not
    /// vote.
    #[serde(default)]
    pub(super) resync_term: u64,
    /// The group's feature level.
    #[serde(default)]
    pub(super) level: FeatureLevel,
}

impl LogHeader {
    pub(super) fn new(group: GroupId, agent: AgentId, log_id: u64) -> Self {
        let level = FeatureLevel::OLDEST;
        Self {
            format: BASE_FORMAT,
            group,
            agent,
            log_id,
            epoch: 0,
            resync_term: 0,
            level,
        }
    }

    /// Returns the log's ID and epoch. The epoch is 0 until the log has entries or has adopted an
    /// epoch.
    pub(super) fn identity(&self, has_entries: bool) -> LogIdentity {
        let earliest = if has_entries { FIRST_EPOCH } else { NO_EPOCH };
        LogIdentity {
            epoch: self.epoch.max(earliest),
            log_id: self.log_id,
        }
    }

    /// Serializes the header. The format number follows the feature level, so that versions that do
    /// not support the level refuse to open the log.
    pub(super) fn to_json(&self) -> Result<Vec<u8>, DiskError> {
        let format = BASE_FORMAT + self.level.number();
        to_json(
            HEADER_KEY,
            &Self {
                format,
                ..self.clone()
            },
        )
    }
}

impl RaftDatabase {
    pub(super) fn open(dir: &Path, path: &Path) -> Result<Self, OpenLogError> {
        fs::create_dir_all(dir).map_err(|source| directory_error(dir, source))?;
        let lock_file = acquire_lock_file(dir, path)?;

        let sync_failed = SyncFailedFlag::default();
        let file = path.to_owned();
        let flag = sync_failed.clone();
        let open =
            Box::new(move || open_database(FileBackend::new(open_private_file(&file)?), &flag));
        let opened = Self::open_and_create_tables(open, sync_failed);

        // Sync the directory too, or a power loss could drop the new file and the whole log with
        // it. On Windows, the first transaction has already flushed the name along with the file.
        if cfg!(unix) {
            permissions::sync_dir_entry(path).map_err(|source| directory_error(dir, source))?;
        }

        match opened {
            Ok(disk) => Ok(Self {
                _lock: Some(lock_file),
                ..disk
            }),
            Err(DiskError::Database(redb::Error::DatabaseAlreadyOpen)) => {
                Err(OpenLogError::InUse {
                    path: path.to_owned(),
                })
            }
            Err(error) => Err(to_open_error(path, error)),
        }
    }

    /// Opens a copy of a database file in memory. redb writes to every file that it opens, and must
    /// repair one that was not closed.
    pub(super) fn from_bytes(bytes: Vec<u8>) -> Result<Self, DiskError> {
        let open = Box::new(move || {
            let copy = InMemoryBackend::new();
            copy.set_len(bytes.len() as u64)
                .and_then(|()| copy.write(0, &bytes))
                .map_err(StorageError::from)?;
            open_database(copy, &SyncFailedFlag::default())
        });
        Self::open_and_create_tables(open, SyncFailedFlag::default())
    }

    #[cfg(test)]
    pub(super) fn with_backend(backend: impl StorageBackend + Clone) -> Result<Self, DiskError> {
        let sync_failed = SyncFailedFlag::default();
        let flag = sync_failed.clone();
        Self::open_and_create_tables(
            Box::new(move || open_database(backend.clone(), &flag)),
            sync_failed,
        )
    }

    fn open_and_create_tables(
        open: Opener,
        sync_failed: SyncFailedFlag,
    ) -> Result<Self, DiskError> {
        let db = open().map_err(redb::Error::from)?;
        let txn = begin_transaction(&db)?;
        txn.open_table(LOG_TABLE).map_err(redb::Error::from)?;
        txn.open_table(META_TABLE).map_err(redb::Error::from)?;
        txn.commit().map_err(redb::Error::from)?;
        Ok(Self {
            db: Some(db),
            open,
            sync_failed,
            _lock: None,
        })
    }

    /// Writes the header of a new log, or checks that an existing log has a supported format and
    /// belongs to this agent.
    pub(super) fn init_or_check_header(
        &mut self,
        path: &Path,
        my_group: GroupId,
        me: AgentId,
    ) -> Result<LogHeader, OpenLogError> {
        let stored = self
            .read_json::<LogHeader>(HEADER_KEY)
            .map_err(|error| to_open_error(path, error))?;
        let Some(header) = stored else {
            let header = LogHeader::new(my_group, me, rand::random_range(1..=u64::MAX));
            let bytes = header
                .to_json()
                .map_err(|error| to_open_error(path, error))?;
            self.write([WriteOp::Header(bytes)].iter())
                .map_err(|error| to_open_error(path, error))?;
            return Ok(header);
        };

        if !(BASE_FORMAT..=MAX_FORMAT).contains(&header.format) {
            return Err(OpenLogError::UnsupportedFormat {
                path: path.to_owned(),
                found: header.format,
                supported: MAX_FORMAT,
            });
        }
        if header.group != my_group || header.agent != me {
            return Err(OpenLogError::WrongOwner {
                path: path.to_owned(),
                agent: header.agent,
                group: header.group,
                me,
                my_group,
            });
        }

        Ok(header)
    }

    pub(super) fn load(&self) -> Result<DatabaseContents, DiskError> {
        let log = self.read_log()?;
        let snapshot = self.read_snapshot()?;
        let purged = self.read_json(PURGED_KEY)?;
        check_no_entry_is_missing(&log, snapshot.as_ref(), purged)?;

        Ok(DatabaseContents {
            vote: self.read_json(VOTE_KEY)?,
            purged,
            committed: self.read_json(COMMITTED_KEY)?,
            log,
            snapshot,
            trust: self.read_json(TRUST_KEY)?.unwrap_or_default(),
            fallback: self.read_json::<GroupState>(FALLBACK_KEY)?.map(Arc::new),
        })
    }

    fn read_log(&self) -> Result<BTreeMap<u64, CachedEntry>, DiskError> {
        let txn = self.database()?.begin_read().map_err(redb::Error::from)?;
        let table = txn.open_table(LOG_TABLE).map_err(redb::Error::from)?;

        let mut log = BTreeMap::new();
        for item in table.iter().map_err(redb::Error::from)? {
            let (index, bytes) = item.map_err(redb::Error::from)?;
            let index = index.value();
            let bytes = bytes.value();
            let entry: LogEntry = from_json(&format!("entry {index}"), bytes)?;
            let encoded_len = bytes.len();
            log.insert(index, CachedEntry { entry, encoded_len });
        }
        Ok(log)
    }

    fn read_snapshot(&self) -> Result<Option<VerifiedSnapshot>, DiskError> {
        let header = self.read_raw(SNAPSHOT_META_KEY)?;
        let data = self.read_raw(SNAPSHOT_DATA_KEY)?;
        let (Some(header), Some(data)) = (header, data) else {
            return Ok(None);
        };

        let encoded = EncodedSnapshot {
            header,
            data: data.into(),
        };
        Ok(Some(encoded.verify()?))
    }

    /// Applies all operations in one transaction, which is durable when this returns. After
    /// [`DiskError::Full`], they can be retried. After any other error, the disk's contents are
    /// unknown.
    pub(super) fn write<'a>(
        &mut self,
        ops: impl Iterator<Item = &'a WriteOp>,
    ) -> Result<(), DiskError> {
        let opened = self
            .db
            .take()
            .map_or_else(|| (self.open)().map_err(redb::Error::from), Ok);
        let written = opened.and_then(|db| commit_ops(&db, ops).map(|()| db));
        match written {
            Ok(db) => {
                self.db = Some(db);
                Ok(())
            }
            Err(redb::Error::Io(error)) if is_disk_full(&error) && !self.sync_failed.is_set() => {
                Err(DiskError::Full(redb::Error::Io(error)))
            }
            Err(error) => Err(error.into()),
        }
    }

    fn database(&self) -> Result<&Database, DiskError> {
        self.db.as_ref().ok_or(DiskError::Closed)
    }

    pub(super) fn read_raw(&self, key: &str) -> Result<Option<Vec<u8>>, DiskError> {
        let txn = self.database()?.begin_read().map_err(redb::Error::from)?;
        let table = txn.open_table(META_TABLE).map_err(redb::Error::from)?;
        let stored = table.get(key).map_err(redb::Error::from)?;
        Ok(stored.map(|bytes| bytes.value().to_vec()))
    }

    fn read_json<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        self.read_raw(key)?
            .map(|bytes| from_json(key, &bytes))
            .transpose()
    }
}

impl fmt::Debug for RaftDatabase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftDatabase")
            .field("open", &self.db.is_some())
            .finish_non_exhaustive()
    }
}

/// Checks that the snapshot covers all purged entries, and that the log continues from the last of
/// them without a gap.
fn check_no_entry_is_missing(
    log: &BTreeMap<u64, CachedEntry>,
    snapshot: Option<&VerifiedSnapshot>,
    purged: Option<LogId>,
) -> Result<(), DiskError> {
    let snapshot_at = snapshot.and_then(VerifiedSnapshot::last_index);
    if let Some(LogId { index, .. }) = purged
        && snapshot_at < Some(index)
    {
        return Err(DiskError::MissingSnapshot {
            purged: index,
            snapshot: snapshot_at,
        });
    }

    let first = purged.map_or(0, |id| id.index + 1);
    for (expected, (index, cached)) in (first..).zip(log) {
        if *index != expected || cached.entry.log_id.index != expected {
            return Err(DiskError::Gap { expected });
        }
    }
    Ok(())
}

/// Converts a disk error to an [`OpenLogError`] that tells the operator what to do.
pub(super) fn to_open_error(path: &Path, error: DiskError) -> OpenLogError {
    let path = path.to_owned();
    if error.is_corruption() {
        OpenLogError::Corrupt {
            path,
            source: Box::new(error),
        }
    } else if error.needs_upgrade() {
        OpenLogError::NewerVersion {
            path,
            source: Box::new(error),
        }
    } else {
        OpenLogError::Disk {
            path,
            source: Box::new(error),
        }
    }
}

/// Opens the database and verifies the checksum of every page.
fn open_database(
    file: impl StorageBackend,
    sync_failed: &SyncFailedFlag,
) -> Result<Database, DatabaseError> {
    let mut builder = Database::builder();
    builder
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(true);
    builder.create_with_backend(SyncTrackingBackend::new(file, sync_failed.clone()))
}

/// Opens or creates a file that only its owner can read. The log holds internal names and
/// addresses, and redb would use the umask's default.
fn open_private_file(path: &Path) -> Result<File, StorageError> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).read(true);
    permissions::with_private_mode(&mut options)
        .open(path)
        .map_err(StorageError::Io)
}

/// Locks a separate lock file. redb locks the database file too, but releases that lock whenever a
/// full disk forces it to reopen.
fn acquire_lock_file(dir: &Path, path: &Path) -> Result<File, OpenLogError> {
    let mut options = OpenOptions::new();
    permissions::with_private_mode(&mut options)
        .create(true)
        .append(true);
    let file = options
        .open(dir.join(LOCK_FILE))
        .map_err(|source| directory_error(dir, source))?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(OpenLogError::InUse {
            path: path.to_owned(),
        }),
        Err(TryLockError::Error(source)) => Err(directory_error(dir, source)),
    }
}

fn directory_error(dir: &Path, source: io::Error) -> OpenLogError {
    OpenLogError::Directory {
        path: dir.to_owned(),
        source,
    }
}

fn begin_transaction(db: &Database) -> Result<redb::WriteTransaction, redb::Error> {
    let mut txn = db.begin_write()?;
    txn.set_two_phase_commit(true);
    Ok(txn)
}

fn commit_ops<'a>(
    db: &Database,
    ops: impl Iterator<Item = &'a WriteOp>,
) -> Result<(), redb::Error> {
    let txn = begin_transaction(db)?;
    {
        let mut log = txn.open_table(LOG_TABLE)?;
        let mut meta = txn.open_table(META_TABLE)?;
        for op in ops {
            match op {
                WriteOp::Vote(vote) => drop(meta.insert(VOTE_KEY, vote.as_slice())?),
                WriteOp::Append(entries) => {
                    for (index, entry) in entries {
                        log.insert(index, entry.as_slice())?;
                    }
                }
                WriteOp::Truncate(from) => log.retain_in(*from.., |_, _| false)?,
                WriteOp::Purge { index, log_id } => {
                    log.retain_in(..=*index, |_, _| false)?;
                    meta.insert(PURGED_KEY, log_id.as_slice())?;
                }
                WriteOp::Snapshot(saved, _) => {
                    meta.insert(SNAPSHOT_META_KEY, saved.header.as_slice())?;
                    meta.insert(SNAPSHOT_DATA_KEY, saved.data.as_ref())?;
                }
                WriteOp::Committed(log_id) => drop(meta.insert(COMMITTED_KEY, log_id.as_slice())?),
                WriteOp::Header(header) => drop(meta.insert(HEADER_KEY, header.as_slice())?),
                WriteOp::Trust(trust) => drop(meta.insert(TRUST_KEY, trust.as_slice())?),
                WriteOp::Fallback(Some(state)) => {
                    drop(meta.insert(FALLBACK_KEY, state.as_slice())?)
                }
                WriteOp::Fallback(None) => drop(meta.remove(FALLBACK_KEY)?),
                WriteOp::Clear => {
                    log.retain(|_, _| false)?;
                    meta.retain(|_, _| false)?;
                }
            }
        }
    }

    txn.commit()?;
    Ok(())
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns whether an I/O error means that the file is truncated or is not a database.
fn is_corrupt_file(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData
    )
}

/// Serializes a value as JSON. This fails only because of a bug, and `what` names the value in the
/// error.
pub(super) fn to_json<T: Serialize>(what: &str, value: &T) -> Result<Vec<u8>, DiskError> {
    serde_json::to_vec(value).map_err(|source| DiskError::Format {
        what: format!("`{what}`"),
        source,
    })
}

pub(super) fn from_json<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, DiskError> {
    serde_json::from_slice(bytes).map_err(|source| {
        let what = format!("`{what}`");
        if source.is_data() {
            DiskError::NewerVersion { what, source }
        } else {
            DiskError::Format { what, source }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::{super::DATABASE_FILE, *};

    #[test]
    fn log_stays_locked_while_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DATABASE_FILE);
        let mut disk = RaftDatabase::open(dir.path(), &path).unwrap();
        // Simulates a write that found no space.
        disk.db = None;
        let second = RaftDatabase::open(dir.path(), &path);
        assert!(
            matches!(second, Err(OpenLogError::InUse { .. })),
            "{second:?}"
        );
        drop(disk);
        RaftDatabase::open(dir.path(), &path).unwrap();
    }
}
