//! Tests of the Raft store, including the storage test suite of openraft.

mod compaction;
mod corruption;
pub(super) mod crash;
mod newer_version;
mod snapshot_install;

use futures_util::{Stream, stream};
use openraft::{
    EntryPayload, RaftLogReader, RaftSnapshotBuilder, StorageError, Vote,
    storage::{EntryResponder, RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;
use warren_core::group::state::{GroupCommand, Proposal, RequestId};

use super::*;
use crate::raft::types::{LogEntry, LogId, Types};

const GROUP: GroupId = GroupId::from_random(1);
const ME: AgentId = AgentId::from_random(2);

/// Builds stores for openraft's suite. The suite purges without taking snapshots, so they act as if
/// a snapshot covered every entry.
struct TempStoreBuilder;

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DATABASE_FILE);
        let mut disk = RaftDatabase::open(dir.path(), &path).unwrap();
        let header = disk.init_or_check_header(&path, GROUP, ME).unwrap();
        let writer = LogWriter::spawn(disk, Some(u64::MAX)).unwrap();
        let log = LogStore::new(
            database::DatabaseContents::default(),
            header,
            writer.clone(),
        );
        Ok((dir, log, StateMachine::new(None, writer)))
    }
}

#[tokio::test]
async fn openraft_storage_suite_passes() {
    Box::pin(Suite::test_all(TempStoreBuilder)).await.unwrap();
}

/// Returns entries in the form in which a follower applies them.
fn without_responders(
    entries: impl IntoIterator<Item = LogEntry>,
) -> impl Stream<Item = io::Result<EntryResponder<Types>>> + Unpin {
    stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))
}

fn log_id_at(index: u64) -> LogId {
    openraft::testing::log_id::<Types>(1, ME.number(), index)
}

fn entry(index: u64) -> LogEntry {
    let command = GroupCommand::Join {
        member: AgentId::from_random(index + 1),
        name: format!("agent-{index}"),
        peer_address: "h:1".into(),
        version: "1".into(),
    };
    let proposal = Proposal {
        request: RequestId(u128::from(index)),
        at_ms: index,
        command,
    };
    LogEntry {
        log_id: log_id_at(index),
        payload: EntryPayload::Normal(proposal),
    }
}

/// Opens the store once the previous writer has released the file.
async fn reopen(dir: &TempDir) -> RaftStore {
    for _ in 0..3_000 {
        match open(dir.path(), GROUP, ME) {
            Ok(store) => return store,
            Err(OpenLogError::InUse { .. }) => {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await
            }
            Err(other) => panic!("{other}"),
        }
    }
    panic!("the file stays open");
}

#[tokio::test]
async fn acknowledged_writes_survive_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    assert!(!store.log.has_entries());
    let vote = Vote::new_committed(3, ME.number());
    store.log.save_vote(&vote).await.unwrap();
    store
        .log
        .blocking_append((0..=20).map(entry))
        .await
        .unwrap();
    store.log.truncate_after(Some(log_id_at(17))).await.unwrap();
    store
        .state_machine
        .apply(without_responders((0..=4).map(entry)))
        .await
        .unwrap();
    store
        .state_machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    store.log.purge(log_id_at(4)).await.unwrap();
    store.log.save_committed(Some(log_id_at(10))).await.unwrap();
    drop(store);

    let mut store = reopen(&dir).await;
    assert!(store.log.has_entries());
    assert_eq!(store.log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(
        store.log.read_committed().await.unwrap(),
        Some(log_id_at(10))
    );
    let state = store.log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(log_id_at(4)), Some(log_id_at(17)))
    );
    let entries = store.log.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries, (5..=17).map(entry).collect::<Vec<_>>());
}

#[tokio::test]
async fn snapshot_restores_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    store
        .state_machine
        .apply(without_responders((0..=5).map(entry)))
        .await
        .unwrap();
    let mut builder = store.state_machine.get_snapshot_builder().await;
    // Entries applied after the builder was created are not in the snapshot.
    store
        .state_machine
        .apply(without_responders([entry(6)]))
        .await
        .unwrap();
    let taken = builder.build_snapshot().await.unwrap();
    assert_eq!(taken.meta.last_log_id, Some(log_id_at(5)));
    store.writer.close().await;
    // Closing releases the file even though the old handles still exist.
    let mut again = open(dir.path(), GROUP, ME).unwrap();
    assert_eq!(
        again.state_machine.applied_state().await.unwrap().0,
        Some(log_id_at(5))
    );
    let current = again.state_machine.watch();
    assert_eq!(current.borrow().state.members.len(), 6);
    let offered = again
        .state_machine
        .get_current_snapshot()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (offered.meta, offered.snapshot),
        (taken.meta, taken.snapshot)
    );
    // Writes through the old handles fail.
    let error = store
        .log
        .save_vote(&Vote::new(9, 9))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("closed"), "{error}");
}

#[tokio::test]
async fn older_snapshot_does_not_replace_newer() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    store
        .state_machine
        .apply(without_responders([entry(0)]))
        .await
        .unwrap();
    let mut old = store.state_machine.get_snapshot_builder().await;
    store
        .state_machine
        .apply(without_responders([entry(1)]))
        .await
        .unwrap();
    store
        .state_machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    old.build_snapshot().await.unwrap();
    let kept = store
        .state_machine
        .get_current_snapshot()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(kept.meta.last_log_id, Some(log_id_at(1)));
    store.writer.close().await;
    let mut again = open(dir.path(), GROUP, ME).unwrap();
    assert_eq!(
        again.state_machine.applied_state().await.unwrap().0,
        Some(log_id_at(1))
    );
}

#[tokio::test]
async fn locked_foreign_or_corrupt_log_is_rejected() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path(), GROUP, ME).unwrap();
    assert!(matches!(
        open(dir.path(), GROUP, ME),
        Err(OpenLogError::InUse { .. })
    ));
    let mode = fs::metadata(dir.path().join(DATABASE_FILE))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    store.writer.close().await;
    let other = AgentId::from_random(9);
    let error = open(dir.path(), GROUP, other).unwrap_err();
    assert!(
        matches!(&error, OpenLogError::WrongOwner { agent, me, .. } if (*agent, *me) == (ME, other)),
        "{error}"
    );
    assert!(open(dir.path(), GroupId::from_random(8), ME).is_err());
    fs::write(dir.path().join(DATABASE_FILE), [7; 9_000]).unwrap();
    let error = open(dir.path(), GROUP, ME).unwrap_err();
    assert!(matches!(error, OpenLogError::Corrupt { .. }), "{error}");
}
