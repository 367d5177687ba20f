//! Tests for syncing with changes that other gateways make in the store.

use std::net::IpAddr;

use tokio_util::sync::CancellationToken;
use warren_gateway_config::config::{GatewayConfig, IngressConfig};
use warren_store::{ListenerAddress, ListenerRecord};

use super::*;
use crate::{
    dispatch::{DispatchLimits, Dispatcher},
    sessions::SessionLog,
    testing::*,
};

fn sync_fixture(store: Store) -> (StoreSync, Registry, Ingress) {
    let (registry, stop) = (Registry::default(), CancellationToken::new());
    let limits = DispatchLimits::default();
    let dispatcher = Dispatcher::new(
        registry.clone(),
        Default::default(),
        SessionLog::default(),
        limits,
        Default::default(),
    );
    let config = IngressConfig { host: IpAddr::from([127, 0, 0, 3]), ..GatewayConfig::default().ingress };
    let ingress = Ingress::new(&config, store.clone(), registry.clone(), dispatcher, stop);
    (StoreSync::new(store, registry.clone(), ingress.clone()), registry, ingress)
}

#[tokio::test]
async fn changes_by_peer_gateway_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let (mut sync, registry, ingress) = sync_fixture(store.clone());
    sync.sync_once().await.unwrap();
    assert_eq!(&*registry.group_label(test_group_id()), "site");

    let socket = std::net::TcpListener::bind("127.0.0.3:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    drop(socket);
    let address = ListenerAddress { host: None, port };
    store
        .listeners()
        .get_or_insert(&ListenerRecord { group: test_group_id(), resource: name("db"), address })
        .await
        .unwrap();
    sync.sync_once().await.unwrap();
    assert_eq!(ingress.address(test_group_id(), &name("db")).map(|address| address.port()), Some(port));

    let member = connect_agent(&registry, 1, echo_handler).await;
    store.groups().delete(test_group_id(), 1).await.unwrap();
    sync.sync_once().await.unwrap();
    member.agent_end.closed().await;
    assert_eq!(ingress.address(test_group_id(), &name("db")), None);
    assert!(!registry.stored_group_ids().contains(&test_group_id()));
}

#[tokio::test]
async fn unchanged_store_is_not_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let (mut sync, registry, _ingress) = sync_fixture(open_test_store(&dir).await);
    sync.sync_once().await.unwrap();
    let unknown = GroupId::from_random(9);
    let made = GroupRecord::new(unknown, name("new"), None, 1);
    registry.set_group_record(&made);
    sync.sync_once().await.unwrap();
    assert!(registry.stored_group_ids().contains(&unknown));
}

#[tokio::test]
async fn stale_read_does_not_bring_back_a_deleted_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let (mut sync, registry, _ingress) = sync_fixture(store.clone());
    sync.sync_once().await.unwrap();
    let stale = store.groups().list().await.unwrap();
    registry.remove_group(test_group_id(), CloseReason::Revoked);
    sync.apply_groups(BTreeSet::from([test_group_id()]), &stale);
    assert!(!registry.stored_group_ids().contains(&test_group_id()));
}
