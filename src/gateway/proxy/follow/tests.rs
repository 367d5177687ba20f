//! Tests for syncing with changes that other gateways make in the store.

use std::net::IpAddr;

use tokio_util::sync::CancellationToken;
use warren_core::id::GroupId;
use warren_gateway_config::config::{GatewayConfig, IngressConfig};
use warren_store::{GroupRecord, ListenAt, ListenerRecord};

use super::*;
use crate::{
    dispatch::{DispatchLimits, Dispatcher},
    sessions::SessionLog,
    testing::*,
};

fn gateway(store: Store) -> (Follower, Registry, Ingress) {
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
    (Follower::new(store, registry.clone(), ingress.clone(), Known::default()), registry, ingress)
}

#[tokio::test]
async fn what_another_gateway_changed_is_followed() {
    let folder = tempfile::tempdir().unwrap();
    let store = store(&folder).await;
    let (mut follower, registry, ingress) = gateway(store.clone());
    follower.look().await.unwrap();
    assert_eq!(&*registry.label(group()), "site");

    let socket = std::net::TcpListener::bind("127.0.0.3:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    drop(socket);
    let at = ListenAt { host: None, port };
    store
        .listeners()
        .get_or_insert(&ListenerRecord { group: group(), resource: name("db"), at })
        .await
        .unwrap();
    follower.look().await.unwrap();
    assert_eq!(ingress.address(group(), &name("db")).map(|address| address.port()), Some(port));

    let member = connect(&registry, 1, echoing).await;
    store.groups().delete(group(), 1).await.unwrap();
    follower.look().await.unwrap();
    member.far.closed().await;
    assert_eq!(ingress.address(group(), &name("db")), None);
    assert!(!registry.named().contains(&group()));
}

#[tokio::test]
async fn without_news_nothing_is_read_again() {
    let folder = tempfile::tempdir().unwrap();
    let (mut follower, registry, _ingress) = gateway(store(&folder).await);
    follower.look().await.unwrap();
    let unknown = GroupId::from_random(9);
    let made = GroupRecord { id: unknown, name: name("new"), customer: None, created_s: 1, generation: 1 };
    registry.name_group(&made);
    follower.look().await.unwrap();
    assert!(registry.named().contains(&unknown));
}
