//! Tests that log compaction keeps the database file small.

use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};
use warren_core::{
    config::Resource,
    group::{
        signed_config::{SignedConfig, testing},
        state::{GroupCommand, Proposal, RequestId},
    },
};

use super::{GROUP, ME, log_id_at, without_responders};
use crate::{
    options::Tuning,
    raft::types::LogEntry,
    store::{DATABASE_FILE, open},
};

const CHANGES: u64 = 100_000;
const BATCH: u64 = 250;
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Returns an entry that changes the port of one of ten resources.
fn config_change_entry(config: &mut SignedConfig, index: u64) -> LogEntry {
    let target = format!("db-{}.corp.example:{}", index % 10, 1 + index % 60_000);
    let resource = Resource::new(target.parse().unwrap());
    let setting = testing::resource(format!("db-{}", index % 10).parse().unwrap(), resource);
    // A gateway's edits are on one branch.
    *config = config.edit(vec![setting], testing::input_at(1)).unwrap();
    let command = GroupCommand::Install {
        update: config.update_since(index).unwrap(),
    };
    let request = RequestId(u128::from(index));
    let proposal = Proposal {
        request,
        at_ms: index,
        command,
    };
    LogEntry {
        log_id: log_id_at(index),
        payload: EntryPayload::Normal(proposal),
    }
}

#[tokio::test]
async fn file_stays_small_after_100k_changes() {
    let Tuning {
        snapshot_interval,
        retained_entries,
        ..
    } = Tuning::default();
    assert!(snapshot_interval.is_multiple_of(BATCH));
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path(), GROUP, ME).unwrap();
    let mut largest = 0;
    let mut config = SignedConfig::default();
    for first in (0..CHANGES).step_by(usize::try_from(BATCH).unwrap()) {
        let entries: Vec<_> = (first..first + BATCH)
            .map(|index| config_change_entry(&mut config, index))
            .collect();
        store.log.blocking_append(entries.clone()).await.unwrap();
        store
            .state_machine
            .apply(without_responders(entries))
            .await
            .unwrap();
        let last = first + BATCH - 1;
        if (last + 1).is_multiple_of(snapshot_interval) {
            store
                .state_machine
                .get_snapshot_builder()
                .await
                .build_snapshot()
                .await
                .unwrap();
            store
                .log
                .purge(log_id_at(last - retained_entries))
                .await
                .unwrap();
        }
        largest = largest.max(
            std::fs::metadata(dir.path().join(DATABASE_FILE))
                .unwrap()
                .len(),
        );
    }
    let state = store.state_machine.watch().borrow().state.clone();
    assert_eq!(state.revision, CHANGES);
    store.writer.close().await;
    let closed = std::fs::metadata(dir.path().join(DATABASE_FILE))
        .unwrap()
        .len();
    println!("{largest} bytes at most, {closed} when closed");
    assert!(largest < MAX_FILE_BYTES, "{largest} bytes");
    let again = open(dir.path(), GROUP, ME).unwrap();
    assert_eq!(again.state_machine.watch().borrow().state, state);
}
