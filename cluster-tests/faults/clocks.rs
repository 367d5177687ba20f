//! Wall clock faults.

use std::time::Duration;

use warren_testkit::{Clock, Process, caller, eventually, hold, http, target};

use super::{
    Seen,
    reach::{DAY, Held, Moment, SOON, metrics, said, time_of_day, writable},
    sites::one_in,
};

const HOUR: i64 = 3_600;
/// Long enough to span several leader leases.
const WATCHED: Duration = Duration::from_millis(1_500);

/// Fault 8: one member's clock jumps forward and back by an hour.
pub(super) fn set_on_one(seen: &mut Seen) {
    // Change the clock of the member that bootstraps the group, because it is usually the leader.
    let (mut site, clock) = one_in(|_| {
        let clock = Clock::new();
        let place = clock.place();
        (clock, place)
    });
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    seen.counted("faults that affected the leader", usize::from(site.leader() == 0));
    let (metrics, gateway) = (metrics(&mut site), site.gateway.address("metrics"));
    let all = || metrics.iter().filter_map(|address| said(*address)).collect::<Vec<_>>();
    let ended = || http::sum(&http::metrics(gateway), "warren_tunnel_closed_total", "") as usize;
    let (before, ended_before) = (all(), ended());
    for hours in [1, -1, 0] {
        clock.set(hours * HOUR);
        assert_eq!(
            hours_ahead(&site.agents[0].process),
            hours.rem_euclid(24) as u64,
            "the agent's clock did not change"
        );
        hold("callers are served", WATCHED, || caller::open_echo(echo).is_ok());
        writable(&site, &format!("at-{}", hours + 1));
    }
    let terms = |all: &[super::reach::Said]| all.iter().map(|said| said.term).max().unwrap_or(0);
    seen.count("elections", (terms(&all()) - terms(&before)) as usize, 0);
    seen.count("tunnels closed", ended() - ended_before, 0);
    seen.count("sessions lost", held.lost(), 0);
}

/// Returns how far the process's clock is ahead of ours, in hours modulo 24. Sends SIGHUP and reads the
/// timestamp of the resulting log line.
fn hours_ahead(process: &Process) -> u64 {
    let told = || {
        let log = process.log();
        log.lines().filter(|line| line.contains("config")).filter_map(time_of_day).collect::<Vec<_>>()
    };
    let before = told().len();
    process.hang_up();
    let (at, _) = eventually("the agent reloads its config", SOON, || told().get(before).copied());
    let ahead = at + DAY - Moment::now().day;
    (ahead.as_secs_f64() / HOUR as f64).round() as u64 % 24
}
