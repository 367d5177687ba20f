//! Measures how much CPU time other programs use. Figures of a busy machine are unreliable, and the report
//! must say so.

use std::{
    fs, process,
    time::{Duration, Instant},
};

use warren_testkit::hold;

use crate::usage;

/// With this many CPUs in use by others, a measurement still counts as undisturbed.
pub(crate) const QUIET: f64 = 0.1;
/// How long the CPU usage is observed before a measurement.
const LOOK: Duration = Duration::from_millis(400);

/// The CPU time of all other programs since this value was made.
#[derive(Debug)]
pub(crate) struct Others {
    since: Instant,
    before: f64,
}

impl Others {
    pub(crate) fn watch() -> Self {
        Self { since: Instant::now(), before: others_seconds() }
    }

    /// The average number of CPUs that the others used.
    pub(crate) fn cpus(&self) -> f64 {
        ((others_seconds() - self.before) / self.since.elapsed().as_secs_f64()).max(0.0)
    }
}

/// Waits until other programs are idle, or until `deadline`.
pub(crate) fn wait(deadline: Instant) {
    while Instant::now() < deadline {
        let others = Others::watch();
        hold("the machine is looked at", LOOK, || true);
        if others.cpus() <= QUIET {
            return;
        }
    }
}

/// The machine's CPU time since its start, without that of the bench and its descendants.
fn others_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let all = busy_ticks(stat.lines().next().unwrap_or_default()) as f64 / usage::TICKS_PER_SECOND;
    all - usage::of(&[process::id()]).cpu_seconds
}

/// The sum of user, nice, system, irq, softirq and steal. Idle time is left out, and so are guests, which
/// user includes.
fn busy_ticks(line: &str) -> u64 {
    let ticks: Vec<u64> = line.split_whitespace().skip(1).map_while(|field| field.parse().ok()).collect();
    [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_not_busy() {
        assert_eq!(busy_ticks("cpu  1 20 300 99999 88888 4000 50000 600000 7 7"), 654_321);
    }
}
