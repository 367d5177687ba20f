//! Tunnel faults: blackholes, idle timeouts, gateway outages and packet loss.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, assert_holds, caller,
    faults::{netns, relay::Direction},
    load::{BulkLoad, BulkSession, BulkTarget, SessionLoad, TransferSizes},
    target,
    wait::{sleep, uptime},
};

use super::{
    Recorder,
    support::{HeldSessions, wait_until},
};
use crate::{
    cluster::{BlockedDirections, Cluster, Fault},
    oracle::gateway_log::fetch_records,
};

/// The gateway routes no new sessions to an agent that has been silent for 4 s. The rest allows for
/// timer granularity and scheduling delay.
const SUSPECT_LIMIT: Duration = Duration::from_millis(4_100);
/// A tunnel is closed after receiving nothing for 8 s.
const CLOSE_LIMIT: Duration = Duration::from_secs(9);
const RECONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Fault 17: an agent's tunnels are blackholed in both directions.
pub(super) fn blackhole_both_directions(recorder: &mut Recorder) {
    run_blackhole(recorder, BlockedDirections::Both);
}

/// Fault 18: an agent's tunnels are blackholed in one randomly chosen direction.
pub(super) fn blackhole_one_direction(recorder: &mut Recorder) {
    let blocked = [BlockedDirections::ToGateway, BlockedDirections::ToAgent]
        [recorder.random_below(2) as usize];
    run_blackhole(recorder, blocked);
}

/// Blackholes the tunnels of one of three agents while callers are opening sessions.
fn run_blackhole(recorder: &mut Recorder, blocked: BlockedDirections) {
    let mut cluster = Cluster::with_first_agent_behind_relay();
    let held = HeldSessions::open(&cluster.site, 30);
    let id = cluster.site.agents[0].id.clone();
    // The gateway treats any traffic from an agent as proof of liveness, so an agent that can only
    // send must detect the fault itself.
    let (closed_label, last_routed_label, detection_limit) = match blocked {
        BlockedDirections::ToAgent => (
            "send-only agent's tunnels closed after",
            "last session routed to a send-only agent",
            CLOSE_LIMIT,
        ),
        _ => (
            "tunnels closed after",
            "last session routed to the agent",
            SUSPECT_LIMIT,
        ),
    };
    let opens = SessionLoad::opens(held.echo, 8, Duration::from_millis(100));
    opens.wait_for_opens(50);
    let blackholed_at = uptime();
    let black_hole = cluster.inject(Fault::BlackHole(blocked), &[0]);
    cluster.ledger.entries[black_hole].noticed = Some(blackholed_at + detection_limit);
    wait_until("the agent's tunnels close", || {
        cluster.site.member(&id)["tunnels"] == 0
    });
    recorder.check_duration(closed_label, uptime() - blackholed_at, CLOSE_LIMIT);
    // Sessions on other agents are unaffected. Those on the blackholed agent stall until it is
    // back.
    recorder.check_count(
        "sessions lost on other agents",
        held.count_lost_except(&id),
        0,
    );
    recorder.check_sessions(&cluster, &opens.finish());
    let routed = fetch_records(&cluster.site).into_iter().filter(|record| {
        record.member == id || record.attempts.iter().any(|attempt| attempt.chosen == id)
    });
    let last = routed
        .map(|record| record.started.saturating_sub(blackholed_at))
        .max();
    recorder.check_duration_below(
        last_routed_label,
        last.unwrap_or_default(),
        detection_limit,
        detection_limit + Duration::from_secs(2),
    );
    let healed = Instant::now();
    cluster.heal(black_hole);
    wait_until("the agent is active again", || {
        cluster.site.member_status(&id) == "active"
    });
    recorder.check_duration("recovery after healing", healed.elapsed(), RECONNECT_LIMIT);
    recorder.check_count("sessions lost on the agent", held.count_lost(), 0);
}

/// Fault 19: idle tunnels send keepalives often enough to survive a middlebox's idle timeout.
pub(super) fn idle_tunnels_send_keepalives(recorder: &mut Recorder) {
    /// A tenth of the middlebox's timeout.
    const GAP_LIMIT: Duration = Duration::from_secs(6);
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(7);
    let (site, relay) = Site::builder().start_behind_relay(2, "");
    let held = HeldSessions::open(&site, 300);
    let connections = relay.connections();
    // When each direction of each connection was first seen with a byte count.
    let mut first_seen = BTreeMap::new();
    let mut longest = Duration::ZERO;
    assert_holds("tunnels stay idle", OBSERVATION_PERIOD, || {
        for connection in &connections {
            for direction in Direction::BOTH {
                let key = (
                    connection.number(),
                    direction as usize,
                    connection.bytes_forwarded(direction),
                );
                longest = longest.max(first_seen.entry(key).or_insert_with(Instant::now).elapsed());
            }
        }
        true
    });
    recorder.check_duration("longest gap in tunnel traffic", longest, GAP_LIMIT);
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
    let mut cluster = Cluster::with_agents(5);
    let echo = cluster.site.create_resource("echo", target::echo());
    wait_for_ten_tunnels(&mut cluster.site);
    let kill = cluster.inject(Fault::KillGateway, &[]);
    sleep(DOWNTIME);
    cluster.heal(kill);
    let restarted_at = Instant::now();
    let elapsed = wait_until("callers are served", || caller::open_echo(echo).is_ok());
    recorder.check_duration("first session after restart", elapsed, RECONNECT_LIMIT);
    wait_for_ten_tunnels(&mut cluster.site);
    recorder.check_duration(
        "all tunnels reconnected",
        restarted_at.elapsed(),
        RECONNECT_LIMIT,
    );
}

fn wait_for_ten_tunnels(site: &mut Site) {
    wait_until("every agent has two tunnels", || {
        site.gateway.metric("warren_gateway_tunnels", "") == 10.0
    });
}

/// Fault 28: bulk transfers under 5% packet loss.
pub(super) fn packet_loss(recorder: &mut Recorder) {
    const SIZES: TransferSizes = TransferSizes {
        up: 16 << 20,
        down: 16 << 20,
    };
    let mut lan = netns::Lan::new();
    let gateway_host = lan.add_host();
    let mut cluster = Cluster::new(
        Site::builder()
            .gateway_in(gateway_host.launch_env())
            .start(),
    );
    cluster.hosts.push(lan.add_host());
    cluster.site.grow_to(1, &cluster.hosts[0].launch_env(), &[]);
    let target = BulkTarget::start(u64::MAX);
    let bulk = cluster.site.create_resource("bulk", target.address);
    let session = BulkSession {
        seed: recorder.random_below(u64::MAX),
        sizes: SIZES,
        rate: u64::MAX,
    };
    let run = || {
        let start = Instant::now();
        let lost = BulkLoad::start(bulk, [session]).finish(&target);
        assert!(lost.is_empty(), "{lost:?}");
        start.elapsed()
    };
    recorder.record_duration("16 MiB each way without loss", run());
    gateway_host.set_packet_loss(5);
    cluster.inject(Fault::PacketLoss(5), &[0]);
    recorder.record_duration("16 MiB each way with loss", run());
    let tunnels_closed = cluster
        .site
        .gateway
        .metric("warren_tunnel_closed_total", "");
    recorder.check_count("tunnels closed", tunnels_closed as usize, 0);
}
