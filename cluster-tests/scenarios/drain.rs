//! Gateway shutdown: one signal starts a graceful drain, and a second signal exits immediately.

use std::{
    net::TcpStream,
    time::{Duration, Instant},
};

use warren_testkit::{Site, caller, eventually, http, target};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Starts a site with one agent and the given gateway drain timeout, and opens a session.
fn site_with_session(drain_timeout: &str) -> (Site, TcpStream) {
    let mut site = Site::builder().gateway_args(&["--drain-timeout", drain_timeout]).start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let (session, _) = caller::open_echo(echo).unwrap();
    (site, session)
}

fn start_gateway_drain(site: &mut Site) {
    let metrics = site.gateway.address("metrics");
    site.gateway.terminate();
    eventually("it is not ready", Duration::from_secs(5), || {
        http::get(metrics, "/readyz").is_ok_and(|(status, _)| status == 503).then_some(())
    });
}

#[test]
fn draining_gateway_finishes_sessions_and_rejects_new_ones() {
    let (mut site, mut session) = site_with_session("30s");
    let echo = session.peer_addr().unwrap();
    start_gateway_drain(&mut site);
    eventually("new sessions are rejected", Duration::from_secs(5), || {
        caller::open_echo(echo).is_err().then_some(())
    });
    for _ in 0..20 {
        caller::round_trip(&mut session, b"to the end").unwrap();
    }
    assert!(site.gateway.exit_status().is_none(), "it waits for its sessions");
    drop(session);
    let status = site.gateway.wait(Duration::from_secs(10));
    assert_eq!(status.code(), Some(0), "{}", site.gateway.log());
    assert!(site.agents[0].process.exit_status().is_none(), "an agent outlives its gateway");
    site.restart_gateway();
    site.wait_for_members(1);
    eventually("the same port serves again", Duration::from_secs(10), || caller::open_echo(echo).ok());
}

#[test]
fn drain_timeout_terminates_remaining_sessions() {
    let (mut site, mut session) = site_with_session("1s");
    let start = Instant::now();
    // The drain may be over before a poll of `/readyz` sees it.
    site.gateway.terminate();
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    let elapsed = start.elapsed();
    assert!(elapsed >= Duration::from_secs(1), "not before the deadline: {elapsed:?}");
    let status = site.gateway.wait(Duration::from_secs(10));
    assert_eq!(status.code(), Some(0), "{}", site.gateway.log());
    assert!(site.gateway.log().contains("terminating remaining sessions"), "{}", site.gateway.log());
}

#[test]
fn second_signal_stops_gateway_immediately() {
    let (mut site, mut session) = site_with_session("10m");
    start_gateway_drain(&mut site);
    site.gateway.terminate();
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    site.gateway.wait(Duration::from_secs(10));
}
