//! Tests for syncing with changes that other gateways make in the store.

use super::*;
use crate::testing::*;

fn follow(store: &Store) -> Registry {
    let registry = Registry::default();
    store.view().add_follower(registry.clone());
    registry
}

#[tokio::test]
async fn changes_by_peer_gateway_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let registry = follow(&store);
    store.view().refresh().await.unwrap();
    assert_eq!(&*registry.directory().group_label(test_group_id()), "site");

    let member = connect_agent(&registry, 1, echo_handler).await;
    store.groups().delete(test_group_id(), 1).await.unwrap();
    store.view().refresh().await.unwrap();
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
    let store = open_test_store(&dir).await;
    let registry = follow(&store);
    store.view().refresh().await.unwrap();
    let unknown = GroupId::from_random(9);
    let made = warren_store::GroupRecord::new(unknown, name("new"), None, 1);
    registry.directory().set_group_record(&made);
    store.view().refresh().await.unwrap();
    assert!(registry.directory().stored_group_ids().contains(&unknown));
}
