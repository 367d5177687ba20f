//! Measures CPU use by unrelated processes. Results from a busy machine are unreliable, so the report
//! includes this.

use std::{
    fs, process,
    time::{Duration, Instant},
};

use warren_testkit::hold;

use crate::usage;

/// Background load, in CPUs, up to which a measurement counts as undisturbed.
pub(crate) const QUIET: f64 = 0.1;
/// How long the CPU usage is observed before a measurement.
const LOOK: Duration = Duration::from_millis(400);

/// Measures the CPU time used by processes outside the benchmark.
#[derive(Debug)]
pub(crate) struct Others {
    since: Instant,
    before: f64,
}

impl Others {
    pub(crate) fn watch() -> Self {
        Self { since: Instant::now(), before: others_seconds() }
    }

    /// Returns the average background load since the meter started, in CPUs.
    pub(crate) fn cpus(&self) -> f64 {
        ((others_seconds() - self.before) / self.since.elapsed().as_secs_f64()).max(0.0)
    }
}

/// Waits until other programs are idle, or until `deadline`.
pub(crate) fn wait(deadline: Instant) {
    while Instant::now() < deadline {
        let others = Others::watch();
        hold("sampling background load", LOOK, || true);
        if others.cpus() <= QUIET {
            return;
        }
    }
}

/// Returns the machine's CPU time since boot, minus that of the benchmark and its descendants.
fn others_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let all = busy_ticks(stat.lines().next().unwrap_or_default()) as f64 / usage::TICKS_PER_SECOND;
    all - usage::of(&[process::id()]).cpu_seconds
}

/// Sums user, nice, system, irq, softirq and steal from a `/proc/stat` line. Guest time is already included
/// in user.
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
