//! Wall clock faults.

use std::time::Duration;

use warren_testkit::{FakeClock, Process, Site, assert_holds, caller, eventually};

use super::{
    Recorder, WAIT_TIMEOUT,
    support::{
        DAY, HeldSessions, add_three_agents, parse_log_time, raft_statuses, time_of_day,
        write_until_acknowledged,
    },
};
use crate::cluster::Cluster;

const SECONDS_PER_HOUR: i64 = 3_600;
/// Long enough to span several leader leases.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(1_500);

/// Fault 8: one member's clock jumps forward and back by an hour.
pub(super) fn clock_jumps_on_one_member(recorder: &mut Recorder) {
    // Change the clock of the member that bootstraps the group, because it is usually the leader.
    let clock = FakeClock::new();
    let mut cluster = add_three_agents(Site::builder().start(), &clock.launch_env());
    let held = HeldSessions::open(&cluster.site, 30);
    recorder.record_count(
        "faults that affected the leader",
        usize::from(cluster.site.leader_index() == 0),
    );
    let (term_before, closed_before) = term_and_closed_tunnels(&mut cluster);
    for hours in [1, -1, 0] {
        clock.set_offset(hours * SECONDS_PER_HOUR);
        assert_eq!(
            clock_offset_hours(&cluster.site.agents[0].process),
            hours.rem_euclid(24) as u64,
            "the agent's clock did not change"
        );
        assert_holds("callers are served", OBSERVATION_PERIOD, || {
            caller::open_echo(held.echo).is_ok()
        });
        write_until_acknowledged(&cluster.site, &format!("at-{}", hours + 1));
    }
    let (term, closed) = term_and_closed_tunnels(&mut cluster);
    recorder.check_count("elections", term - term_before, 0);
    recorder.check_count("tunnels closed", closed - closed_before, 0);
    recorder.check_count("sessions lost", held.count_lost(), 0);
}

fn term_and_closed_tunnels(cluster: &mut Cluster) -> (usize, usize) {
    let term = raft_statuses(cluster).iter().map(|raft| raft.term).max();
    (
        term.unwrap_or(0) as usize,
        cluster
            .site
            .gateway
            .metric("warren_tunnel_closed_total", "") as usize,
    )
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
    let ahead = at + DAY - time_of_day();
    (ahead.as_secs_f64() / SECONDS_PER_HOUR as f64).round() as u64 % 24
}
