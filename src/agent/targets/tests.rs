//! Tests of target connections and of the rules that restrict them.

use std::{collections::BTreeMap, net::SocketAddr};

use tokio::net::{TcpListener, TcpSocket};
use warren_agent_config::ReloadableConfig;
use warren_core::{
    config::{GroupConfig, Resource},
    group::state::GroupState,
    id::AgentId,
};
use warren_tunnel::OpenResult;

use super::{resolve::canonical_destination, *};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const CALLER: &str = "10.1.2.3:258";

/// Returns a loopback address on which nothing listens.
fn closed_port() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    // The socket stays bound, so that the kernel does not assign the port to another test.
    std::mem::forget(socket);
    address
}

fn rules(allow: &[&str], deny: &[&str]) -> EgressRules {
    let parse = |list: &[&str]| list.iter().map(|text| text.parse().unwrap()).collect();
    EgressRules {
        allow: parse(allow),
        deny: parse(deny),
    }
}

fn live(egress: EgressRules) -> ReloadableConfig {
    ReloadableConfig {
        egress,
        dial_timeout: TEST_TIMEOUT,
        ..ReloadableConfig::default()
    }
}

struct TargetFixture {
    targets: TargetDialer,
    _view: watch::Sender<Arc<GroupView>>,
    live: watch::Sender<Arc<ReloadableConfig>>,
}

/// Creates a fixture whose group has one resource, `db`.
fn fixture(target: &str, group: EgressRules, egress: EgressRules) -> TargetFixture {
    let resource = Resource::new(target.parse().unwrap());
    let resources = BTreeMap::from([("db".parse().unwrap(), resource)]);
    let config = GroupConfig {
        resources,
        destinations: group,
        ..GroupConfig::default()
    };
    let mut state = GroupState::default();
    state.revision = 1;
    state.config = Arc::new(config);
    let view = GroupView {
        epoch: 1,
        ..GroupView::new(AgentId::from_random(1), Arc::new(state))
    };
    let (view_tx, view) = watch::channel(Arc::new(view));
    let (live_tx, live) = watch::channel(Arc::new(live(egress)));
    TargetFixture {
        targets: TargetDialer::new(view, SiteControls::egress_only(EgressPolicy::new(live))),
        _view: view_tx,
        live: live_tx,
    }
}

async fn connect(fixture: &TargetFixture) -> Result<TcpStream, DialFailure> {
    connect_within(fixture, TEST_TIMEOUT).await
}

async fn connect_within(
    fixture: &TargetFixture,
    time_limit: Duration,
) -> Result<TcpStream, DialFailure> {
    let name: Name = "db".parse().unwrap();
    let view = fixture.targets.view.borrow().clone();
    fixture
        .targets
        .connect_resource(
            &name,
            view.state.config.resources.get(&name),
            CALLER,
            time_limit,
        )
        .await
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind(closed_port()).await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[tokio::test]
async fn only_a_dial_that_the_site_has_let_through_is_a_passive_check() {
    let target = closed_port().to_string();
    let mut targets = fixture(&target, EgressRules::default(), EgressRules::default()).targets;
    let (pause, is_paused) = watch::channel(true);
    let (outcomes_tx, mut outcomes) = mpsc::channel(1);
    targets.site.is_paused = is_paused;
    let targets = targets.with_passive_checks(outcomes_tx);

    let name = "db".parse().unwrap();
    let mut resource = Resource::new(target.parse().unwrap());
    resource.probe = HealthCheckMode::Off;
    let dial = || targets.connect_resource(&name, Some(&resource), CALLER, TEST_TIMEOUT);

    assert!(matches!(dial().await, Err(DialFailure::Paused)));
    assert!(outcomes.try_recv().is_err());

    pause.send_replace(false);
    assert!(matches!(dial().await, Err(DialFailure::Refused { .. })));
    assert!(outcomes.try_recv().unwrap().failure.is_some());
}

#[tokio::test]
async fn target_is_reached_by_address_and_hostname() {
    let (_listener, address) = listener().await;
    for target in [address.to_string(), format!("localhost:{}", address.port())] {
        let fixture = fixture(
            &target,
            EgressRules::default(),
            rules(&[], &["169.254.0.0/16"]),
        );
        let socket = connect(&fixture).await.unwrap();
        assert!(socket.nodelay().unwrap());
    }
}

#[tokio::test]
async fn own_listeners_are_denied_even_if_the_egress_policy_allows_them() {
    let (_listener, address) = listener().await;
    let wildcard = SocketAddr::from(([0, 0, 0, 0], address.port()));
    for host in [
        "127.0.0.1",
        "127.3.2.1",
        "0.0.0.0",
        "[::]",
        "[::ffff:127.0.0.1]",
        "localhost",
    ] {
        let allowed = rules(&[&address.to_string(), "*"], &[]);
        let mut fixture = fixture(
            &format!("{host}:{}", address.port()),
            EgressRules::default(),
            allowed,
        );
        fixture.targets.site.listeners = [wildcard].into();
        let failure = connect(&fixture).await.unwrap_err();
        assert!(
            matches!(failure, DialFailure::AgentListener { .. }),
            "{host}: {failure}"
        );
        assert_eq!(failure.open_result(), OpenResult::Denied);
    }
}

#[tokio::test]
async fn dial_failures_have_specific_result_codes() {
    let address = closed_port();
    let refused = connect(&fixture(
        &address.to_string(),
        EgressRules::default(),
        EgressRules::default(),
    ))
    .await
    .unwrap_err();
    assert_eq!(refused.open_result(), OpenResult::Refused);
    let dns = connect(&fixture(
        "no-such-host.invalid:80",
        EgressRules::default(),
        EgressRules::default(),
    ))
    .await
    .unwrap_err();
    assert_eq!(dns.open_result(), OpenResult::DnsFailed);
    let local = fixture(
        "127.0.0.1:1",
        EgressRules::default(),
        EgressRules::default(),
    );
    let unknown = local
        .targets
        .connect_resource(
            &"other".parse().unwrap(),
            None,
            CALLER,
            Duration::from_secs(1),
        )
        .await
        .unwrap_err();
    assert_eq!(unknown.open_result(), OpenResult::Unknown);
}

#[tokio::test]
async fn unresponsive_target_times_out() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    // One connection fills a zero-length backlog, after which the kernel drops SYNs.
    let _listener = socket.listen(0).unwrap();
    let _filler = TcpStream::connect(address).await.unwrap();
    let fixture = fixture(
        &address.to_string(),
        EgressRules::default(),
        EgressRules::default(),
    );
    let timed_out = connect_within(&fixture, Duration::from_millis(100))
        .await
        .unwrap_err();
    assert_eq!(timed_out.open_result(), OpenResult::Timeout);
}

#[tokio::test]
async fn egress_policy_overrides_group_rules_and_reloads() {
    let (_listener, address) = listener().await;
    let fixture = fixture(
        &address.to_string(),
        rules(&["127.0.0.0/8"], &[]),
        rules(&[], &["127.0.0.1"]),
    );
    let denied = connect(&fixture).await.unwrap_err();
    assert_eq!(denied.open_result(), OpenResult::Denied);
    assert_eq!(
        denied.to_string(),
        format!(
            "{address} is denied by the agent's egress policy; the site's admin can allow it with `sudo warren agent allow {address}`"
        )
    );
    fixture
        .live
        .send_replace(Arc::new(live(EgressRules::default())));
    connect(&fixture).await.unwrap();
}

#[tokio::test]
async fn group_rules_and_egress_policy_must_both_allow() {
    let (_listener, address) = listener().await;
    let by_group = fixture(
        &address.to_string(),
        rules(&["10.0.0.0/8"], &[]),
        EgressRules::default(),
    );
    let denied = connect(&by_group).await.unwrap_err().to_string();
    assert!(
        denied.ends_with("is denied by the group's config"),
        "{denied}"
    );
    let by_site = fixture(
        &address.to_string(),
        rules(&["127.0.0.1"], &[]),
        rules(&["10.0.0.0/8"], &[]),
    );
    let denied = connect(&by_site).await.unwrap_err().to_string();
    assert!(
        denied.contains("is denied by the agent's egress policy;"),
        "{denied}"
    );
}

#[tokio::test]
async fn denial_is_the_same_whether_or_not_the_name_exists() {
    for site in [
        rules(&["192.0.2.1"], &[]),
        rules(&["db.corp"], &[]),
        rules(&[], &["127.0.0.0/8", "::1"]),
        rules(&["*"], &["localhost"]),
    ] {
        for target in ["localhost:1", "no-such-host.invalid:1"] {
            let fixture = fixture(target, EgressRules::default(), site.clone());
            assert_eq!(
                connect(&fixture).await.unwrap_err().to_string(),
                format!(
                    "{target} is denied by the agent's egress policy, or its name does not resolve; \
                     the site's admin can allow it with `sudo warren agent allow {target}`"
                )
            );
        }
    }
}

#[tokio::test]
async fn site_learns_whether_a_rule_or_dns_caused_a_denial() {
    for (target, site, reason) in [
        (
            "localhost:1",
            rules(&["db.corp"], &[]),
            "its name matches no allow rule",
        ),
        (
            "localhost:1",
            rules(&["*"], &["localhost"]),
            "its name matches the deny rule localhost",
        ),
        (
            "127.0.0.1:1",
            rules(&["192.0.2.1"], &[]),
            "127.0.0.1 matches no allow rule",
        ),
        (
            "no-such-host.invalid:1",
            rules(&["192.0.2.1"], &[]),
            "DNS lookup failed",
        ),
    ] {
        let fixture = fixture(target, EgressRules::default(), site);
        connect(&fixture).await.unwrap_err();

        let found = fixture
            .targets
            .site_denial(&target.parse().unwrap())
            .unwrap()
            .to_string();
        assert!(found.starts_with(reason), "{found}");
    }
}

#[tokio::test]
async fn hostname_is_checked_by_resolved_address() {
    let (_listener, address) = listener().await;
    let fixture = fixture(
        &format!("localhost:{}", address.port()),
        EgressRules::default(),
        rules(&[], &["127.0.0.0/8", "::1"]),
    );
    assert_eq!(
        connect(&fixture).await.unwrap_err().open_result(),
        OpenResult::Denied
    );
}

#[tokio::test]
async fn denied_hostname_also_blocks_its_address() {
    let (_listener, address) = listener().await;
    let fixture = fixture(
        &address.to_string(),
        EgressRules::default(),
        rules(&[], &["localhost"]),
    );
    let denied = connect(&fixture).await.unwrap_err().to_string();
    assert!(
        denied.contains("is denied by the agent's egress policy;"),
        "{denied}"
    );
    // A hostname that does not resolve is denied only by name, and does not delay other dials.
    fixture
        .live
        .send_replace(Arc::new(live(rules(&[], &["no-such-host.invalid"]))));
    connect_within(&fixture, Duration::from_millis(500))
        .await
        .unwrap();
}

#[test]
fn unspecified_and_mapped_addresses_do_not_bypass_rules() {
    let deny = rules(&[], &["127.0.0.0/8", "::1", "169.254.0.0/16"]);
    for text in [
        "0.0.0.0",
        "::",
        "::ffff:127.0.0.1",
        "::ffff:0.0.0.0",
        "::ffff:169.254.169.254",
    ] {
        let address = canonical_destination(text.parse().unwrap());
        let target = "db.corp:80".parse().unwrap();
        assert!(
            filter_allowed_addresses(
                &target,
                &[address],
                &EgressRules::default(),
                &deny,
                &ResolvedNames::default()
            )
            .is_err(),
            "{text}"
        );
    }
}

#[test]
fn denied_addresses_of_a_hostname_are_skipped() {
    let inside = "10.0.0.1".parse().unwrap();
    let outside = "169.254.1.1".parse().unwrap();
    let target = "db.corp:80".parse().unwrap();
    let deny = rules(&[], &["169.254.0.0/16"]);
    let allowed = filter_allowed_addresses(
        &target,
        &[outside, inside],
        &deny,
        &EgressRules::default(),
        &ResolvedNames::default(),
    )
    .unwrap();
    assert_eq!(allowed, [inside]);
}

#[tokio::test]
async fn next_address_is_tried_when_first_fails() {
    // A port that is bound, so that no other test gets it, but does not listen.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let refused = closed.local_addr().unwrap();
    let (_listener, open) = listener().await;
    let socket = connect_first_with(vec![refused, open], TcpStream::connect)
        .await
        .unwrap();
    assert_eq!(socket.peer_addr().unwrap(), open);
    let error = connect_first_with(vec![refused], TcpStream::connect)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
}

/// A server that counts failed connections would otherwise lock the agent out.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn probe_is_invisible_to_target_application() {
    let (listener, address) = listener().await;
    let fixture = fixture(
        &address.to_string(),
        EgressRules::default(),
        EgressRules::default(),
    );
    let target = address.to_string().parse().unwrap();
    let time_limit = TEST_TIMEOUT;
    // The kernel sends the final ACK if this thread is descheduled until the delayed ACK timer
    // fires.
    let min_ack_delay = Duration::from_millis(40);
    let mut stalled = 0;
    let mut noticed = 0;
    for _ in 0..300 {
        let start = Instant::now();
        fixture.targets.probe(&target, time_limit).await.unwrap();
        stalled += usize::from(start.elapsed() >= min_ack_delay);
    }
    while tokio::time::timeout(Duration::from_millis(200), listener.accept())
        .await
        .is_ok()
    {
        noticed += 1;
        assert!(
            noticed <= stalled,
            "the target accepted {noticed} probes, and only {stalled} stalled"
        );
    }
    // The same listener does accept a real session.
    let _session = connect(&fixture).await.unwrap();
    listener.accept().await.unwrap();
    drop(listener);
    assert_eq!(
        fixture
            .targets
            .probe(&target, time_limit)
            .await
            .unwrap_err()
            .open_result(),
        OpenResult::Refused
    );
}

#[tokio::test]
async fn dial_rules_differ_after_every_reload() {
    let fixture = fixture("db:5432", EgressRules::default(), EgressRules::default());
    let mut earlier = Vec::new();
    for host in 0..20 {
        let egress = rules(&[], &[&format!("10.0.0.{host}")]);
        fixture.live.send_replace(Arc::new(live(egress)));
        let current = fixture.targets.dial_rules();
        assert!(
            !earlier.contains(&current),
            "reload {host} would reuse older connections"
        );
        earlier.push(current);
    }
}
