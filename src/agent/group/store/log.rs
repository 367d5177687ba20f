//! Raft's log: in memory for reading, on disk through the writer.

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

/// Most bytes of entries in one message to a follower, far below the message limit. A larger entry goes
/// alone.
const MESSAGE_BYTES: usize = 4 << 20;

/// Cheap to clone; all clones are one log.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    /// Held while the owner or the gateways' data is written.
    owning: Arc<tokio::sync::Mutex<()>>,
    writer: Writer,
}

/// Never behind the disk: an entry is here before its append returns.
#[derive(Debug)]
struct Memory {
    entries: BTreeMap<u64, (Entry, usize)>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    owner: Owner,
    said: Said,
    /// The group's later epoch, once this member is out.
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

    /// Whether this member has ever been part of a group.
    pub(crate) fn is_used(&self) -> bool {
        self.memory.lock().is_used()
    }

    /// The log's number and epoch. The epoch is 0 while the log is empty.
    pub(crate) fn mark(&self) -> Mark {
        let memory = self.memory.lock();
        let epoch = match memory.owner.epoch {
            0 => u64::from(memory.is_used()),
            recovered => recovered,
        };
        Mark { epoch, log: memory.owner.log }
    }

    /// Adopts the epoch of the member that sends the first entries. It is durable when this returns.
    pub(crate) async fn adopt(&self, epoch: u64) -> Result<(), Arc<DiskError>> {
        if epoch <= 1 || self.mark().epoch > 0 {
            return Ok(());
        }
        self.own(|owner| Owner { epoch, ..owner }).await?;
        tracing::info!(epoch, "switching to a new epoch because the group was recovered");
        Ok(())
    }

    /// Stores the group's feature level, so that programs that do not know this level refuse to open the log.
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

    /// Ends all writing: this program does not know `what` another member of the group holds.
    pub(crate) async fn give_up(&self, what: &str, source: serde_json::Error) {
        let error = DiskError::Newer { what: what.to_owned(), source };
        // An error means that the writing has ended already.
        let _ = self.writer.give_up(Arc::new(error)).await;
    }

    /// The gateways' data, as on disk.
    pub(crate) fn said(&self) -> Said {
        self.memory.lock().said.clone()
    }

    /// Stores the gateways' data, unless it is on disk already. It is durable when this returns. `read` gives
    /// the newest data.
    pub(crate) async fn keep_said(&self, read: impl FnOnce() -> Said) -> Result<(), Arc<DiskError>> {
        let _owning = self.owning.lock().await;
        let said = read();
        if self.memory.lock().said == said {
            return Ok(());
        }
        let bytes = json("said", &said).map_err(Arc::new)?;
        self.writer.durable(Step::Said(bytes)).await?;
        self.memory.lock().said = said;
        Ok(())
    }

    /// The last term that this member has stored.
    pub(crate) fn term(&self) -> u64 {
        self.memory.lock().vote.as_ref().map_or(0, term)
    }

    /// The agent that this member last followed or voted for.
    pub(crate) fn chosen(&self) -> Option<AgentId> {
        self.memory.lock().vote.and_then(|vote| vote.leader_id().voted_for()).and_then(agent)
    }

    /// Marks this member as out; `later` is the group's epoch.
    pub(crate) fn supersede(&self, later: u64) {
        self.memory.lock().superseded = Some(later);
    }

    pub(crate) fn superseded(&self) -> Option<u64> {
        self.memory.lock().superseded
    }

    /// Stores that this member is out, so that it stays out after a restart.
    pub(crate) async fn keep_superseded(&self) -> Result<(), Arc<DiskError>> {
        let superseded = self.superseded();
        self.own(|owner| Owner { superseded, ..owner }).await
    }

    /// The last entry, in the log or only in a snapshot.
    pub(crate) fn last(&self) -> Option<LogId> {
        let memory = self.memory.lock();
        memory.entries.last_key_value().map(|(_, (entry, _))| entry.log_id).or(memory.purged)
    }

    /// Index of the last entry that is known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.memory.lock().committed.map_or(0, |id| id.index)
    }

    /// How long the current write has taken so far.
    pub(crate) fn busy_for(&self) -> Duration {
        self.writer.busy_for()
    }

    /// How long writes take.
    pub(crate) fn pace(&self) -> Duration {
        self.writer.pace()
    }

    /// Why nothing can be written, at the moment or permanently.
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

    /// Raft may ask for this before the snapshot that replaces the entries is on disk. So this waits for the
    /// snapshot.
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
