//! Tunnels whose packets are silently dropped. There is no socket error, so both sides must detect
//! the failure with timeouts.

use std::time::Duration;

use warren_testkit::{
    Relay, Site, eventually,
    faults::relay::{Direction, RelayConnection},
    load::{self, SessionLoad},
    target,
};

/// Returns the tunnel that currently carries the most data.
fn busiest_tunnel(relay: &Relay, interactive: &SessionLoad) -> RelayConnection {
    let traffic = || {
        relay
            .connections()
            .into_iter()
            .map(|connection| (total_bytes(&connection), connection))
    };
    let before: Vec<_> = traffic().collect();
    let answered = interactive.response_count();
    eventually("there is traffic", Duration::from_secs(10), || {
        (interactive.response_count() > answered + 200).then_some(())
    });
    let growth = traffic()
        .zip(before)
        .map(|((now, connection), (before, _))| (now - before, connection));
    growth.max_by_key(|(growth, _)| *growth).unwrap().1
}

fn total_bytes(connection: &RelayConnection) -> u64 {
    Direction::BOTH
        .iter()
        .map(|direction| connection.bytes_forwarded(*direction))
        .sum()
}

/// Blackholes one of two tunnels under 20 sessions, and asserts that all continue.
fn assert_sessions_survive_blackholed_tunnel(directions: &[Direction]) {
    let seed = load::seed_from_env(1);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let answers = site.create_resource("answers", target::echo());
    let interactive = SessionLoad::interactive(answers, 20, Duration::from_millis(50), seed);
    let blackholed = busiest_tunnel(&relay, &interactive);
    blackholed.black_hole(directions);
    eventually("the tunnel is replaced", Duration::from_secs(15), || {
        let up = relay.connections();
        let fresh = up
            .iter()
            .filter(|connection| connection.number() != blackholed.number())
            .count();
        (fresh == 2 && site.member(&site.agents[0].id)["tunnels"] == 2).then_some(())
    });
    let before = interactive.response_count();
    eventually("sessions make progress", Duration::from_secs(10), || {
        (interactive.response_count() > before + 200).then_some(())
    });
    let summary = interactive.finish();
    assert!(
        summary.failures().is_empty(),
        "SEED={seed}: {:?}",
        summary.failures()
    );
    let stall = summary.latencies().max();
    assert!(
        stall > Duration::from_secs(1),
        "the blackhole caused no stall: {stall:?}"
    );
    let logs = site.gateway.log() + &site.agents[0].process.log();
    assert!(
        !logs.contains("no data received for"),
        "sessions waited until the tunnel was declared dead: {logs}"
    );
    assert!(
        site.sessions("answers")
            .iter()
            .all(|session| session["outcome"] != "tunnel_lost")
    );
}

#[test]
fn sessions_migrate_from_tunnel_blackholed_in_both_directions() {
    assert_sessions_survive_blackholed_tunnel(&Direction::BOTH);
}

#[test]
fn sessions_migrate_from_tunnel_blackholed_toward_gateway() {
    assert_sessions_survive_blackholed_tunnel(&[Direction::ToGateway]);
}

#[test]
fn sessions_migrate_from_tunnel_blackholed_toward_agent() {
    assert_sessions_survive_blackholed_tunnel(&[Direction::ToAgent]);
}

#[test]
fn sessions_survive_brief_blackhole_of_all_tunnels() {
    let seed = load::seed_from_env(2);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let answers = site.create_resource("answers", target::echo());
    let interactive = SessionLoad::interactive(answers, 20, Duration::from_millis(50), seed);
    let id = site.agents[0].id.clone();
    relay.black_hole(&Direction::BOTH);
    eventually("the gateway notices", Duration::from_secs(8), || {
        (site.member_status(&id) == "no_response").then_some(())
    });
    relay.heal();
    eventually("the agent is active again", Duration::from_secs(10), || {
        (site.member_status(&id) == "active").then_some(())
    });
    let answered = interactive.response_count();
    eventually("sessions make progress", Duration::from_secs(10), || {
        (interactive.response_count() > answered + 200).then_some(())
    });
    let summary = interactive.finish();
    assert!(
        summary.failures().is_empty(),
        "SEED={seed}: {:?}",
        summary.failures()
    );
}
