//! Tests for syncing with changes that other gateways make in the store.

use super::*;
use crate::testing::*;

fn sync_fixture(store: Store) -> (StoreSync, Registry) {
    let registry = Registry::default();
    (StoreSync::new(store, registry.clone()), registry)
}

#[tokio::test]
async fn changes_by_peer_gateway_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let (mut sync, registry) = sync_fixture(store.clone());
    sync.store.changes().poll().await.unwrap();
    sync.sync_once().await.unwrap();
    assert_eq!(&*registry.directory().group_label(test_group_id()), "site");

    let member = connect_agent(&registry, 1, echo_handler).await;
    store.groups().delete(test_group_id(), 1).await.unwrap();
    sync.store.changes().poll().await.unwrap();
    sync.sync_once().await.unwrap();
    member.agent_end.closed().await;
    assert!(
        !registry
            .directory()
            .stored_group_ids()
            .contains(&test_group_id())
    );
}

#[tokio::test]
async fn unchanged_store_is_not_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let (mut sync, registry) = sync_fixture(open_test_store(&dir).await);
    sync.store.changes().poll().await.unwrap();
    sync.sync_once().await.unwrap();
    let unknown = GroupId::from_random(9);
    let made = GroupRecord::new(unknown, name("new"), None, 1);
    registry.directory().set_group_record(&made);
    sync.store.changes().poll().await.unwrap();
    sync.sync_once().await.unwrap();
    assert!(registry.directory().stored_group_ids().contains(&unknown));
}

#[tokio::test]
async fn stale_read_does_not_bring_back_a_deleted_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let (mut sync, registry) = sync_fixture(store.clone());
    sync.store.changes().poll().await.unwrap();
    sync.sync_once().await.unwrap();
    let stale = store.groups().list_changed(&Keys::All).await.unwrap();
    registry.remove_group(test_group_id(), CloseReason::Revoked);
    sync.apply_groups(BTreeSet::from([test_group_id()]), &stale);
    assert!(
        !registry
            .directory()
            .stored_group_ids()
            .contains(&test_group_id())
    );
}
