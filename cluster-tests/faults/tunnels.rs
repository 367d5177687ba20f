//! Tunnel faults: blackholes, idle timeouts, gateway outages and packet loss.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, assert_holds, caller, eventually,
    faults::{netns, relay::Direction},
    http,
    load::{
        BulkLoad, BulkSession, BulkTarget, TransferSizes,
        connect_load::{ConnectAttempt, ConnectLoad},
    },
    target,
};

use super::{
    Recorder,
    members::count_failures,
    sites::site_with_one_agent_behind_relay,
    support::{HeldSessions, WAIT_TIMEOUT},
};

/// The gateway routes no new sessions to an agent that has been silent for this long.
const SUSPECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A tunnel is closed after receiving nothing for this long.
const DEAD_TIMEOUT: Duration = Duration::from_secs(8);
/// Allowance for timer granularity and scheduling delay.
const TIMER_SLACK: Duration = Duration::from_millis(100);
const RECONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Fault 17: an agent's tunnels are blackholed in both directions.
pub(super) fn blackhole_both_directions(recorder: &mut Recorder) {
    run_blackhole(recorder, &Direction::BOTH);
}

/// Fault 18: an agent's tunnels are blackholed in one randomly chosen direction.
pub(super) fn blackhole_one_direction(recorder: &mut Recorder) {
    let one = Direction::BOTH[recorder.random_below(2) as usize];
    run_blackhole(recorder, &[one]);
}

/// Blackholes the tunnels of one of three agents while callers are opening sessions.
fn run_blackhole(recorder: &mut Recorder, directions: &[Direction]) {
    let (site, relay) = site_with_one_agent_behind_relay();
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let agent_id = site.agents[0].id.clone();
    // The gateway treats any traffic from an agent as proof of liveness, so an agent that can only
    // send must detect the fault itself.
    let is_send_only = *directions == [Direction::ToAgent];
    let (closed_label, last_routed_label) = match is_send_only {
        true => (
            "send-only agent's tunnels closed after",
            "last session routed to a send-only agent",
        ),
        false => ("tunnels closed after", "last session routed to the agent"),
    };
    let opens = ConnectLoad::start(echo, 8, Duration::from_millis(100));
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 50).then_some(())
    });
    let blackholed_at = Instant::now();
    relay.black_hole(directions);
    eventually("the agent's tunnels close", WAIT_TIMEOUT, || {
        (site.member(&agent_id)["tunnels"] == 0).then_some(())
    });
    recorder.check_duration(
        closed_label,
        blackholed_at.elapsed(),
        DEAD_TIMEOUT + Duration::from_secs(1),
        WAIT_TIMEOUT,
    );
    // Sessions on other agents are unaffected. Those on the blackholed agent stall until it is
    // back.
    let (affected, unaffected): (Vec<_>, Vec<_>) = held
        .sessions
        .drain(..)
        .zip(held.members.drain(..))
        .partition(|(_, member)| *member == agent_id);
    (held.sessions, held.members) = unaffected.into_iter().unzip();
    recorder.check_count("sessions lost on other agents", held.count_lost(), 0);
    let results: Vec<_> = opens
        .finish()
        .into_iter()
        .filter(|opened| opened.started > blackholed_at)
        .collect();
    let tried = callers_routed_to(&site, &agent_id);
    let routed_to_agent = |opened: &&ConnectAttempt| {
        opened
            .local_addr
            .is_some_and(|from| tried.get(&from.to_string()) == Some(&true))
    };
    let last = results
        .iter()
        .filter(routed_to_agent)
        .map(|opened| opened.started - blackholed_at)
        .max()
        .unwrap_or_default();
    let detection_limit = if is_send_only {
        DEAD_TIMEOUT + Duration::from_secs(1)
    } else {
        SUSPECT_TIMEOUT + TIMER_SLACK
    };
    recorder.check_duration(
        last_routed_label,
        last,
        detection_limit,
        detection_limit + Duration::from_secs(2),
    );
    let late: Vec<_> = results
        .iter()
        .filter(|opened| opened.started > blackholed_at + detection_limit)
        .cloned()
        .collect();
    recorder.check_count("failed opens after detection", count_failures(&late), 0);
    recorder.record_count(
        "failed opens before detection",
        count_failures(&results) - count_failures(&late),
    );
    let healed = Instant::now();
    relay.heal();
    eventually("the agent is active again", WAIT_TIMEOUT, || {
        (site.member_status(&agent_id) == "active").then_some(())
    });
    recorder.check_duration(
        "recovery after healing",
        healed.elapsed(),
        RECONNECT_LIMIT,
        WAIT_TIMEOUT,
    );
    (held.sessions, held.members) = affected.into_iter().unzip();
    recorder.check_count("sessions lost on the agent", held.count_lost(), 0);
}

/// Returns, for each caller's address, whether its session was attempted on `member`. The kernel
/// reuses source ports, and an address with several sessions counts only if all of them were.
fn callers_routed_to(site: &Site, member: &str) -> BTreeMap<String, bool> {
    let mut tried = BTreeMap::new();
    for record in site.sessions("echo") {
        let mut attempts = record["attempts"].as_array().into_iter().flatten();
        // A session that is being opened has a member, but no attempt yet.
        let was_tried =
            record["agent_id"] == member || attempts.any(|attempt| attempt["agent_id"] == member);
        let address = record["caller_address"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        *tried.entry(address).or_insert(true) &= was_tried;
    }
    tried
}

/// Fault 19: idle tunnels send keepalives often enough to survive a middlebox's idle timeout.
pub(super) fn idle_tunnels_send_keepalives(recorder: &mut Recorder) {
    const MIDDLEBOX_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(7);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 300);
    let connections = relay.connections();
    let count = |direction: Direction| {
        connections
            .iter()
            .map(|one| one.bytes_forwarded(direction))
            .collect::<Vec<_>>()
    };
    let mut last: Vec<_> = Direction::BOTH
        .iter()
        .flat_map(|direction| count(*direction))
        .map(|bytes| (bytes, Instant::now()))
        .collect();
    let mut longest = Duration::ZERO;
    assert_holds("tunnels stay idle", OBSERVATION_PERIOD, || {
        let now = Instant::now();
        for ((last_bytes, since), bytes) in last.iter_mut().zip(
            Direction::BOTH
                .iter()
                .flat_map(|direction| count(*direction)),
        ) {
            longest = longest.max(now - *since);
            if bytes != *last_bytes {
                *last_bytes = bytes;
                *since = now;
            }
        }
        true
    });
    recorder.check_duration(
        "longest gap in tunnel traffic",
        longest,
        MIDDLEBOX_IDLE_TIMEOUT / 10,
        MIDDLEBOX_IDLE_TIMEOUT,
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
    recorder.check_count(
        "tunnel reconnects",
        relay.connections().len().abs_diff(connections.len()),
        0,
    );
}

/// Fault 22: the gateway crashes and all five agents reconnect.
pub(super) fn gateway_killed(recorder: &mut Recorder) {
    const DOWNTIME: Duration = Duration::from_secs(3);
    let mut site = Site::with_agents(5);
    let echo = site.create_resource("echo", target::echo());
    let metrics = site.gateway.address("metrics");
    let tunnels = || {
        http::get(metrics, "/metrics").map_or(0.0, |(_, text)| {
            http::sum_samples(&text, "warren_gateway_tunnels", "")
        })
    };
    eventually("every agent has two tunnels", WAIT_TIMEOUT, || {
        (tunnels() == 10.0).then_some(())
    });
    site.kill_gateway();
    let killed = Instant::now();
    eventually("the downtime has elapsed", WAIT_TIMEOUT, || {
        (killed.elapsed() >= DOWNTIME).then_some(())
    });
    site.restart_gateway();
    let restarted_at = Instant::now();
    let (_, elapsed) = eventually("callers are served", WAIT_TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    recorder.check_duration(
        "first session after restart",
        elapsed,
        RECONNECT_LIMIT,
        WAIT_TIMEOUT,
    );
    eventually("all tunnels reconnect", WAIT_TIMEOUT, || {
        let (_, text) = http::get(site.gateway.address("metrics"), "/metrics").ok()?;
        (http::sum_samples(&text, "warren_gateway_tunnels", "") == 10.0).then_some(())
    });
    recorder.check_duration(
        "all tunnels reconnected",
        restarted_at.elapsed(),
        RECONNECT_LIMIT,
        WAIT_TIMEOUT,
    );
}

/// Fault 28: bulk transfers under 5% packet loss.
pub(super) fn packet_loss(recorder: &mut Recorder) {
    const BYTES_PER_DIRECTION: u64 = 16 << 20;
    netns::run_isolated(|| {
        let mut lan = netns::Lan::new();
        let gateway_host = lan.add_host();
        let agent_host = lan.add_host();
        let mut site = Site::builder()
            .gateway_in(gateway_host.launch_env())
            .start();
        site.add_agent_in(&agent_host.launch_env(), "agent-1", &[]);
        site.wait_for_members(1);
        let exchange = BulkTarget::start(u64::MAX);
        let bulk = site.create_resource("bulk", exchange.address);
        let seed = recorder.random_below(u64::MAX);
        let run = || {
            let start = Instant::now();
            let sizes = TransferSizes {
                up: BYTES_PER_DIRECTION,
                down: BYTES_PER_DIRECTION,
            };
            let lost = BulkLoad::start(
                bulk,
                [BulkSession {
                    seed,
                    sizes,
                    rate: u64::MAX,
                }],
            )
            .finish(&exchange);
            assert!(lost.is_empty(), "SEED={seed}: {lost:?}");
            start.elapsed()
        };
        recorder.record_duration("16 MiB each way without loss", run());
        gateway_host.set_packet_loss(5);
        agent_host.set_packet_loss(5);
        recorder.record_duration("16 MiB each way with loss", run());
        let tunnels_closed = http::sum_samples(
            &http::metrics(site.gateway.address("metrics")),
            "warren_tunnel_closed_total",
            "",
        );
        recorder.check_count("tunnels closed", tunnels_closed as usize, 0);
    });
}
