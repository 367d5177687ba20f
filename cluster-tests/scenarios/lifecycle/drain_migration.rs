//! Tunnel failures while a gateway or an agent drains.
//!
//! Open sessions migrate to another tunnel and finish. A session that has no tunnel when the drain
//! times out is reset, so that its peer cannot mistake truncation for a clean close.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use warren_testkit::{
    Postgres, Relay, Site, caller, eventually,
    faults::relay::CloseMode,
    load::{self, SessionLoad},
    target,
};

use crate::lifecycle::drain::{site_with_peer_gateway, terminate_without_successor};

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the sessions have received more than 200 further responses.
fn wait_for_progress(interactive: &SessionLoad) {
    let before = interactive.response_count();
    eventually("sessions make progress", TIMEOUT, || {
        (interactive.response_count() > before + 200).then_some(())
    });
}

#[test]
fn sessions_survive_tunnel_reset_during_shutdown_of_the_only_gateway() {
    let (site, relay) = Site::builder()
        .gateway_args(&["--drain-timeout", "2m"])
        .start_behind_relay(2, "");
    reset_tunnel_during_gateway_shutdown(site, &relay, |site, _| {
        terminate_without_successor(&site.gateway)
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sessions_survive_tunnel_reset_during_gateway_drain() {
    let postgres = Postgres::start(&[]);
    let (mut site, _peer) = site_with_peer_gateway(&postgres, "2m");
    let relay = Relay::start(site.listen_addr());
    site.add_agent_through(&relay, "agent-1", &["--tunnels", "2"]);
    site.wait_for_tunnels(&relay, 2);
    reset_tunnel_during_gateway_shutdown(site, &relay, |site, echo| {
        site.gateway.terminate();
        eventually("new sessions are rejected", TIMEOUT, || {
            caller::open_echo(echo).is_err().then_some(())
        });
    });
}

/// `terminate` starts the shutdown, and gets the address of an echo resource.
fn reset_tunnel_during_gateway_shutdown(
    mut site: Site,
    relay: &Relay,
    terminate: fn(&Site, SocketAddr),
) {
    let seed = load::seed_from_env(1);
    let answers = site.create_resource("answers", target::echo());
    let echo = site.create_resource("echo", target::echo());
    let interactive = SessionLoad::interactive(answers, 20, REQUEST_INTERVAL, seed);
    let tunnels = relay.connections();
    terminate(&site, echo);
    wait_for_progress(&interactive);
    tunnels[0].cut(CloseMode::Reset);
    wait_for_progress(&interactive);
    assert!(
        site.gateway.exit_status().is_none(),
        "it waits for its sessions"
    );
    let summary = interactive.finish();
    assert!(
        summary.failures().is_empty(),
        "SEED={seed}: {:?}",
        summary.failures()
    );
    assert_eq!(
        site.gateway.wait(TIMEOUT).code(),
        Some(0),
        "{}",
        site.gateway.log()
    );
}

#[test]
fn detached_session_is_reset_when_gateway_stops() {
    let mut site = Site::builder()
        .gateway_args(&["--drain-timeout", "3s"])
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let (session, _) = caller::open_echo(echo).unwrap();
    site.agents[0].process.kill();
    let dead = site.agents[0].id.clone();
    eventually("the gateway updates the agent's status", TIMEOUT, || {
        (site.member_status(&dead) == "no_response").then_some(())
    });
    site.gateway.terminate();
    caller::expect_reset(session, TIMEOUT);
    assert_eq!(site.gateway.wait(TIMEOUT).code(), Some(0));
    let log = site.gateway.log();
    assert!(
        log.contains("drain timed out, terminating remaining sessions sessions=1"),
        "{log}"
    );
}

#[test]
fn detached_session_is_reset_when_agent_stops() {
    let (mut site, relay) = Site::builder().start_behind_relay(1, "drain_timeout: 3s\n");
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let resource = site.create_resource("watched", target.local_addr().unwrap());
    let mut session = caller::connect(resource).unwrap();
    session.write_all(b"x").unwrap();
    let at_target = target::accept_first_with_data(&target).unwrap();
    relay.refuse_connections();
    relay.cut(CloseMode::Reset);
    let agent = &mut site.agents[0].process;
    eventually("it has no tunnel", TIMEOUT, || {
        agent
            .log()
            .contains("tunnel down, reconnecting")
            .then_some(())
    });
    agent.terminate();
    caller::expect_reset(at_target, TIMEOUT);
    assert_eq!(agent.wait(TIMEOUT).code(), Some(0), "{}", agent.log());
}

#[test]
fn sessions_survive_tunnel_reset_during_agent_drain() {
    let seed = load::seed_from_env(2);
    let (mut site, relay) = Site::builder().start_behind_relay(2, "drain_timeout: 2m\n");
    let answers = site.create_resource("answers", target::echo());
    let interactive = SessionLoad::interactive(answers, 20, REQUEST_INTERVAL, seed);
    let drained = site.agents[0].id.clone();
    let tunnels = relay.connections();
    site.add_agent("agent-2", &[]);
    site.wait_for_members(2);
    site.agents[0].process.terminate();
    eventually("the gateway updates the agent's status", TIMEOUT, || {
        (site.member_status(&drained) == "draining").then_some(())
    });
    wait_for_progress(&interactive);
    tunnels[0].cut(CloseMode::Reset);
    wait_for_progress(&interactive);
    let echo = site.create_resource("echo", target::echo());
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
    }
    assert!(
        !site.sessions_per_member("echo").contains_key(&drained),
        "new sessions avoid the draining agent"
    );
    assert!(
        site.agents[0].process.exit_status().is_none(),
        "it waits for its sessions"
    );
    let summary = interactive.finish();
    assert!(
        summary.failures().is_empty(),
        "SEED={seed}: {:?}",
        summary.failures()
    );
    let agent = &mut site.agents[0].process;
    assert_eq!(agent.wait(TIMEOUT).code(), Some(0), "{}", agent.log());
}
