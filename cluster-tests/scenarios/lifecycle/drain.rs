//! Shutdown: one signal starts a graceful drain, and a second signal exits immediately. A process
//! that nothing can replace keeps accepting sessions until it exits.

use std::{
    net::{SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use warren_testkit::{
    ExtraGateway, Postgres, Process, Relay, Site, caller, eventually, faults::relay::CloseMode,
    http, target,
};

const TIMEOUT: Duration = Duration::from_secs(15);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a site with one agent and the given gateway drain timeout, and opens a session.
fn site_with_session(drain_timeout: &str) -> (Site, TcpStream) {
    let mut site = Site::builder()
        .gateway_args(&["--drain-timeout", drain_timeout])
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let (session, _) = caller::open_echo(echo).unwrap();
    (site, session)
}

/// Starts a gateway with the given drain timeout and no agents, and a peer gateway that it is
/// connected to.
pub(crate) fn site_with_peer_gateway(
    postgres: &Postgres,
    drain_timeout: &str,
) -> (Site, ExtraGateway) {
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
        "--drain-timeout",
        drain_timeout,
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    let peer = ExtraGateway::start(&site, 2, &shared);
    let metrics = site.gateway.address("metrics");
    eventually("the gateways are connected", TIMEOUT, || {
        (http::sum_samples(&http::metrics(metrics), "warren_gateway_peers", "") == 1.0)
            .then_some(())
    });
    (site, peer)
}

/// Sends SIGTERM, and waits until the process has found that it has no successor.
pub(crate) fn terminate_without_successor(process: &Process) {
    let count = || process.log().matches("no peer can take over").count();
    let before = count();
    process.terminate();
    eventually("the process keeps serving", TIMEOUT, || {
        (count() > before).then_some(())
    });
}

/// Checks that a process that got SIGTERM is still ready, and that new sessions open.
fn assert_serves(process: &mut Process, echo: SocketAddr) {
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
    }
    assert_eq!(
        http::get(process.address("metrics"), "/readyz").unwrap().0,
        200
    );
}

#[test(quick)]
fn only_gateway_accepts_sessions_until_its_last_one_ends() {
    let (mut site, session) = site_with_session("10m");
    terminate_without_successor(&site.gateway);
    assert_serves(&mut site.gateway, session.peer_addr().unwrap());
    assert_gateway_exits_after_session(&mut site, session);
}

#[test]
fn last_agent_to_stop_accepts_sessions_until_its_last_one_ends() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--drain-timeout", "10m"]);
    let echo = site.create_resource("echo", target::echo());
    let (mut first_session, _) = caller::open_echo(echo).unwrap();
    let second = site
        .add_agent("agent-2", &["--drain-timeout", "10m"])
        .id
        .clone();
    site.wait_for_members(2);

    // The first agent has a successor, so it drains. It is therefore no successor for the second.
    site.agents[0].process.terminate();
    let first = site.agents[0].id.clone();
    eventually("the first agent drains", TIMEOUT, || {
        (site.member_status(&first) == "draining").then_some(())
    });
    let (second_session, _) = caller::open_echo(echo).unwrap();
    terminate_without_successor(&site.agents[1].process);
    assert_serves(&mut site.agents[1].process, echo);
    caller::round_trip(&mut first_session, b"to the end").unwrap();

    // Once the first agent is back, the second hands over to it.
    drop(first_session);
    assert!(site.agents[0].process.wait(TIMEOUT).success());
    site.agents[0].restart();
    eventually("the second agent drains", TIMEOUT, || {
        (site.member_status(&second) == "draining").then_some(())
    });
    drop(second_session);
    assert!(site.agents[1].process.wait(TIMEOUT).success());
}

#[test]
fn only_agent_of_a_resource_accepts_sessions_until_its_last_one_ends() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource_with("echo", target::echo(), &["--agents", "agent-1"]);
    let (session, _) = caller::open_echo(echo).unwrap();
    terminate_without_successor(&site.agents[0].process);
    assert_serves(&mut site.agents[0].process, echo);
    drop(session);
    assert!(site.agents[0].process.wait(TIMEOUT).success());
    assert!(
        site.agents[0]
            .process
            .log()
            .contains("without interrupting any sessions")
    );
}

#[test]
fn only_agent_of_a_resource_serves_when_its_target_recovers_during_shutdown() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--drain-timeout", "10m"]);
    // An open session counts as a health check, so this one goes to another target.
    let (_session, _) = caller::open_echo(site.create_resource("held", target::echo())).unwrap();
    site.add_agent("agent-2", &[]);
    site.wait_for_members(2);
    let target = Relay::start(target::echo());
    target.refuse_connections();
    let echo = site.create_resource_with(
        "echo",
        target.address(),
        &["--agents", "agent-1", "--health-check", "1s"],
    );
    eventually(
        "the port closes because the target is down",
        RECOVERY_TIMEOUT,
        || caller::connect(echo).err(),
    );
    terminate_without_successor(&site.agents[0].process);
    target.heal();
    eventually("a new session opens", RECOVERY_TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
fn agent_does_not_hand_over_to_a_peer_without_a_tunnel() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--drain-timeout", "10m"]);
    let echo = site.create_resource("echo", target::echo());
    let (session, _) = caller::open_echo(echo).unwrap();
    let relay = Relay::start(site.listen_addr());
    let peer_metrics = site
        .add_agent_through(&relay, "agent-2", &[])
        .process
        .address("metrics");
    site.wait_for_members(2);
    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    eventually("the peer has no tunnel", TIMEOUT, || {
        (http::sum_samples(&http::metrics(peer_metrics), "warren_agent_tunnels", "") == 0.0)
            .then_some(())
    });
    terminate_without_successor(&site.agents[0].process);
    assert_serves(&mut site.agents[0].process, echo);

    relay.heal();
    let first = site.agents[0].id.clone();
    eventually(
        "the agent drains once its peer is back",
        RECOVERY_TIMEOUT,
        || (site.member_status(&first) == "draining").then_some(()),
    );
    drop(session);
    assert!(site.agents[0].process.wait(TIMEOUT).success());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_does_not_hand_over_to_a_peer_that_is_stopping() {
    let postgres = Postgres::start(&[]);
    let (mut site, peer) = site_with_peer_gateway(&postgres, "10m");
    site.add_agent("agent-1", &["--gateway", &peer.url]);
    let echo = site.create_resource("echo", target::echo());
    let endpoints = [echo, SocketAddr::from(([127, 0, 0, 2], echo.port()))];
    let _sessions = endpoints.map(|endpoint| {
        eventually("the gateway serves", TIMEOUT, || {
            caller::open_echo(endpoint).ok()
        })
    });

    // Both signals are pending before either gateway can tell the other.
    let gateways = [&site.gateway, &peer.process];
    for signal in [Signal::STOP, Signal::TERM, Signal::CONT] {
        gateways.iter().for_each(|gateway| gateway.signal(signal));
    }
    let (last, _) = eventually("one gateway keeps serving", TIMEOUT, || {
        gateways
            .iter()
            .position(|gateway| gateway.log().contains("no peer can take over"))
    });
    eventually("a new session opens", TIMEOUT, || {
        caller::open_echo(endpoints[last]).ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn draining_gateway_finishes_sessions_and_rejects_new_ones() {
    let postgres = Postgres::start(&[]);
    let (mut site, _peer) = site_with_peer_gateway(&postgres, "30s");
    site.add_agent("agent-1", &[]);
    let echo = site.create_resource("echo", target::echo());
    let (session, _) = caller::open_echo(echo).unwrap();
    let metrics = site.gateway.address("metrics");
    site.gateway.terminate();
    eventually("new sessions are rejected", Duration::from_secs(5), || {
        caller::open_echo(echo).is_err().then_some(())
    });
    assert_eq!(http::get(metrics, "/readyz").unwrap().0, 503);
    assert!(
        !site.gateway.log().contains("waiting for load balancers"),
        "nothing has probed it"
    );
    assert_gateway_exits_after_session(&mut site, session);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn probed_gateway_fails_readiness_before_it_closes_its_ports() {
    let postgres = Postgres::start(&[]);
    let (mut site, _peer) = site_with_peer_gateway(&postgres, "10m");
    site.add_agent("agent-1", &[]);
    let echo = site.create_resource("echo", target::echo());
    let metrics = site.gateway.address("metrics");
    assert_eq!(http::get(metrics, "/readyz").unwrap().0, 200);
    site.gateway.terminate();
    eventually("it is not ready", TIMEOUT, || {
        (http::get(metrics, "/readyz").ok()?.0 == 503).then_some(())
    });
    caller::open_echo(echo).unwrap();

    site.gateway.terminate();
    assert!(site.gateway.wait(TIMEOUT).success());
}

/// Checks that a gateway that got SIGTERM waits for `session`, exits, and serves again after a
/// restart.
fn assert_gateway_exits_after_session(site: &mut Site, mut session: TcpStream) {
    let echo = session.peer_addr().unwrap();
    for _ in 0..20 {
        caller::round_trip(&mut session, b"to the end").unwrap();
    }
    assert!(
        site.gateway.exit_status().is_none(),
        "it waits for its sessions"
    );
    drop(session);
    let status = site.gateway.wait(Duration::from_secs(10));
    assert_eq!(status.code(), Some(0), "{}", site.gateway.log());
    assert!(
        site.agents[0].process.exit_status().is_none(),
        "an agent outlives its gateway"
    );
    site.restart_gateway();
    site.wait_for_members(1);
    eventually(
        "the same port serves again",
        Duration::from_secs(10),
        || caller::open_echo(echo).ok(),
    );
}

#[test]
fn drain_timeout_terminates_remaining_sessions() {
    let (mut site, mut session) = site_with_session("1s");
    let start = Instant::now();
    // The drain may be over before a poll of `/readyz` sees it.
    site.gateway.terminate();
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    let elapsed = start.elapsed();
    assert!(
        elapsed >= Duration::from_secs(1),
        "not before the deadline: {elapsed:?}"
    );
    let status = site.gateway.wait(Duration::from_secs(10));
    assert_eq!(status.code(), Some(0), "{}", site.gateway.log());
    assert!(
        site.gateway
            .log()
            .contains("terminating remaining sessions"),
        "{}",
        site.gateway.log()
    );
}

#[test]
fn second_signal_stops_gateway_immediately() {
    let (mut site, mut session) = site_with_session("10m");
    terminate_without_successor(&site.gateway);
    site.gateway.terminate();
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    site.gateway.wait(Duration::from_secs(10));
}

#[test]
fn session_that_crosses_the_drain_of_an_idle_agent_goes_to_another() {
    let mut site = Site::with_agents(1);
    let relay = Relay::start(site.listen_addr());
    // It is not the leader, so no leadership transfer delays its exit.
    site.add_agent_through(&relay, "distant", &[]);
    site.wait_for_members(2);
    let flags = ["--agents", "distant,agent-1", "--policy", "active_standby"];
    let echo = site.create_resource_with("echo", target::echo(), &flags);
    relay.set_delay(Duration::from_millis(300));

    site.agents[1].process.terminate();

    caller::open_echo(echo).unwrap();
    assert!(site.agents[1].process.wait(TIMEOUT).success());
}
