//! Tests for installing a snapshot that extends beyond the local log.

use std::pin::pin;

use futures_util::poll;
use openraft::{
    Vote,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};
use warren_core::group::state::GroupState;

use super::{GROUP, ME, entry, log_id_at};
use crate::raft::types::SnapshotMeta;
use crate::store::{
    DATABASE_FILE, LogLocation, OpenLogError, RaftStore,
    database::{RaftDatabase, WriteOp, to_json},
    open,
};

const SNAPSHOT_INDEX: u64 = 20;

/// Opens a store whose log ends at entry 5.
async fn store_with_short_log(dir: &tempfile::TempDir) -> RaftStore {
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    store.log.blocking_append((0..=5).map(entry)).await.unwrap();
    store
}

fn snapshot() -> (SnapshotMeta, Vec<u8>) {
    let meta = SnapshotMeta {
        last_log_id: Some(log_id_at(SNAPSHOT_INDEX)),
        ..Default::default()
    };
    (meta, serde_json::to_vec(&GroupState::default()).unwrap())
}

#[tokio::test]
async fn purge_waits_for_snapshot_on_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = store_with_short_log(&dir).await;
    let mut log = store.log.clone();
    let mut purging = pin!(log.purge(log_id_at(SNAPSHOT_INDEX)));
    assert!(poll!(&mut purging).is_pending());
    // Writes are ordered, so a queued purge would be on disk after this vote. Closing then
    // simulates a kill.
    store.log.save_vote(&Vote::new(3, 7)).await.unwrap();
    store.writer.close().await;
    assert!(purging.await.is_err());
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    let state = store.log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (None, Some(log_id_at(5)))
    );

    let (meta, data) = snapshot();
    let (purged, installed) = tokio::join!(
        store.log.purge(log_id_at(SNAPSHOT_INDEX)),
        store.state_machine.install_snapshot(&meta, data.into())
    );
    assert!(purged.is_ok() && installed.is_ok());
    store.writer.close().await;
    let mut again = open(dir.path(), GROUP, ME).unwrap();
    assert_eq!(
        again.log.get_log_state().await.unwrap().last_purged_log_id,
        Some(log_id_at(SNAPSHOT_INDEX))
    );
}

#[tokio::test]
async fn invalid_snapshot_fails_pending_purge() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = store_with_short_log(&dir).await;
    let (meta, _) = snapshot();
    let installing = store
        .state_machine
        .install_snapshot(&meta, b"?".to_vec().into());
    let (purged, installed) = tokio::join!(store.log.purge(log_id_at(SNAPSHOT_INDEX)), installing);
    assert!(purged.is_err() && installed.is_err());
    let failure = store.log.write_failure().unwrap();
    assert!(
        failure.contains("failed to decode `state` in the Raft log"),
        "{failure}"
    );
}

#[tokio::test]
async fn purge_without_snapshot_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_with_short_log(&dir).await;
    store.writer.close().await;
    let mut disk = RaftDatabase::open(dir.path(), &dir.path().join(DATABASE_FILE)).unwrap();
    let purge = WriteOp::Purge {
        index: SNAPSHOT_INDEX,
        log_id: to_json("purged", &log_id_at(SNAPSHOT_INDEX)).unwrap(),
    };
    disk.write([purge].iter()).unwrap();
    drop(disk);
    let error = open(dir.path(), GROUP, ME).unwrap_err();
    assert!(matches!(&error, OpenLogError::Corrupt { .. }), "{error}");
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert_eq!(
        cause,
        "the Raft log was compacted through entry 20, but there is no snapshot"
    );
}

#[tokio::test]
async fn recovery_after_snapshot_leaves_no_log_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = store_with_short_log(&dir).await;
    let (meta, data) = snapshot();
    store
        .state_machine
        .install_snapshot(&meta, data.into())
        .await
        .unwrap();
    store.writer.close().await;
    let offline = LogLocation::Directory(dir.path().to_owned())
        .open_offline(GROUP, ME)
        .unwrap();
    assert_eq!(offline.stored.last, Some(log_id_at(SNAPSHOT_INDEX)));
    let state = offline.stored.replay(u64::MAX).state;
    let trust = offline.stored.trust.clone();
    offline
        .start_epoch(
            2,
            &state,
            [(ME.number(), Default::default())].into(),
            &trust,
        )
        .unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    let state = store.log.get_log_state().await.unwrap();
    assert_eq!(state.last_purged_log_id, state.last_log_id);
    assert_eq!(
        state.last_log_id.map(|id| id.index),
        Some(SNAPSHOT_INDEX + 1)
    );
}
