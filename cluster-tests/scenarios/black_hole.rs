//! Tunnels whose packets are silently dropped. There is no socket error, so both sides must detect the
//! failure with timeouts.

use std::time::Duration;

use warren_testkit::{
    Relay, Site, eventually,
    load::{self, Answers, Interactive},
    relay::{Connection, Way},
};

/// A silent tunnel becomes suspect after 4 s. The remainder allows for session migration and a busy machine.
const STALL_MAX: Duration = Duration::from_secs(6);

/// Returns the tunnel that currently carries the most data.
fn busiest(relay: &Relay, interactive: &Interactive) -> Connection {
    let traffic = || relay.connections().into_iter().map(|connection| (bytes(&connection), connection));
    let before: Vec<_> = traffic().collect();
    let answered = interactive.answered();
    eventually("there is traffic", Duration::from_secs(10), || {
        (interactive.answered() > answered + 200).then_some(())
    });
    let grown = traffic().zip(before).map(|((now, connection), (before, _))| (now - before, connection));
    grown.max_by_key(|(grown, _)| *grown).unwrap().1
}

fn bytes(connection: &Connection) -> u64 {
    Way::BOTH.iter().map(|way| connection.bytes(*way)).sum()
}

/// Blackholes one of two tunnels under 20 sessions, and asserts that all continue after a bounded stall.
fn one_tunnel_falls_silent(ways: &[Way]) {
    let seed = load::seed(1);
    let (site, relay) = Site::builder().behind_relay(2, "");
    let answers = site.resource("answers", Answers::new().address);
    let interactive = Interactive::start(answers, 20, Duration::from_millis(50), seed);
    let hurt = busiest(&relay, &interactive);
    hurt.black_hole(ways);
    eventually("the tunnel is replaced", Duration::from_secs(15), || {
        let up = relay.connections();
        let fresh = up.iter().filter(|connection| connection.number() != hurt.number()).count();
        (fresh == 2 && site.member(&site.agents[0].id)["tunnels"] == 2).then_some(())
    });
    let before = interactive.answered();
    eventually("sessions make progress", Duration::from_secs(10), || {
        (interactive.answered() > before + 200).then_some(())
    });
    let summary = interactive.finish();
    assert!(summary.failures.is_empty(), "SEED={seed}: {:?}", summary.failures);
    let stall = summary.longest_stall();
    assert!(stall > Duration::from_secs(1), "the blackhole caused no stall: {stall:?}");
    assert!(stall < STALL_MAX, "SEED={seed}: {stall:?}");
    assert!(site.sessions("answers").iter().all(|session| session["outcome"] != "tunnel_lost"));
}

#[test]
fn sessions_leave_a_tunnel_that_is_silent_both_ways() {
    one_tunnel_falls_silent(&Way::BOTH);
}

#[test]
fn sessions_leave_a_tunnel_that_is_silent_towards_the_gateway() {
    one_tunnel_falls_silent(&[Way::ToGateway]);
}

#[test]
fn sessions_leave_a_tunnel_that_is_silent_towards_the_agent() {
    one_tunnel_falls_silent(&[Way::ToAgent]);
}

#[test]
fn a_short_silence_of_all_tunnels_ends_no_session() {
    let seed = load::seed(2);
    let (site, relay) = Site::builder().behind_relay(2, "");
    let answers = site.resource("answers", Answers::new().address);
    let interactive = Interactive::start(answers, 20, Duration::from_millis(50), seed);
    let id = site.agents[0].id.clone();
    relay.black_hole(&Way::BOTH);
    eventually("the gateway notices", Duration::from_secs(8), || {
        (site.member_status(&id) == "no_response").then_some(())
    });
    relay.heal();
    eventually("the agent is active again", Duration::from_secs(10), || {
        (site.member_status(&id) == "active").then_some(())
    });
    let answered = interactive.answered();
    eventually("sessions make progress", Duration::from_secs(10), || {
        (interactive.answered() > answered + 200).then_some(())
    });
    let summary = interactive.finish();
    assert!(summary.failures.is_empty(), "SEED={seed}: {:?}", summary.failures);
}
