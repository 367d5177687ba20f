//! The Raft log. Reads are served from memory, and writes go through the [`LogWriter`].

use std::{collections::BTreeMap, fmt::Debug, ops::RangeBounds, sync::Arc, time::Duration};

use openraft::{
    ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::Mutex;

use warren_core::{group::state::FeatureLevel, id::AgentId};

use super::{
    database::{DatabaseContents, DiskError, LogHeader, WriteOp, to_json},
    to_storage_error,
    writer::LogWriter,
};
use crate::{
    raft::{
        divergence::contradicts_committed,
        types::{LogEntry, LogId, StorageError, Types, Vote, agent_id},
    },
    trust::{
        persisted_gateway_trust::PersistedTrust, rpc_epoch_fence::LogIdentity,
        term_check::vote_term,
    },
};

/// Maximum total size of the entries in one `AppendEntries` RPC, in bytes. A larger entry is sent
/// alone.
const MAX_APPEND_BYTES: usize = 4 << 20;

/// A handle to the Raft log. Clones share one log.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    cache: Arc<Mutex<LogCache>>,
    /// Serializes writes of the header and the trust data.
    metadata_lock: Arc<tokio::sync::Mutex<()>>,
    writer: LogWriter,
}

/// The in-memory copy of the log. An entry is added here before its append returns.
#[derive(Debug)]
struct LogCache {
    entries: BTreeMap<u64, (LogEntry, usize)>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    header: LogHeader,
    trust: PersistedTrust,
    /// The database holds a fallback state.
    has_fallback: bool,
}

impl LogCache {
    fn has_entries(&self) -> bool {
        self.purged.is_some() || !self.entries.is_empty()
    }
}

impl LogStore {
    pub(super) fn new(loaded: DatabaseContents, header: LogHeader, writer: LogWriter) -> Self {
        let DatabaseContents {
            vote,
            purged,
            committed,
            log: entries,
            trust,
            fallback,
            ..
        } = loaded;
        let cache = LogCache {
            entries,
            purged,
            vote,
            committed,
            header,
            trust,
            has_fallback: fallback.is_some(),
        };
        Self {
            cache: Arc::new(Mutex::new(cache)),
            metadata_lock: Arc::default(),
            writer,
        }
    }

    /// Returns whether this member has ever stored a log entry.
    pub(crate) fn has_entries(&self) -> bool {
        self.cache.lock().has_entries()
    }

    /// Returns the log's ID and epoch. The epoch is 0 while the log is empty.
    pub(crate) fn identity(&self) -> LogIdentity {
        let cache = self.cache.lock();
        cache.header.identity(cache.has_entries())
    }

    /// See [`LogHeader::resync_term`].
    pub(crate) fn resync_term(&self) -> u64 {
        self.cache.lock().header.resync_term
    }

    /// Keeps Raft from resuming a leadership that an earlier process won. Call this before Raft
    /// starts.
    ///
    /// That process may have written more entries than this log has, if the log is a copy or a
    /// backup. Leading in the same term would give different entries the same log ID.
    pub(crate) fn renounce_leadership(&self) {
        let mut cache = self.cache.lock();
        let me = cache.header.agent.number();
        if let Some(vote) = cache
            .vote
            .as_mut()
            .filter(|vote| vote.leader_id().voted_for() == Some(me))
        {
            vote.committed = false;
        }
    }

    /// Returns whether a leader with `vote` has `entries` that contradict this member's committed
    /// ones. A deposed leader never does, because Raft ignores it.
    pub(crate) fn has_diverged_from(
        &self,
        vote: &Vote,
        entries: impl IntoIterator<Item = LogId>,
    ) -> bool {
        let cache = self.cache.lock();
        let is_current = cache.vote.is_none_or(|own| *vote >= own);
        let Some(committed) = cache.committed.max(cache.purged).filter(|_| is_current) else {
            return false;
        };
        entries.into_iter().any(|theirs| {
            let own = cache
                .entries
                .get(&theirs.index)
                .map(|(entry, _)| entry.log_id);
            contradicts_committed(
                theirs,
                committed,
                own.or(cache.purged.filter(|id| id.index == theirs.index)),
            )
        })
    }

    /// Durably adopts the epoch of the leader that sends the first entries. Does nothing if the log
    /// has an epoch.
    pub(crate) async fn adopt_epoch(&self, epoch: u64) -> Result<(), Arc<DiskError>> {
        if epoch <= 1 || self.identity().epoch > 0 {
            return Ok(());
        }
        self.update_header(|header| LogHeader { epoch, ..header })
            .await?;
        tracing::info!(epoch, "adopted the group's epoch");
        Ok(())
    }

    /// Persists the group's feature level, so that versions that do not support it refuse to open
    /// the log.
    pub(crate) async fn save_feature_level(
        &self,
        level: FeatureLevel,
    ) -> Result<(), Arc<DiskError>> {
        if self.cache.lock().header.level >= level {
            return Ok(());
        }
        self.update_header(|header| LogHeader { level, ..header })
            .await
    }

    async fn update_header(
        &self,
        change: impl FnOnce(LogHeader) -> LogHeader,
    ) -> Result<(), Arc<DiskError>> {
        let _guard = self.metadata_lock.lock().await;
        let header = change(self.cache.lock().header.clone());
        self.writer
            .write_and_sync(WriteOp::Header(header.to_json()?))
            .await?;
        self.cache.lock().header = header;
        Ok(())
    }

    /// Makes all later writes fail, because the leader sent data from a newer version that cannot
    /// be decoded. `what` names that data in the error.
    pub(crate) async fn stop_on_newer_data(&self, what: &str, source: serde_json::Error) {
        let error = DiskError::NewerVersion {
            what: what.to_owned(),
            source,
        };
        // An error means that the writer has already stopped.
        let _ = self.writer.fail_later_writes(Arc::new(error)).await;
    }

    /// Simulates a disk failure: every later write fails.
    #[cfg(test)]
    pub(crate) async fn fail_disk(&self) {
        self.writer.close().await;
    }

    /// Returns the persisted trust data.
    pub(crate) fn persisted_trust(&self) -> PersistedTrust {
        self.cache.lock().trust.clone()
    }

    /// Durably stores the revocations and gateway keys that `read` returns, if they have changed.
    /// `read` runs under a lock, so a concurrent call cannot store older data.
    pub(crate) async fn save_trust(
        &self,
        read: impl FnOnce() -> PersistedTrust,
    ) -> Result<(), Arc<DiskError>> {
        let _guard = self.metadata_lock.lock().await;
        let trust = read();
        if self.cache.lock().trust == trust {
            return Ok(());
        }
        let bytes = to_json("trust", &trust)?;
        self.writer.write_and_sync(WriteOp::Trust(bytes)).await?;
        self.cache.lock().trust = trust;
        Ok(())
    }

    /// Returns the term of the last persisted vote.
    pub(crate) fn term(&self) -> u64 {
        self.cache.lock().vote.as_ref().map_or(0, vote_term)
    }

    /// Returns the agent that this member last voted for or followed.
    pub(crate) fn voted_for(&self) -> Option<AgentId> {
        self.cache
            .lock()
            .vote
            .and_then(|vote| vote.leader_id().voted_for())
            .and_then(agent_id)
    }

    /// Deletes the fallback state from the disk, if it is there.
    pub(crate) async fn delete_fallback(&self) -> Result<(), Arc<DiskError>> {
        if self.cache.lock().has_fallback {
            self.writer.write_and_sync(WriteOp::Fallback(None)).await?;
            self.cache.lock().has_fallback = false;
        }
        Ok(())
    }

    /// Returns the ID of the last entry, even if that entry has been compacted.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        let cache = self.cache.lock();
        cache
            .entries
            .last_key_value()
            .map(|(_, (entry, _))| entry.log_id)
            .or(cache.purged)
    }

    /// Returns the index of the last entry that is known to be committed.
    pub(crate) fn commit_index(&self) -> u64 {
        self.cache.lock().committed.map_or(0, |id| id.index)
    }

    /// If the entries up to `applied` take more than `max_bytes`, returns the last one to purge. A
    /// quarter of the limit remains, for followers that lag slightly.
    pub(crate) fn purge_point(&self, applied: u64, max_bytes: usize) -> Option<u64> {
        let mut bytes = 0;
        let mut last_to_purge = None;
        for (index, (_, length)) in self.cache.lock().entries.range(..=applied).rev() {
            bytes += length;
            if bytes > max_bytes / 4 {
                last_to_purge.get_or_insert(*index);
            }
            if bytes > max_bytes {
                return last_to_purge;
            }
        }
        None
    }

    /// Returns how long the current write has been running, or zero if there is none.
    pub(crate) fn current_write_duration(&self) -> Duration {
        self.writer.current_write_duration()
    }

    /// Returns the disk's recent write latency.
    pub(crate) fn write_latency(&self) -> Duration {
        self.writer.write_latency()
    }

    /// Returns why writes are paused or have stopped, if they are.
    pub(crate) fn write_failure(&self) -> Option<Arc<str>> {
        self.writer.write_failure()
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<LogEntry>, StorageError> {
        Ok(self
            .cache
            .lock()
            .entries
            .range(range)
            .map(|(_, (entry, _))| entry.clone())
            .collect())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for (_, (entry, length)) in self.cache.lock().entries.range(start..end) {
            bytes += length;
            if bytes > MAX_APPEND_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let last_log_id = self.last_log_id();
        Ok(LogState {
            last_purged_log_id: self.cache.lock().purged,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let storage_error = |error| to_storage_error(ErrorSubject::Vote, ErrorVerb::Write, &error);
        let bytes = to_json("vote", vote).map_err(|e| storage_error(Arc::new(e)))?;
        self.writer
            .write_and_sync(WriteOp::Vote(bytes))
            .await
            .map_err(storage_error)?;
        self.cache.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.cache.lock().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.cache.lock().committed = committed;
        let Some(log_id) = committed else {
            return Ok(());
        };
        let storage_error = |error| to_storage_error(ErrorSubject::Store, ErrorVerb::Write, &error);
        let bytes = to_json("committed", &log_id).map_err(|e| storage_error(Arc::new(e)))?;
        self.writer
            .write_in_background(WriteOp::Committed(bytes))
            .await
            .map_err(storage_error)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.cache.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let storage_error = |error| to_storage_error(ErrorSubject::Logs, ErrorVerb::Write, &error);
        let mut bytes = Vec::new();
        let mut read = Vec::new();
        for entry in entries {
            let encoded = to_json("entry", &entry).map_err(|e| storage_error(Arc::new(e)))?;
            read.push((entry.log_id.index, (entry, encoded.len())));
            bytes.push(encoded);
        }
        let written = read.iter().map(|(index, _)| *index).zip(bytes).collect();
        self.cache.lock().entries.extend(read);
        self.writer
            .append(WriteOp::Append(written), callback)
            .await
            .map_err(storage_error)
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.cache.lock().entries.split_off(&log_id.index);
        let storage_error = |error: Arc<DiskError>| {
            to_storage_error(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error)
        };
        self.writer
            .write_and_sync(WriteOp::Truncate(log_id.index))
            .await
            .map_err(storage_error)
    }

    /// Deletes the entries up to and including `log_id`. First waits until the snapshot that
    /// replaces them is on disk, because openraft may call this earlier.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let storage_error =
            |error| to_storage_error(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error);
        self.writer
            .wait_for_snapshot(log_id.index)
            .await
            .map_err(storage_error)?;
        {
            let mut cache = self.cache.lock();
            cache.purged = Some(log_id);
            cache.entries = cache.entries.split_off(&(log_id.index + 1));
        }
        let bytes = to_json("purged", &log_id).map_err(|e| storage_error(Arc::new(e)))?;
        let purge = WriteOp::Purge {
            index: log_id.index,
            log_id: bytes,
        };
        self.writer
            .write_and_sync(purge)
            .await
            .map_err(storage_error)
    }
}
