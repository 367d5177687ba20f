//! The Raft log. Reads are served from memory, and writes go through the [`LogWriter`].

use std::{collections::BTreeMap, fmt::Debug, ops::RangeBounds, sync::Arc, time::Duration};

use openraft::{
    ErrorSubject, ErrorVerb, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::Mutex;

use warren_core::{id::AgentId, state::Level};

use super::{
    disk::{DiskError, Loaded, Owner, Step, json},
    failed,
    writer::Writer,
};
use crate::{
    fence::Mark,
    raft::{Entry, LogId, StorageError, Types, Vote, agent},
    said::Said,
    terms::term,
};

/// Maximum total size of the entries in one `AppendEntries` RPC, in bytes. A larger entry is sent alone.
const MESSAGE_BYTES: usize = 4 << 20;

/// A handle to the Raft log. Clones share one log.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    /// Serializes writes of the header and the trust data.
    owning: Arc<tokio::sync::Mutex<()>>,
    writer: Writer,
}

/// The in-memory copy of the log. An entry is added here before its append returns.
#[derive(Debug)]
struct Memory {
    entries: BTreeMap<u64, (Entry, usize)>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    owner: Owner,
    said: Said,
    /// The group's later epoch, once this member is fenced.
    superseded: Option<u64>,
}

impl Memory {
    fn is_used(&self) -> bool {
        self.purged.is_some() || !self.entries.is_empty()
    }
}

impl LogStore {
    pub(super) fn new(loaded: Loaded, owner: Owner, writer: Writer) -> Self {
        let Loaded { vote, purged, committed, log: entries, said, .. } = loaded;
        let memory = Memory { entries, purged, vote, committed, owner, said, superseded: None };
        Self { memory: Arc::new(Mutex::new(memory)), owning: Arc::default(), writer }
    }

    /// Returns whether this member has ever stored a log entry.
    pub(crate) fn is_used(&self) -> bool {
        self.memory.lock().is_used()
    }

    /// Returns the log's ID and epoch. The epoch is 0 while the log is empty.
    pub(crate) fn mark(&self) -> Mark {
        let memory = self.memory.lock();
        let epoch = match memory.owner.epoch {
            0 => u64::from(memory.is_used()),
            recovered => recovered,
        };
        Mark { epoch, log: memory.owner.log }
    }

    /// Durably adopts the epoch of the leader that sends the first entries. Does nothing if the log has an
    /// epoch.
    pub(crate) async fn adopt(&self, epoch: u64) -> Result<(), Arc<DiskError>> {
        if epoch <= 1 || self.mark().epoch > 0 {
            return Ok(());
        }
        self.own(|owner| Owner { epoch, ..owner }).await?;
        tracing::info!(epoch, "switching to a new epoch because the group was recovered");
        Ok(())
    }

    /// Persists the group's feature level, so that versions that do not support it refuse to open the log.
    pub(crate) async fn keep_level(&self, level: Level) -> Result<(), Arc<DiskError>> {
        if self.memory.lock().owner.level >= level {
            return Ok(());
        }
        self.own(|owner| Owner { level, ..owner }).await
    }

    async fn own(&self, change: impl FnOnce(Owner) -> Owner) -> Result<(), Arc<DiskError>> {
        let _owning = self.owning.lock().await;
        let owner = change(self.memory.lock().owner.clone());
        self.writer.durable(Step::Owner(owner.bytes().map_err(Arc::new)?)).await?;
        self.memory.lock().owner = owner;
        Ok(())
    }

    /// Stops all writes, because `what` comes from a newer version and cannot be decoded.
    pub(crate) async fn give_up(&self, what: &str, source: serde_json::Error) {
        let error = DiskError::Newer { what: what.to_owned(), source };
        // An error means that the writer has already stopped.
        let _ = self.writer.give_up(Arc::new(error)).await;
    }

    /// Returns the persisted trust data.
    pub(crate) fn said(&self) -> Said {
        self.memory.lock().said.clone()
    }

    /// Durably stores the trust data if it has changed. `read` runs under the write lock, so a concurrent
    /// call cannot store older data.
    pub(crate) async fn keep_said(&self, read: impl FnOnce() -> Said) -> Result<(), Arc<DiskError>> {
        let _owning = self.owning.lock().await;
        let said = read();
        if self.memory.lock().said == said {
            return Ok(());
        }
        let bytes = json("trust", &said).map_err(Arc::new)?;
        self.writer.durable(Step::Said(bytes)).await?;
        self.memory.lock().said = said;
        Ok(())
    }

    /// Returns the term of the last persisted vote.
    pub(crate) fn term(&self) -> u64 {
        self.memory.lock().vote.as_ref().map_or(0, term)
    }

    /// Returns the agent that this member last voted for or followed.
    pub(crate) fn chosen(&self) -> Option<AgentId> {
        self.memory.lock().vote.and_then(|vote| vote.leader_id().voted_for()).and_then(agent)
    }

    /// Marks this member as fenced by the group's `later` epoch, in memory only.
    pub(crate) fn supersede(&self, later: u64) {
        self.memory.lock().superseded = Some(later);
    }

    pub(crate) fn superseded(&self) -> Option<u64> {
        self.memory.lock().superseded
    }

    /// Persists that this member is fenced, so that it stays fenced after a restart.
    pub(crate) async fn keep_superseded(&self) -> Result<(), Arc<DiskError>> {
        let superseded = self.superseded();
        self.own(|owner| Owner { superseded, ..owner }).await
    }

    /// Returns the ID of the last entry, even if that entry has been compacted.
    pub(crate) fn last(&self) -> Option<LogId> {
        let memory = self.memory.lock();
        memory.entries.last_key_value().map(|(_, (entry, _))| entry.log_id).or(memory.purged)
    }

    /// Returns the index of the last entry that is known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.memory.lock().committed.map_or(0, |id| id.index)
    }

    /// Returns how long the current write has been running, or zero if there is none.
    pub(crate) fn busy_for(&self) -> Duration {
        self.writer.busy_for()
    }

    /// Returns the disk's recent write latency.
    pub(crate) fn pace(&self) -> Duration {
        self.writer.pace()
    }

    /// Returns why writes are paused or have stopped, if they are.
    pub(crate) fn trouble(&self) -> Option<Arc<str>> {
        self.writer.trouble()
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, StorageError> {
        Ok(self.memory.lock().entries.range(range).map(|(_, (entry, _))| entry.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        let (mut bytes, mut entries) = (0, Vec::new());
        for (_, (entry, length)) in self.memory.lock().entries.range(start..end) {
            bytes += length;
            if bytes > MESSAGE_BYTES && !entries.is_empty() {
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
        let last_log_id = self.last();
        Ok(LogState { last_purged_log_id: self.memory.lock().purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let told = |error| failed(ErrorSubject::Vote, ErrorVerb::Write, &error);
        let bytes = json("vote", vote).map_err(|e| told(Arc::new(e)))?;
        self.writer.durable(Step::Vote(bytes)).await.map_err(told)?;
        self.memory.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.memory.lock().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.memory.lock().committed = committed;
        let Some(log_id) = committed else { return Ok(()) };
        let told = |error| failed(ErrorSubject::Store, ErrorVerb::Write, &error);
        let bytes = json("committed", &log_id).map_err(|e| told(Arc::new(e)))?;
        self.writer.eventually(Step::Committed(bytes)).await.map_err(told)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.memory.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let told = |error| failed(ErrorSubject::Logs, ErrorVerb::Write, &error);
        let mut bytes = Vec::new();
        let mut read = Vec::new();
        for entry in entries {
            let encoded = json("entry", &entry).map_err(|e| told(Arc::new(e)))?;
            read.push((entry.log_id.index, (entry, encoded.len())));
            bytes.push(encoded);
        }
        let written = read.iter().map(|(index, _)| *index).zip(bytes).collect();
        self.memory.lock().entries.extend(read);
        self.writer.append(Step::Append(written), callback).await.map_err(told)
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.memory.lock().entries.split_off(&log_id.index);
        let told = |error: Arc<DiskError>| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error);
        self.writer.durable(Step::Truncate(log_id.index)).await.map_err(told)
    }

    /// Waits for the snapshot that replaces the entries, because openraft may call this before that snapshot
    /// is on disk.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let told = |error| failed(ErrorSubject::Log(log_id), ErrorVerb::Delete, &error);
        self.writer.covered(log_id.index).await.map_err(told)?;
        {
            let mut memory = self.memory.lock();
            memory.purged = Some(log_id);
            memory.entries = memory.entries.split_off(&(log_id.index + 1));
        }
        let bytes = json("purged", &log_id).map_err(|e| told(Arc::new(e)))?;
        self.writer.durable(Step::Purge { index: log_id.index, log_id: bytes }).await.map_err(told)
    }
}
