//! Tests that a corrupt database file is rejected and never misread.

use openraft::{
    RaftLogReader, RaftSnapshotBuilder, Vote,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};

use super::{GROUP, ME, entry, log_id_at, without_responders};
use crate::store::{DATABASE_FILE, OpenLogError, open};

/// Returns a cleanly closed database file with a vote, entries, a snapshot and a commit index.
async fn sample_database() -> (tempfile::TempDir, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    store
        .log
        .save_vote(&Vote::new(3, ME.number()))
        .await
        .unwrap();
    store
        .log
        .blocking_append((0..=60).map(entry))
        .await
        .unwrap();
    store
        .state_machine
        .apply(without_responders((0..=30).map(entry)))
        .await
        .unwrap();
    store
        .state_machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .unwrap();
    store.log.purge(log_id_at(20)).await.unwrap();
    store.log.save_committed(Some(log_id_at(55))).await.unwrap();
    store.writer.close().await;
    let bytes = std::fs::read(dir.path().join(DATABASE_FILE)).unwrap();
    (dir, bytes)
}

/// Opens a database file with these bytes, and returns its contents as text.
async fn dump_database(bytes: &[u8]) -> Result<String, OpenLogError> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(DATABASE_FILE), bytes).unwrap();
    let mut store = open(dir.path(), GROUP, ME)?;
    let log = store.log.get_log_state().await.unwrap();
    let entries = store.log.try_get_log_entries(..).await.unwrap();
    let vote = store.log.read_vote().await.unwrap();
    let committed = store.log.read_committed().await.unwrap();
    let snapshot = store.state_machine.get_current_snapshot().await.unwrap();
    let snapshot = snapshot.map(|snapshot| (snapshot.meta, snapshot.snapshot));
    store.writer.close().await;
    Ok(format!(
        "{log:?} {entries:?} {vote:?} {committed:?} {snapshot:?}"
    ))
}

#[tokio::test]
async fn bit_flip_is_detected_or_harmless() {
    let (_dir, bytes) = sample_database().await;
    let whole = dump_database(&bytes).await.unwrap();
    let mut rejected = 0;
    let mut harmless = 0;
    // Most of a small file is unused space.
    let used = (0..bytes.len()).filter(|offset| bytes[*offset] != 0);
    for offset in used.step_by(113) {
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1 << (offset % 8);
        match dump_database(&flipped).await {
            Ok(found) if found == whole => harmless += 1,
            Ok(found) => panic!("a bit at {offset} was read as {found}"),
            Err(OpenLogError::Corrupt { .. }) => rejected += 1,
            Err(other) => panic!("a bit at {offset}: {other}"),
        }
    }
    println!(
        "{rejected} refused, {harmless} in no use, of {} bytes",
        bytes.len()
    );
    assert!(rejected > 100, "only {rejected} flips hit something");
}

#[tokio::test]
async fn truncated_file_is_rejected() {
    let (_dir, bytes) = sample_database().await;
    for length in [
        1,
        100,
        4_096,
        bytes.len() / 2,
        bytes.len() - 4_096,
        bytes.len() - 1,
    ] {
        let error = dump_database(&bytes[..length]).await.unwrap_err();
        assert!(
            matches!(error, OpenLogError::Corrupt { .. }),
            "{length} bytes: {error}"
        );
    }
}
