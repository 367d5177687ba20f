//! Access to a stopped agent's database, for [quorum recovery](crate::recover).

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use warren_core::{
    id::{AgentId, GroupId},
    state::GroupState,
};

use super::{
    DATABASE_FILE,
    database::{self, DiskError, LogHeader, RaftDatabase, WriteOp, to_json},
};
use crate::{
    error::OpenLogError,
    persisted_gateway_trust::PersistedTrust,
    raft_types::{LogEntry, LogId, StoredMembership, Vote},
    rpc_epoch_fence::LogIdentity,
};

/// The Raft database of a stopped agent. The agent cannot start while this value holds the database open.
#[derive(Debug)]
pub(crate) struct OfflineLog {
    disk: RaftDatabase,
    header: LogHeader,
    /// The snapshot's last entry, if the snapshot extends beyond the log.
    snapshot_end: Option<LogId>,
}

/// The Raft state that a stopped agent's database contains.
#[derive(Debug)]
pub(crate) struct StoredRaftState {
    pub(crate) identity: LogIdentity,
    pub(crate) superseded_by: Option<u64>,
    pub(crate) trust: PersistedTrust,
    /// The state as of the last snapshot.
    pub(crate) state: Arc<GroupState>,
    pub(crate) membership: StoredMembership,
    /// Entries after the snapshot.
    pub(crate) log: BTreeMap<u64, LogEntry>,
    pub(crate) last: LogId,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: u64,
}

impl OfflineLog {
    pub(crate) fn open(
        dir: &Path,
        group: GroupId,
        me: AgentId,
    ) -> Result<(PathBuf, Self, StoredRaftState), OpenLogError> {
        let path = dir.join(DATABASE_FILE);
        let open_error = |error| database::to_open_error(&path, error);
        if !path.exists() {
            return Err(OpenLogError::NoLog { path });
        }
        let mut disk = RaftDatabase::open(dir, &path)?;
        let header = disk.init_or_check_header(&path, group, me)?;
        let mut loaded = disk.load().map_err(open_error)?;
        let snapshot = loaded.snapshot;
        let snapshot_at = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        let last = loaded.log.last_key_value().map(|(_, (entry, _))| entry.log_id).max(loaded.purged);
        let snapshot_end = snapshot_at.filter(|_| snapshot_at > last);
        let Some(last) = last.max(snapshot_at) else {
            return Err(OpenLogError::NoLog { path });
        };
        let log = loaded.log.split_off(&snapshot_at.map_or(0, |id| id.index + 1));
        let (state, membership) =
            snapshot.map(|snapshot| (snapshot.state, snapshot.meta.last_membership)).unwrap_or_default();
        let stored = StoredRaftState {
            identity: LogIdentity { epoch: header.epoch.max(1), log_id: header.log_id },
            superseded_by: header.superseded,
            trust: loaded.trust,
            state,
            membership,
            log: log.into_iter().map(|(index, (entry, _))| (index, entry)).collect(),
            last,
            vote: loaded.vote,
            committed: loaded.committed.max(snapshot_at).map_or(0, |id| id.index),
        };
        Ok((path, Self { disk, header, snapshot_end }, stored))
    }

    /// Appends `entries` as committed, and stores the new vote and epoch, in one transaction.
    pub(crate) fn write_recovery(
        &mut self,
        path: &Path,
        epoch: u64,
        vote: Vote,
        entries: &[LogEntry],
    ) -> Result<(), OpenLogError> {
        let header = LogHeader { epoch, superseded: None, ..self.header.clone() };
        let ops = || {
            let written = entries.iter().map(|entry| Ok((entry.log_id.index, to_json("entry", entry)?)));
            let mut ops = vec![
                WriteOp::Vote(to_json("vote", &vote)?),
                WriteOp::Append(written.collect::<Result<_, DiskError>>()?),
                WriteOp::Header(header.to_json()?),
            ];
            if let Some(end) = self.snapshot_end {
                // Otherwise there would be a gap between the log's last entry and the first new one.
                ops.insert(0, WriteOp::Purge { index: end.index, log_id: to_json("purged", &end)? });
            }
            if let Some(last) = entries.last() {
                ops.push(WriteOp::Committed(to_json("committed", &last.log_id)?));
            }
            Ok(ops)
        };
        let written = ops().and_then(|ops| self.disk.write(ops.iter()));
        written.map_err(|error| database::to_open_error(path, error))?;
        self.header = header;
        Ok(())
    }
}
