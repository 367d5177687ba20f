//! The Raft state machine. It lives in memory, and is rebuilt at startup from the last snapshot and
//! the log (Raft thesis, section 5.1).

use std::{io, sync::Arc};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::Mutex;
use tokio::sync::watch;
use warren_core::group::state::GroupState;

use super::{
    database::{DiskError, WriteOp},
    snapshot::{VerifiedSnapshot, decode_state},
    writer::LogWriter,
};
use crate::raft::types::{
    ApplyResult, LocalLog, LogEntry, LogId, RaftSnapshot, SnapshotMeta, StoredMembership, Types,
};

/// The group's state as of the last applied log entry. Applying an entry copies the state only if a
/// reader still holds the `Arc`.
#[derive(Debug, Clone, Default)]
pub(crate) struct AppliedState {
    pub(crate) state: Arc<GroupState>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembership>,
}

impl AppliedState {
    pub(super) fn from_snapshot(saved: &VerifiedSnapshot) -> Self {
        Self {
            state: saved.state.clone(),
            applied: saved.meta.last_log_id,
            membership: Arc::new(saved.meta.last_membership.clone()),
        }
    }

    pub(super) fn apply(&mut self, entry: LogEntry) -> ApplyResult {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => Some(Arc::make_mut(&mut self.state).apply(&proposal)),
            EntryPayload::Membership(membership) => {
                self.membership = Arc::new(StoredMembership::new(Some(entry.log_id), membership));
                None
            }
        }
    }

    /// Returns whether this state includes everything that was committed before the log was created
    /// or emptied.
    pub(crate) fn has_caught_up(&self, log: LocalLog) -> bool {
        log.is_admitted(self.applied, &self.membership)
    }
}

/// A handle to the state machine. Clones share one state.
#[derive(Debug, Clone)]
pub(crate) struct StateMachine {
    current: Arc<watch::Sender<AppliedState>>,
    snapshot: Arc<Mutex<Option<VerifiedSnapshot>>>,
    writer: LogWriter,
}

impl StateMachine {
    pub(super) fn new(snapshot: Option<VerifiedSnapshot>, writer: LogWriter) -> Self {
        let current = snapshot
            .as_ref()
            .map(AppliedState::from_snapshot)
            .unwrap_or_default();
        let snapshot = Arc::new(Mutex::new(snapshot));
        Self {
            current: Arc::new(watch::Sender::new(current)),
            snapshot,
            writer,
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<AppliedState> {
        self.current.subscribe()
    }

    /// Persists a snapshot and makes it the one that is sent to followers, unless a newer one
    /// exists.
    async fn save_snapshot(&self, snapshot: VerifiedSnapshot) -> Result<(), Arc<DiskError>> {
        let saved = snapshot.encode()?;
        self.writer
            .write_and_sync(WriteOp::Snapshot(saved, snapshot.last_index()))
            .await?;
        let mut stored = self.snapshot.lock();
        if stored
            .as_ref()
            .is_none_or(|stored| stored.last_index() <= snapshot.last_index())
        {
            *stored = Some(snapshot);
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let current = self.current.borrow();
        Ok((current.applied, current.membership.as_ref().clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut result = None;
            self.current
                .send_modify(|current| result = current.apply(entry));
            // Respond last, so that the proposer finds its change in the state.
            if let Some(responder) = responder {
                responder.send(result);
            }
        }
        Ok(())
    }

    /// Captures the current state. Entries can be applied while the builder works.
    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            machine: self.clone(),
            current: self.current.borrow().clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Bytes) -> io::Result<()> {
        let state = match decode_state(&data).map_err(Arc::new) {
            Ok(state) => Arc::new(state),
            Err(error) => {
                // Fail the purge that is already waiting for this snapshot.
                self.writer
                    .fail_later_writes(error.clone())
                    .await
                    .map_err(io::Error::other)?;
                return Err(io::Error::other(error));
            }
        };

        let installed = VerifiedSnapshot {
            meta: meta.clone(),
            state,
            data,
        };
        let applied = AppliedState::from_snapshot(&installed);

        self.save_snapshot(installed)
            .await
            .map_err(io::Error::other)?;
        self.current.send_replace(applied);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        let stored = self.snapshot.lock();
        Ok(stored.as_ref().map(VerifiedSnapshot::to_raft_snapshot))
    }
}

/// Builds one snapshot from a captured state.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    machine: StateMachine,
    current: AppliedState,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let AppliedState {
            state,
            applied,
            membership,
        } = &self.current;
        let snapshot =
            VerifiedSnapshot::from_state(state, *applied, membership).map_err(io::Error::other)?;
        let raft_snapshot = snapshot.to_raft_snapshot();
        self.machine
            .save_snapshot(snapshot)
            .await
            .map_err(io::Error::other)?;
        Ok(raft_snapshot)
    }
}
