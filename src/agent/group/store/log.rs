//! The Raft log. Reads are served from memory, and writes go through the [`LogWriter`].

use std::{collections::BTreeMap, fmt::Debug, io, ops::RangeBounds, sync::Arc, time::Duration};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use warren_core::{config::feature_level::FeatureLevel, id::AgentId};

use super::{
    database::{CachedEntry, DatabaseContents, DiskError, LogHeader, WriteOp, to_json},
    writer::LogWriter,
};
use crate::{
    metrics::RAFT_ELECTIONS_TOTAL,
    raft::{
        divergence::contradicts_committed,
        types::{LogEntry, LogId, Types, Vote, agent_id},
    },
    trust::{
        persisted_gateway_trust::PersistedTrust,
        rpc_epoch_fence::{FIRST_EPOCH, LogIdentity, NO_EPOCH},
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

/// Entries that are waiting to be committed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitStall {
    /// How long they have been waiting without any being committed.
    pub(crate) duration: Duration,
    pub(crate) waiting_bytes: usize,
}

/// The in-memory copy of the log. An entry is added here before its append returns.
#[derive(Debug)]
struct LogCache {
    entries: BTreeMap<u64, CachedEntry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// When the vote or the commit index last changed, or the oldest uncommitted entry arrived.
    progress_at: Instant,
    header: LogHeader,
    trust: PersistedTrust,
    /// The database holds a fallback state.
    has_fallback: bool,
    /// Number of elections that this member has started since the log was opened.
    elections_started: u64,
}

impl LogCache {
    fn has_entries(&self) -> bool {
        self.purged.is_some() || !self.entries.is_empty()
    }

    fn has_uncommitted_entries(&self) -> bool {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        last > self.committed.map(|id| id.index)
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
            progress_at: Instant::now(),
            header,
            trust,
            has_fallback: fallback.is_some(),
            elections_started: 0,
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

    /// Returns the log's ID and epoch. The epoch is [`NO_EPOCH`] while the log is empty.
    pub(crate) fn identity(&self) -> LogIdentity {
        let cache = self.cache.lock();
        cache.header.identity(cache.has_entries())
    }

    /// See [`LogHeader::resync_term`].
    pub(crate) fn resync_term(&self) -> u64 {
        self.cache.lock().header.resync_term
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
        if !is_current {
            return false;
        }
        let Some(committed) = cache.committed.max(cache.purged) else {
            return false;
        };

        entries.into_iter().any(|theirs| {
            let own = cache
                .entries
                .get(&theirs.index)
                .map(|cached| cached.entry.log_id);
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
        // The first epoch is not stored, because any log with entries has at least that one.
        if epoch <= FIRST_EPOCH || self.identity().epoch != NO_EPOCH {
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
            .filter(|vote| vote_term(vote) > 0)
            .and_then(|vote| agent_id(vote.leader_id.node_id))
    }

    /// Counts an election if `vote` is this member's first vote for itself in a term. Every election
    /// begins with that, whether it follows a pre-vote or a leadership transfer.
    fn count_election(&self, vote: &Vote) {
        let mut cache = self.cache.lock();
        let me = cache.header.agent;
        let term = vote_term(vote);
        if vote.leader_id.node_id == me.number() && !vote.committed && term > 0 {
            cache.elections_started += 1;
            metrics::counter!(RAFT_ELECTIONS_TOTAL).increment(1);
            tracing::info!(agent = %me, term, "starting leader election");
        }
    }

    #[cfg(test)]
    pub(crate) fn elections_started(&self) -> u64 {
        self.cache.lock().elections_started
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
            .map(|(_, cached)| cached.entry.log_id)
            .or(cache.purged)
    }

    /// Returns the index of the last entry that is known to be committed.
    pub(crate) fn commit_index(&self) -> u64 {
        self.cache.lock().committed.map_or(0, |id| id.index)
    }

    /// Returns `None` if all entries are committed.
    pub(crate) fn commit_stall(&self) -> Option<CommitStall> {
        let cache = self.cache.lock();
        if !cache.has_uncommitted_entries() {
            return None;
        }

        let first = cache.committed.map_or(0, |id| id.index + 1);
        let lengths = cache
            .entries
            .range(first..)
            .map(|(_, cached)| cached.encoded_len);
        Some(CommitStall {
            duration: cache.progress_at.elapsed(),
            waiting_bytes: lengths.sum(),
        })
    }

    /// If the entries up to `applied` take more than `max_bytes`, returns the last one to purge. A
    /// quarter of the limit remains, for followers that lag slightly.
    pub(crate) fn purge_point(&self, applied: u64, max_bytes: usize) -> Option<u64> {
        let mut bytes = 0;
        let mut last_to_purge = None;
        for (index, cached) in self.cache.lock().entries.range(..=applied).rev() {
            bytes += cached.encoded_len;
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
    ) -> io::Result<Vec<LogEntry>> {
        Ok(self
            .cache
            .lock()
            .entries
            .range(range)
            .map(|(_, cached)| cached.entry.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.cache.lock().vote)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let mut bytes = 0;
        let mut entries = Vec::new();
        for (_, cached) in self.cache.lock().entries.range(start..end) {
            bytes += cached.encoded_len;
            if bytes > MAX_APPEND_BYTES && !entries.is_empty() {
                break;
            }
            entries.push(cached.entry.clone());
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let last_log_id = self.last_log_id();
        Ok(LogState {
            last_purged_log_id: self.cache.lock().purged,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.count_election(vote);
        let bytes = to_json("vote", vote).map_err(io::Error::other)?;
        self.writer
            .write_and_sync(WriteOp::Vote(bytes))
            .await
            .map_err(io::Error::other)?;
        let mut cache = self.cache.lock();
        cache.vote = Some(*vote);
        cache.progress_at = Instant::now();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        {
            let mut cache = self.cache.lock();
            cache.committed = committed;
            cache.progress_at = Instant::now();
        }
        let Some(log_id) = committed else {
            return Ok(());
        };
        let bytes = to_json("committed", &log_id).map_err(io::Error::other)?;
        self.writer
            .write_in_background(WriteOp::Committed(bytes))
            .await
            .map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.cache.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut written = Vec::new();
        let mut cached = Vec::new();
        for entry in entries {
            let index = entry.log_id.index;
            let encoded = to_json("entry", &entry).map_err(io::Error::other)?;
            let encoded_len = encoded.len();
            cached.push((index, CachedEntry { entry, encoded_len }));
            written.push((index, encoded));
        }

        {
            let mut cache = self.cache.lock();
            if !cache.has_uncommitted_entries() {
                cache.progress_at = Instant::now();
            }
            cache.entries.extend(cached);
        }

        self.writer
            .append(WriteOp::Append(written), callback)
            .await
            .map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first_deleted = last.map_or(0, |last| last.index + 1);
        self.cache.lock().entries.split_off(&first_deleted);
        self.writer
            .write_and_sync(WriteOp::Truncate(first_deleted))
            .await
            .map_err(io::Error::other)
    }

    /// Deletes the entries up to and including `log_id`. First waits until the snapshot that
    /// replaces them is on disk, because openraft may call this earlier.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.writer
            .wait_for_snapshot(log_id.index)
            .await
            .map_err(io::Error::other)?;

        {
            let mut cache = self.cache.lock();
            cache.purged = Some(log_id);
            cache.entries = cache.entries.split_off(&(log_id.index + 1));
        }

        let bytes = to_json("purged", &log_id).map_err(io::Error::other)?;
        let purge = WriteOp::Purge {
            index: log_id.index,
            log_id: bytes,
        };
        self.writer
            .write_and_sync(purge)
            .await
            .map_err(io::Error::other)
    }
}
