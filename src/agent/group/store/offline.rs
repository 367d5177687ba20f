//! Reads and rewrites the database while Raft is not running. Each rewrite is one transaction, so a
//! crash leaves either the old log or the new one.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use openraft::Membership;
use warren_core::{
    group::state::GroupState,
    id::{AgentId, GroupId},
};

use super::{
    database::{self, DiskError, LogHeader, RaftDatabase, WriteOp, to_json},
    snapshot::VerifiedSnapshot,
    state_machine::AppliedState,
};
use crate::{
    error::OpenLogError,
    raft::types::{LeaderId, LocalLog, LogEntry, LogId, RaftNode, StoredMembership, Vote},
    trust::{persisted_gateway_trust::PersistedTrust, rpc_epoch_fence::LogIdentity},
};

/// A database that Raft is not using. No member can start on it while this value exists.
#[derive(Debug)]
pub(crate) struct OfflineLog {
    path: PathBuf,
    disk: RaftDatabase,
    header: LogHeader,
    pub(crate) stored: StoredRaftState,
}

/// The Raft state in a database.
#[derive(Debug)]
pub(crate) struct StoredRaftState {
    pub(crate) identity: LogIdentity,
    /// See [`LogHeader::resync_term`].
    pub(crate) resync_term: u64,
    pub(crate) trust: PersistedTrust,
    /// The state that the member served before it discarded its log, until the new log has caught
    /// up.
    pub(crate) fallback: Option<Arc<GroupState>>,
    snapshot: AppliedState,
    /// Entries after the snapshot.
    log: BTreeMap<u64, LogEntry>,
    pub(crate) last: Option<LogId>,
    vote: Option<Vote>,
    pub(crate) committed: u64,
}

impl StoredRaftState {
    pub(crate) fn local_log(&self, owner: AgentId) -> LocalLog {
        LocalLog {
            owner,
            instance: self.identity.log_id,
            resync_term: self.resync_term,
        }
    }

    /// Returns the state after applying the entries up to and including index `last`.
    pub(crate) fn replay(&self, last: u64) -> AppliedState {
        let mut replayed = self.snapshot.clone();
        for (_, entry) in self.log.range(..=last) {
            replayed.apply(entry.clone());
        }
        replayed
    }

    /// Returns the highest term that the member has seen.
    pub(crate) fn term(&self) -> u64 {
        self.vote
            .map_or(0, |vote| vote.leader_id.term)
            .max(self.last.map_or(0, |last| last.leader_id.term))
    }
}

impl OfflineLog {
    pub(super) fn load(
        mut disk: RaftDatabase,
        path: PathBuf,
        group: GroupId,
        me: AgentId,
    ) -> Result<Self, OpenLogError> {
        let header = disk.init_or_check_header(&path, group, me)?;
        let mut loaded = disk
            .load()
            .map_err(|error| database::to_open_error(&path, error))?;

        let snapshot = loaded
            .snapshot
            .as_ref()
            .map(AppliedState::from_snapshot)
            .unwrap_or_default();
        let last = loaded
            .log
            .last_key_value()
            .map(|(_, cached)| cached.entry.log_id)
            .max(loaded.purged)
            .max(snapshot.applied);
        let log = loaded
            .log
            .split_off(&snapshot.applied.map_or(0, |id| id.index + 1));

        let stored = StoredRaftState {
            identity: header.identity(last.is_some()),
            resync_term: header.resync_term,
            trust: loaded.trust,
            fallback: loaded.fallback,
            log: log
                .into_iter()
                .map(|(index, cached)| (index, cached.entry))
                .collect(),
            last,
            vote: loaded.vote,
            committed: loaded
                .committed
                .max(snapshot.applied)
                .map_or(0, |id| id.index),
            snapshot,
        };
        Ok(Self {
            path,
            disk,
            header,
            stored,
        })
    }

    /// Replaces the log with a snapshot of `state` in `epoch`. This member becomes the only voter,
    /// and the other `nodes` become learners. `nodes` must include this member.
    pub(crate) fn start_epoch(
        self,
        epoch: u64,
        state: &Arc<GroupState>,
        nodes: BTreeMap<u64, RaftNode>,
        trust: &PersistedTrust,
    ) -> Result<(), OpenLogError> {
        let me = self.header.agent.number();
        let term = self.stored.term().saturating_add(1);
        let index = self.stored.last.map_or(1, |last| last.index + 1);
        let last = LogId::new(LeaderId { term, node_id: me }, index);

        let membership =
            Membership::new(vec![[me].into()], nodes).map_err(|error| OpenLogError::Start {
                source: error.into(),
            })?;
        let membership = StoredMembership::new(Some(last), membership);

        let header = LogHeader {
            epoch,
            resync_term: 0,
            ..self.header
        };
        self.replace_log(&header, trust, || {
            let snapshot = VerifiedSnapshot::from_state(state, Some(last), &membership)?;
            Ok(vec![
                WriteOp::Vote(to_json("vote", &Vote::new(term, me))?),
                WriteOp::Snapshot(snapshot.encode()?, Some(index)),
                WriteOp::Purge {
                    index,
                    log_id: to_json("purged", &last)?,
                },
                WriteOp::Committed(to_json("committed", &last)?),
            ])
        })
    }

    /// Replaces the log with an empty one that has a new ID, so that the member must join as a
    /// learner.
    pub(crate) fn discard(
        self,
        fallback: &GroupState,
        trust: &PersistedTrust,
    ) -> Result<(), OpenLogError> {
        let log_id = rand::random_range(1..=u64::MAX);
        let header = LogHeader {
            log_id,
            epoch: 0,
            resync_term: 0,
            ..self.header
        };
        self.replace_log(&header, trust, || {
            Ok(vec![WriteOp::Fallback(Some(to_json("state", fallback)?))])
        })
    }

    /// Deletes all entries, so that the leader of `term` sends its own. The member keeps its vote
    /// and its role, so it needs no membership change, for which the leader might have no quorum.
    pub(crate) fn delete_entries(
        self,
        term: u64,
        fallback: &GroupState,
        trust: &PersistedTrust,
    ) -> Result<(), OpenLogError> {
        let header = LogHeader {
            epoch: self.stored.identity.epoch,
            resync_term: term,
            ..self.header
        };
        let vote = self.stored.vote.unwrap_or(Vote::new(0, 0));
        self.replace_log(&header, trust, || {
            let fallback = WriteOp::Fallback(Some(to_json("state", fallback)?));
            Ok(vec![WriteOp::Vote(to_json("vote", &vote)?), fallback])
        })
    }

    fn replace_log(
        mut self,
        header: &LogHeader,
        trust: &PersistedTrust,
        contents: impl FnOnce() -> Result<Vec<WriteOp>, DiskError>,
    ) -> Result<(), OpenLogError> {
        let written = contents().and_then(|contents| {
            let header = header.to_json()?;
            let trust = to_json("trust", trust)?;
            let first = [
                WriteOp::Clear,
                WriteOp::Header(header),
                WriteOp::Trust(trust),
            ];
            self.disk.write(first.iter().chain(&contents))
        });
        written.map_err(|error| database::to_open_error(&self.path, error))
    }
}
