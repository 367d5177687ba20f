//! Tests for reserving, persisting and reconciling resource listeners.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use warren_core::id::CustomerId;
use warren_gateway_config::config::GatewayConfig;
use warren_store::{CustomerRef, GroupRecord};

use super::*;
use crate::{dispatch::DispatchLimits, sessions::SessionLog, testing::*};

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// Lower ports are left to the tests that need a range to themselves.
const WIDE_RANGE: PortRange = PortRange { low: 22_000, high: 29_999 };

struct IngressFixture {
    ingress: Ingress,
    registry: Registry,
    store: Store,
    stop: CancellationToken,
}

impl IngressFixture {
    async fn on_loopback(dir: &tempfile::TempDir, ports: PortRange) -> Self {
        Self::on_host(LOOPBACK, dir, ports).await
    }

    async fn on_host(host: IpAddr, dir: &tempfile::TempDir, ports: PortRange) -> Self {
        let (registry, store, stop) =
            (Registry::default(), open_test_store(dir).await, CancellationToken::new());
        let limits = DispatchLimits::default();
        let dispatcher = Dispatcher::new(
            registry.clone(),
            Default::default(),
            SessionLog::default(),
            limits,
            Default::default(),
        );
        let config = IngressConfig { host, ports, ..GatewayConfig::default().ingress };
        let ingress = Ingress::new(&config, store.clone(), registry.clone(), dispatcher, stop.clone());
        Self { ingress, registry, store, stop }
    }

    async fn add_listener(&self, resource: &str, listen: Option<&str>) -> SocketAddr {
        self.ingress.reserve(test_group_id(), &name(resource), listen).unwrap().commit().await.unwrap()
    }

    async fn shutdown(self) {
        self.stop.cancel();
        self.ingress.wait_for_accept_loops().await;
    }
}

async fn echoes_data(address: SocketAddr) -> bool {
    let Ok(mut caller) = TcpStream::connect(address).await else { return false };
    let talk = async {
        caller.write_all(b"x").await?;
        caller.read_u8().await
    };
    tokio::time::timeout(Duration::from_secs(30), talk).await.is_ok_and(|result| result.is_ok())
}

#[tokio::test]
async fn addresses_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", Some("127.0.0.1:0")).await;
    let freed = fixture.ingress.reserve(test_group_id(), &name("other"), None).unwrap();
    assert_eq!(fixture.ingress.address(test_group_id(), &name("other")), Some(freed.address()));
    drop(freed);
    assert_eq!(fixture.ingress.address(test_group_id(), &name("other")), None);
    fixture.shutdown().await;
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    fixture.ingress.sync_from_store().await.unwrap();
    assert_eq!(fixture.ingress.address(test_group_id(), &name("db")), Some(address));
    assert!(TcpStream::connect(address).await.is_ok(), "open while no agent is there");
}

#[tokio::test]
async fn repeated_reservation_reuses_address() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    let reserve = |listen| fixture.ingress.reserve(test_group_id(), &name("db"), listen);
    let mut again = reserve(None).unwrap();
    assert_eq!(again.address(), address);
    assert_eq!(reserve(None).unwrap_err().reason(), "listening", "one at a time");
    again.persist().await.unwrap();
    again.release().await;
    assert!(TcpStream::connect(address).await.is_ok(), "releasing must not close an existing listener");
    assert_eq!(reserve(Some("127.0.0.1:0")).unwrap().commit().await.unwrap(), address);
    assert!(TcpStream::connect(address).await.is_ok());
    assert_eq!(reserve(Some("127.0.0.1:20000")).unwrap_err().reason(), "listening");
    assert_eq!(fixture.store.listeners().list().await.unwrap().len(), 1);
    fixture.shutdown().await;
}

#[tokio::test]
async fn persisted_reservation_survives_crash_unless_released() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let mut died = fixture.ingress.reserve(test_group_id(), &name("db"), None).unwrap();
    let mut refused = fixture.ingress.reserve(test_group_id(), &name("other"), None).unwrap();
    died.persist().await.unwrap();
    refused.persist().await.unwrap();
    let address = died.address();
    refused.release().await;
    assert_eq!(fixture.ingress.address(test_group_id(), &name("other")), None);
    drop(died);
    fixture.shutdown().await;
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    fixture.ingress.sync_from_store().await.unwrap();
    assert_eq!(fixture.ingress.address(test_group_id(), &name("db")), Some(address));
    assert_eq!(fixture.store.listeners().list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn address_in_use_at_restart_is_bound_once_free() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    fixture.shutdown().await;
    let squatter = bind::bind(address).unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    fixture.ingress.sync_from_store().await.unwrap();
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &["db"]));
    drop(squatter);
    let mut served = false;
    for _ in 0..100 {
        if echoes_data(address).await {
            served = true;
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(served);
}

#[tokio::test]
async fn stored_address_held_by_other_process_cannot_be_reserved() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    fixture.shutdown().await;
    let squatter = bind::bind(address).unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    fixture.ingress.sync_from_store().await.unwrap();
    let reserve = || fixture.ingress.reserve(test_group_id(), &name("db"), None);
    assert_eq!(reserve().unwrap_err().reason(), "address_in_use");
    drop(squatter);
    let reserved = reserve().unwrap();
    assert_eq!(reserved.commit().await.unwrap(), address);
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &["db"]));
    assert!(echoes_data(address).await);
}

#[tokio::test]
async fn reported_resource_gets_persistent_address() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let ingress = fixture.ingress.clone();
    tokio::spawn(async move { ingress.run().await });
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &["db"]));
    wait_until("a listener", || fixture.ingress.address(test_group_id(), &name("db")).is_some()).await;
    let address = fixture.ingress.address(test_group_id(), &name("db")).unwrap();
    assert!(echoes_data(address).await);
    let kept = fixture.store.listeners().list().await.unwrap();
    assert_eq!((kept.len(), kept[0].address.to_local(LOOPBACK)), (1, address));
}

#[tokio::test]
async fn closed_resource_releases_address() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    fixture.ingress.close(test_group_id(), &name("db")).await;
    assert!(fixture.store.listeners().list().await.unwrap().is_empty());
    let mut again = bind::bind(address);
    for _ in 0..100 {
        if again.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        again = bind::bind(address);
    }
    again.unwrap();
}

#[tokio::test]
async fn briefly_missing_resource_keeps_address() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    let listens = || fixture.ingress.address(test_group_id(), &name("db"));
    let (mut reconciler, start) = (reconcile::ListenerReconciler::default(), tokio::time::Instant::now());
    let later = |seconds| start + Duration::from_secs(seconds);
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &[]));
    reconciler.reconcile(&fixture.ingress.inner, true, start).await;
    reconciler.reconcile(&fixture.ingress.inner, true, later(9)).await;
    assert_eq!(listens(), Some(address));
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &["db"]));
    reconciler.reconcile(&fixture.ingress.inner, false, later(10)).await;
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &[]));
    reconciler.reconcile(&fixture.ingress.inner, false, later(11)).await;
    reconciler.reconcile(&fixture.ingress.inner, true, later(20)).await;
    assert_eq!(listens(), Some(address));
    reconciler.reconcile(&fixture.ingress.inner, true, later(21)).await;
    assert_eq!(listens(), None);
    assert!(fixture.store.listeners().list().await.unwrap().is_empty());
}

#[tokio::test]
async fn reservation_errors_have_specific_reasons() {
    let dir = tempfile::tempdir().unwrap();
    let squatter = bind::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = squatter.local_addr().unwrap().port();
    let fixture = IngressFixture::on_loopback(&dir, PortRange { low: port, high: port }).await;
    let refused = |resource: &str, listen: Option<&str>| {
        fixture.ingress.reserve(test_group_id(), &name(resource), listen).unwrap_err().reason()
    };
    assert_eq!(refused("db", Some("db.corp:5432")), "bad_address");
    assert_eq!(refused("db", Some(&format!("127.0.0.1:{port}"))), "address_in_use");
    assert_eq!(refused("db", None), "no_port_available");
    assert_eq!(refused("db", Some("127.0.0.1:0")), "no_port_available");
    drop(squatter);
    assert_eq!(fixture.add_listener("db", Some("127.0.0.1:0")).await.port(), port);
    assert_eq!(refused("db", Some("127.0.0.2:0")), "listening");
}

#[tokio::test]
async fn group_without_agents_loses_ports_after_a_day() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    fixture.add_listener("db", None).await;
    let (mut reconciler, start) = (reconcile::ListenerReconciler::default(), tokio::time::Instant::now());
    let hours = |hours: u64| start + Duration::from_secs(hours * 3_600);
    let listens = || fixture.ingress.address(test_group_id(), &name("db")).is_some();
    reconciler.reconcile(&fixture.ingress.inner, true, start).await;
    reconciler.reconcile(&fixture.ingress.inner, true, hours(23)).await;
    assert!(listens());
    let store = &fixture.ingress.inner.store;
    enroll_agents(store, &[test_agent_id(1)]).await;
    let agents = store.agents().list_in_group(test_group_id()).await.unwrap();
    fixture.registry.set_enrolled_agents(test_group_id(), &agents);
    reconciler.reconcile(&fixture.ingress.inner, true, hours(24)).await;
    fixture.registry.set_enrolled_agents(test_group_id(), &agents[..0]);
    reconciler.reconcile(&fixture.ingress.inner, true, hours(25)).await;
    assert!(listens(), "an enrolled agent restarted the timer");
    reconciler.reconcile(&fixture.ingress.inner, true, hours(49)).await;
    assert!(!listens());
}

#[tokio::test]
async fn automatic_allocation_leaves_ports_for_other_groups() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, PortRange { low: 21_000, high: 21_029 }).await;
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    let names: Vec<String> = (0..100).map(|number| format!("r{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &names));
    let mut reconciler = reconcile::ListenerReconciler::default();
    while reconciler.reconcile(&fixture.ingress.inner, true, tokio::time::Instant::now()).await {}
    let held = fixture.store.listeners().list().await.unwrap().len();
    assert!((20..=24).contains(&held), "{held} of 30");
    // An explicit request gets a port as long as one is free.
    fixture.add_listener("asked-for", None).await;
}

#[tokio::test]
async fn groups_of_one_customer_share_port_quota() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, PortRange { low: 21_100, high: 21_109 }).await;
    let owner = CustomerRef { id: CustomerId::from_random(1), name: name("acme") };
    let groups = [test_group_id(), GroupId::from_random(2), GroupId::from_random(3)];
    for (number, id) in (1..).zip(groups) {
        let customer = Some(owner.clone()).filter(|_| number < 3);
        let record = GroupRecord::new(id, name(&format!("g{number}")), customer, 1);
        fixture.registry.set_group_record(&record);
    }
    let reserve = |group: usize, resource: usize| {
        fixture.ingress.reserve_with_quota(groups[group], &name(&format!("r{resource}")), None)
    };
    let held: Vec<_> = (0..10).map_while(|number| reserve(number % 2, number).ok()).collect();
    assert_eq!(held.len(), 8);
    let refused = reserve(0, 10).unwrap_err();
    assert!(matches!(refused, IngressError::QuotaExceeded { held: 8 }), "{refused}");
    assert!(reserve(2, 0).is_ok(), "a group without a customer has its own quota");
    assert!(fixture.ingress.reserve(groups[0], &name("asked-for"), None).is_ok());
}

#[tokio::test]
async fn quarantine_error_states_end_time() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await.to_string();
    fixture.ingress.close(test_group_id(), &name("db")).await;
    let other = GroupId::from_random(2);
    let tomorrow = || {
        let moment = warren_store::clock::format_timestamp(warren_store::clock::now_s() + 24 * 3_600);
        moment.split_once('T').unwrap().0.to_owned()
    };
    let before = tomorrow();
    let refused = fixture.ingress.reserve_with_quota(other, &name("db"), Some(&address)).unwrap_err();
    assert_eq!(refused.reason(), "address_quarantined");
    let mentions = |day: &str| refused.to_string().contains(&format!("until {day}T"));
    assert!(mentions(&before) || mentions(&tomorrow()), "{refused}");
}

/// Uses two gateways that share a store and listen on different IP addresses.
#[tokio::test]
async fn listener_is_synced_across_gateways_until_closed() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (
        IngressFixture::on_loopback(&dir, WIDE_RANGE).await,
        IngressFixture::on_host([127, 0, 0, 2].into(), &dir, WIDE_RANGE).await,
    );
    two.ingress.sync_from_store().await.unwrap();
    let address = one.add_listener("db", None).await;
    two.ingress.sync_from_store().await.unwrap();
    let there = two.ingress.address(test_group_id(), &name("db")).unwrap();
    assert_eq!((there.ip(), there.port()), ([127, 0, 0, 2].into(), address.port()));
    let another = two.ingress.reserve(test_group_id(), &name("db"), None).unwrap();
    assert_eq!(another.address(), there, "the existing address is reused");
    another.release().await;
    assert_eq!(two.ingress.address(test_group_id(), &name("db")), Some(there));

    // The second gateway's agents still report the resource for a moment.
    let member = connect_agent(&two.registry, 1, echo_handler).await;
    two.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &["db"]));
    one.ingress.close(test_group_id(), &name("db")).await;
    two.ingress.sync_from_store().await.unwrap();
    reconcile::ListenerReconciler::default()
        .reconcile(&two.ingress.inner, true, tokio::time::Instant::now())
        .await;
    assert_eq!(two.ingress.address(test_group_id(), &name("db")), None);
    assert!(one.store.listeners().list().await.unwrap().is_empty(), "the listener is not recreated");
}

#[tokio::test]
async fn first_of_two_concurrent_reservations_wins() {
    let dir = tempfile::tempdir().unwrap();
    let (one, two) = (
        IngressFixture::on_loopback(&dir, WIDE_RANGE).await,
        // The reservations conflict only if their ports differ.
        IngressFixture::on_host([127, 0, 0, 2].into(), &dir, PortRange { low: 20_000, high: 20_999 }).await,
    );
    let first = one.ingress.reserve(test_group_id(), &name("db"), None).unwrap();
    let second = two.ingress.reserve(test_group_id(), &name("db"), None).unwrap();
    let address = first.commit().await.unwrap();
    assert!(!two.ingress.sync_from_store().await.unwrap(), "a conflicting reservation needs another sync");
    assert_eq!(second.commit().await.unwrap_err().reason(), "listening");
    assert!(two.ingress.sync_from_store().await.unwrap());
    assert_eq!(two.ingress.address(test_group_id(), &name("db")).unwrap().port(), address.port());
}

#[tokio::test]
async fn stale_view_without_tunnels_closes_no_listener() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let address = fixture.add_listener("db", None).await;
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    fixture.registry.apply_snapshot(&member.tunnel, snapshot(1, &[1], &[]));
    let (mut reconciler, start) = (reconcile::ListenerReconciler::default(), tokio::time::Instant::now());
    reconciler.reconcile(&fixture.ingress.inner, true, start).await;
    fixture.registry.remove_tunnel(&member.tunnel);
    reconciler.reconcile(&fixture.ingress.inner, true, start + Duration::from_secs(60)).await;
    assert_eq!(fixture.ingress.address(test_group_id(), &name("db")), Some(address));
}

#[tokio::test]
async fn stale_read_of_the_store_undoes_neither_a_close_nor_a_move() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = IngressFixture::on_loopback(&dir, WIDE_RANGE).await;
    let (ingress, group) = (&fixture.ingress, test_group_id());
    fixture.add_listener("closed", None).await;
    fixture.add_listener("moved", None).await;
    let (read_started, stale) = (Instant::now(), fixture.store.listeners().list().await.unwrap());
    ingress.close(group, &name("closed")).await;
    let moved = ingress.prepare_move(group, &name("moved"), "127.0.0.2:0").unwrap();
    let address = moved.address;
    moved.commit().await.unwrap();
    assert!(!ingress.inner.apply_stored_listeners(stale, read_started), "another read is needed");
    assert_eq!(
        ["closed", "moved"].map(|resource| ingress.address(group, &name(resource))),
        [None, Some(address)]
    );
}
