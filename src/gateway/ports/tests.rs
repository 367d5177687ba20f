//! Tests for reserving ports, and for listeners that follow a config.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use warren_core::{
    config::{Resource, ResourceKind, ResourceType},
    group::signed_config::{Setting, SignedConfig, testing},
    id::CustomerId,
};
use warren_fleet::testing::*;
use warren_gateway_config::config::GatewayConfig;
use warren_store::{CustomerRef, GroupRecord, PortOwner};

use super::*;
use crate::PortRules;

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// Lower ports are left to the tests that need a range to themselves.
const WIDE_RANGE: PortRange = PortRange {
    low: 22_000,
    high: 29_999,
};

const REQUIRED: PortPolicy = PortPolicy {
    rules: PortRules::Unrestricted,
    is_rollback: false,
    is_required: true,
};

struct IngressFixture {
    ingress: Arc<Ingress>,
    registry: Registry,
    config: SignedConfig,
    _dir: tempfile::TempDir,
}

impl IngressFixture {
    async fn new(ports: PortRange) -> Self {
        Self::with_config(IngressConfig {
            ports,
            ..GatewayConfig::default().ingress
        })
        .await
    }

    async fn with_config(config: IngressConfig) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let registry = Registry::default();
        let store = open_test_store(&dir).await;
        let context = super::testing::echo_context(store, registry.clone());
        let ingress = Ingress::new(&config, context, CancellationToken::new());
        Self {
            ingress,
            registry,
            config: SignedConfig::default(),
            _dir: dir,
        }
    }

    /// Reserves the ports of `settings`, and applies them as the group's controller would.
    async fn commit(
        &mut self,
        mut settings: Vec<Setting>,
        policy: PortPolicy,
    ) -> Result<(), IngressError> {
        let _reservations = self
            .ingress
            .reserve_ports(test_group_id(), &self.config, &mut settings, policy)
            .await?;
        let next = testing::edited(&self.config, settings);
        if next.revision() == self.config.revision() {
            return Ok(());
        }
        let audit = vec![Default::default()];
        self.ingress
            .store
            .group_states()
            .commit(test_group_id(), &self.config, &next, audit)
            .await?;
        self.config = next;
        self.ingress
            .close_stale_ports(test_group_id(), &self.config);
        self.ingress.open_ports(test_group_id(), &self.config);
        self.ingress
            .wait_for_port_changes(test_group_id(), false)
            .await;
        Ok(())
    }

    async fn listen(&mut self, resource: &str, listen: &str) -> Result<SocketAddr, IngressError> {
        self.commit(vec![setting(resource, listen)], REQUIRED)
            .await?;
        Ok(self.address(resource).unwrap())
    }

    async fn reserve(
        &self,
        group: GroupId,
        resource: &str,
        address: SocketAddr,
        rules: PortRules,
    ) -> Result<Reservation, IngressError> {
        let tenant = self.registry.directory().tenant(group);
        let owner = PortOwner {
            tenant,
            group,
            resource: name(resource),
            resource_type: ResourceType::Tcp,
        };
        self.ingress
            .port_binder()
            .await?
            .reserve(&owner, address, rules)
    }

    /// Receives a socket from the old process of a hot restart.
    async fn inherit(&self, socket: Listener) {
        let (key, socket) = socket.into_std().await.unwrap();
        self.ingress.table.inherit(key, socket);
    }

    fn address(&self, resource: &str) -> Option<SocketAddr> {
        self.ingress.address(test_group_id(), &name(resource))
    }
}

fn setting(resource: &str, listen: &str) -> Setting {
    Setting::resource(
        name(resource),
        Resource::new("db:1".parse().unwrap()),
        listen.parse().unwrap(),
    )
}

/// Binds `port` as the old process of a hot restart would. Returns the range of only that port too.
fn bind_in_old_process(port: u16) -> (Listener, PortRange) {
    let table = ListenerTable::default();
    let address = SocketAddr::new(LOOPBACK, port);
    let socket = bind::bind_resource_port(&table, address, Duration::from_secs(60)).unwrap();
    let range = PortRange {
        low: port,
        high: port,
    };
    (socket, range)
}

async fn echoes_data(address: SocketAddr) -> bool {
    let Ok(mut caller) = TcpStream::connect(address).await else {
        return false;
    };
    let talk = async {
        caller.write_all(b"x").await?;
        caller.read_u8().await
    };
    timeout(Duration::from_secs(30), talk)
        .await
        .is_ok_and(|result| result.is_ok())
}

#[tokio::test]
async fn resource_keeps_its_port_until_it_is_deleted() {
    let mut fixture = IngressFixture::new(WIDE_RANGE).await;
    let address = fixture.listen("db", ":0").await.unwrap();
    assert_eq!(fixture.listen("db", ":0").await.unwrap(), address);
    assert!(
        TcpStream::connect(address).await.is_ok(),
        "open while no agent is there"
    );
    fixture
        .commit(vec![Setting::Resource(name("db"), None)], REQUIRED)
        .await
        .unwrap();
    assert_eq!(fixture.address("db"), None);
    bind::bind(&ListenerTable::default(), address).unwrap();
}

#[tokio::test]
async fn port_of_a_change_that_is_not_committed_is_freed() {
    let fixture = IngressFixture::new(WIDE_RANGE).await;
    let reservation = fixture
        .reserve(
            test_group_id(),
            "db",
            (LOOPBACK, 0).into(),
            PortRules::Unrestricted,
        )
        .await
        .unwrap();
    let address = reservation.address();
    assert!(bind::bind(&ListenerTable::default(), address).is_err());
    drop(reservation);
    bind::bind(&ListenerTable::default(), address).unwrap();
}

#[tokio::test]
async fn resources_can_swap_their_ports() {
    let mut fixture = IngressFixture::new(WIDE_RANGE).await;
    let db = fixture.listen("db", ":0").await.unwrap();
    let web = fixture.listen("web", ":0").await.unwrap();
    let swap = vec![
        setting("db", &format!(":{}", web.port())),
        setting("web", &format!(":{}", db.port())),
    ];
    fixture.commit(swap, REQUIRED).await.unwrap();
    assert_eq!(
        [fixture.address("db"), fixture.address("web")],
        [Some(web), Some(db)]
    );
    for address in [db, web] {
        TcpStream::connect(address).await.unwrap();
    }
}

#[tokio::test]
async fn address_in_use_at_startup_is_bound_once_free() {
    let fixture = IngressFixture::new(WIDE_RANGE).await;
    let squatter = fixture
        .reserve(
            GroupId::from_random(2),
            "db",
            (LOOPBACK, 0).into(),
            PortRules::Unrestricted,
        )
        .await
        .unwrap();
    let address = squatter.address();
    let group = group_at(1, &[1], &[]).with(vec![setting("db", &address.to_string())]);
    fixture.ingress.open_ports(test_group_id(), &group.config);
    let member = connect_agent(&fixture.registry, 1, echo_handler).await;
    group.report(&fixture.registry, &member.tunnel);
    drop(squatter);
    let served = async {
        while !echoes_data(address).await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), served).await.unwrap();
}

#[tokio::test]
async fn reservation_errors_have_specific_reasons() {
    let squatter = bind::bind(&ListenerTable::default(), "127.0.0.1:0".parse().unwrap()).unwrap();
    let port = squatter.local_addr().unwrap().port();
    let mut fixture = IngressFixture::new(PortRange {
        low: port,
        high: port,
    })
    .await;
    assert_eq!(
        fixture
            .listen("db", &format!("127.0.0.1:{port}"))
            .await
            .unwrap_err()
            .reason(),
        "address_in_use"
    );
    assert_eq!(
        fixture.listen("db", ":0").await.unwrap_err().reason(),
        "no_port_available"
    );
    let foreign = fixture
        .commit(vec![setting("db", "192.0.2.1:0")], PortPolicy::AUTOMATIC)
        .await;
    assert_eq!(foreign.unwrap_err().reason(), "listen_failed");
    drop(squatter);
    assert_eq!(
        fixture.listen("db", "127.0.0.1:0").await.unwrap().port(),
        port
    );
    let taken = fixture
        .listen("web", &format!(":{port}"))
        .await
        .unwrap_err();
    assert!(
        taken.to_string().contains("used by resource `db`"),
        "{taken}"
    );
}

#[tokio::test]
async fn inherited_port_is_kept_for_the_resource_that_has_it() {
    let (socket, range) = bind_in_old_process(21_900);
    let mut fixture = IngressFixture::new(range).await;
    fixture.inherit(socket).await;

    let other = fixture.listen("other", ":0").await;
    assert_eq!(other.unwrap_err().reason(), "no_port_available");

    let address = fixture.listen("db", ":21900").await.unwrap();
    assert!(TcpStream::connect(address).await.is_ok());
}

#[tokio::test]
async fn inherited_port_is_not_given_back_to_its_previous_resource() {
    let port = 21_902;
    let mut fixture = IngressFixture::new(PortRange {
        low: port,
        high: port,
    })
    .await;
    fixture.listen("db", ":0").await.unwrap();
    let deletion = vec![Setting::Resource(name("db"), None)];
    fixture.commit(deletion, REQUIRED).await.unwrap();
    fixture.inherit(bind_in_old_process(port).0).await;

    let refused = fixture.listen("db", ":0").await;
    assert_eq!(refused.unwrap_err().reason(), "no_port_available");

    fixture.ingress.table.close_unclaimed();
    assert_eq!(fixture.listen("db", ":0").await.unwrap().port(), port);
}

#[tokio::test]
async fn inherited_port_is_not_leased_until_it_has_been_closed() {
    let (socket, range) = bind_in_old_process(21_901);
    let fixture = IngressFixture::with_config(IngressConfig {
        ports: WIDE_RANGE,
        dedicated_ports: range,
        ..GatewayConfig::default().ingress
    })
    .await;
    fixture.inherit(socket).await;
    let key = ResourceKey {
        group: test_group_id(),
        resource: name("db"),
    };
    let ingress = &fixture.ingress;

    let refused = ingress.reserve_dedicated_port(&key, &mut Default::default());
    assert!(matches!(refused, Err(LeaseError::Exhausted { .. })));

    ingress.table.close_unclaimed();
    let leased = ingress.reserve_dedicated_port(&key, &mut Default::default());
    assert_eq!(leased.unwrap().0.port, 21_901);
}

#[tokio::test]
async fn automatic_allocation_leaves_ports_for_other_groups() {
    let mut fixture = IngressFixture::new(PortRange {
        low: 21_000,
        high: 21_029,
    })
    .await;
    let settings = (0..100)
        .map(|number| setting(&format!("r{number}"), ":0"))
        .collect();
    fixture
        .commit(settings, PortPolicy::AUTOMATIC)
        .await
        .unwrap();
    let held = fixture
        .config
        .resources()
        .filter(|(_, known)| known.listen.port != 0)
        .count();
    assert!((20..=24).contains(&held), "{held} of 30");
    // An explicit request gets a port as long as one is free.
    fixture.listen("asked-for", ":0").await.unwrap();
}

#[tokio::test]
async fn groups_of_one_customer_share_port_quota() {
    let fixture = IngressFixture::new(PortRange {
        low: 21_100,
        high: 21_109,
    })
    .await;
    let owner = CustomerRef {
        id: CustomerId::from_random(1),
        name: name("acme"),
    };
    let groups = [
        test_group_id(),
        GroupId::from_random(2),
        GroupId::from_random(3),
    ];
    for (number, id) in (1..).zip(groups) {
        let customer = if number < 3 {
            Some(owner.clone())
        } else {
            None
        };
        let record = GroupRecord::new(id, name(&format!("g{number}")), customer, 1);
        fixture.registry.directory().set_group_record(&record);
    }
    let reserve = async |group: usize, resource: usize| {
        fixture
            .reserve(
                groups[group],
                &format!("r{resource}"),
                (LOOPBACK, 0).into(),
                PortRules::Tenant,
            )
            .await
    };
    let mut held = Vec::new();
    for number in 0..10 {
        held.extend(reserve(number % 2, number).await);
    }
    assert_eq!(held.len(), 8);
    let refused = reserve(0, 10).await.unwrap_err();
    assert!(
        matches!(refused, IngressError::ShareExceeded { held: 8 }),
        "{refused}"
    );
    assert!(
        reserve(2, 0).await.is_ok(),
        "a group without a customer has its own quota"
    );
    assert!(
        fixture
            .reserve(
                groups[0],
                "asked-for",
                (LOOPBACK, 0).into(),
                PortRules::Unrestricted
            )
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn quarantine_error_states_end_time() {
    let mut fixture = IngressFixture::new(WIDE_RANGE).await;
    let address = fixture.listen("db", ":0").await.unwrap();
    fixture
        .commit(vec![Setting::Resource(name("db"), None)], REQUIRED)
        .await
        .unwrap();
    let other = GroupId::from_random(2);
    let tomorrow = || {
        let moment = warren_store::clock::format_timestamp(now_s() + 24 * 3_600);
        moment.split_once('T').unwrap().0.to_owned()
    };
    let before = tomorrow();
    let refused = fixture
        .reserve(other, "db", address, PortRules::Tenant)
        .await
        .unwrap_err();
    assert_eq!(refused.reason(), "address_quarantined");
    let mentions = |day: &str| refused.to_string().contains(&format!("until {day}T"));
    assert!(mentions(&before) || mentions(&tomorrow()), "{refused}");
}

#[tokio::test]
async fn change_of_type_retires_the_port() {
    let mut fixture = IngressFixture::new(WIDE_RANGE).await;
    let tcp = fixture.listen("db", ":0").await.unwrap();
    let http = |port: u16| {
        let kind = ResourceKind::Http("app:80".parse().unwrap(), Default::default());
        let resource = Resource {
            kind,
            ..Resource::new("app:80".parse().unwrap())
        };
        vec![Setting::resource(
            name("db"),
            resource,
            format!(":{port}").parse().unwrap(),
        )]
    };
    let refused = fixture
        .commit(http(tcp.port()), REQUIRED)
        .await
        .unwrap_err();
    assert!(
        matches!(refused, IngressError::TypeChanged { .. }),
        "{refused}"
    );
    fixture.commit(http(0), REQUIRED).await.unwrap();
    let retired = fixture.address("db").unwrap();
    assert_ne!(retired, tcp);
    assert_eq!(
        fixture.listen("db", ":0").await.unwrap(),
        tcp,
        "the old type gets its port back"
    );

    let as_tenant = PortPolicy {
        rules: PortRules::Tenant,
        is_rollback: false,
        is_required: true,
    };
    let refused = fixture
        .commit(vec![setting("other", &retired.to_string())], as_tenant)
        .await
        .unwrap_err();
    assert!(
        matches!(refused, IngressError::CarriedTokens { .. }),
        "{refused}"
    );
    let handover = vec![
        Setting::Resource(name("db"), None),
        setting("other", &format!(":{}", tcp.port())),
    ];
    assert_eq!(
        fixture
            .commit(handover, as_tenant)
            .await
            .unwrap_err()
            .reason(),
        "address_in_use"
    );
}
