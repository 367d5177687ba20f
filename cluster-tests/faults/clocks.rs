//! Wall clock faults.

use std::time::Duration;

use warren_testkit::{FakeClock, Process, assert_holds, caller, eventually, http, target};

use super::{
    Recorder,
    sites::site_with_custom_first_agent,
    support::{
        DAY, HeldSessions, Timestamp, WAIT_TIMEOUT, metrics_addresses, parse_log_time,
        scrape_raft_status, write_until_acknowledged,
    },
};

const SECONDS_PER_HOUR: i64 = 3_600;
/// Long enough to span several leader leases.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(1_500);

/// Fault 8: one member's clock jumps forward and back by an hour.
pub(super) fn clock_jumps_on_one_member(recorder: &mut Recorder) {
    // Change the clock of the member that bootstraps the group, because it is usually the leader.
    let (mut site, clock) = site_with_custom_first_agent(|_| {
        let clock = FakeClock::new();
        let place = clock.launch_env();
        (clock, place)
    });
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    recorder.record_count(
        "faults that affected the leader",
        usize::from(site.leader_index() == 0),
    );
    let metrics = metrics_addresses(&mut site);
    let gateway = site.gateway.address("metrics");
    let statuses = || {
        metrics
            .iter()
            .filter_map(|address| scrape_raft_status(*address))
            .collect::<Vec<_>>()
    };
    let tunnels_closed =
        || http::sum_samples(&http::metrics(gateway), "warren_tunnel_closed_total", "") as usize;
    let before = statuses();
    let closed_before = tunnels_closed();
    for hours in [1, -1, 0] {
        clock.set_offset(hours * SECONDS_PER_HOUR);
        assert_eq!(
            clock_offset_hours(&site.agents[0].process),
            hours.rem_euclid(24) as u64,
            "the agent's clock did not change"
        );
        assert_holds("callers are served", OBSERVATION_PERIOD, || {
            caller::open_echo(echo).is_ok()
        });
        write_until_acknowledged(&site, &format!("at-{}", hours + 1));
    }
    let max_term = |statuses: &[super::support::RaftStatus]| {
        statuses.iter().map(|raft| raft.term).max().unwrap_or(0)
    };
    recorder.check_count(
        "elections",
        (max_term(&statuses()) - max_term(&before)) as usize,
        0,
    );
    recorder.check_count("tunnels closed", tunnels_closed() - closed_before, 0);
    recorder.check_count("sessions lost", held.count_lost(), 0);
}

/// Returns how far the process's clock is ahead of ours, in hours modulo 24. Sends SIGHUP and reads
/// the timestamp of the resulting log line.
fn clock_offset_hours(process: &Process) -> u64 {
    let reload_times = || {
        let log = process.log();
        log.lines()
            .filter(|line| line.contains("config"))
            .filter_map(parse_log_time)
            .collect::<Vec<_>>()
    };
    let before = reload_times().len();
    process.send_sighup();
    let (at, _) = eventually("the agent reloads its config", WAIT_TIMEOUT, || {
        reload_times().get(before).copied()
    });
    let ahead = at + DAY - Timestamp::now().since_midnight;
    (ahead.as_secs_f64() / SECONDS_PER_HOUR as f64).round() as u64 % 24
}
