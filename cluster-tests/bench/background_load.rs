//! Measures CPU use by unrelated processes. Results from a busy machine are unreliable, so the
//! report includes this.

use std::{
    fs, process,
    time::{Duration, Instant},
};

use warren_testkit::assert_holds;

use crate::usage;

/// Background load, in CPUs, up to which a measurement counts as undisturbed.
pub(crate) const MAX_BACKGROUND_CPUS: f64 = 0.1;
/// How long the CPU usage is observed before a measurement.
const SAMPLE_PERIOD: Duration = Duration::from_millis(400);

/// Measures the CPU time used by processes outside the benchmark.
#[derive(Debug)]
pub(crate) struct BackgroundCpuMeter {
    since: Instant,
    initial_cpu_seconds: f64,
}

impl BackgroundCpuMeter {
    pub(crate) fn start() -> Self {
        Self {
            since: Instant::now(),
            initial_cpu_seconds: background_cpu_seconds(),
        }
    }

    /// Returns the average background load since the meter started, in CPUs.
    pub(crate) fn average_cpus(&self) -> f64 {
        ((background_cpu_seconds() - self.initial_cpu_seconds) / self.since.elapsed().as_secs_f64())
            .max(0.0)
    }
}

/// Waits until other programs are idle, or until `deadline`.
pub(crate) fn wait_until_idle(deadline: Instant) {
    while Instant::now() < deadline {
        let meter = BackgroundCpuMeter::start();
        assert_holds("sampling background load", SAMPLE_PERIOD, || true);
        if meter.average_cpus() <= MAX_BACKGROUND_CPUS {
            return;
        }
    }
}

/// Returns the machine's CPU time since boot, minus that of the benchmark and its descendants.
fn background_cpu_seconds() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let all = busy_ticks(stat.lines().next().unwrap_or_default()) as f64 / usage::TICKS_PER_SECOND;
    all - usage::process_tree_usage(&[process::id()]).cpu_seconds
}

/// Sums user, nice, system, irq, softirq and steal from a `/proc/stat` line. Guest time is already
/// included in user.
fn busy_ticks(line: &str) -> u64 {
    let ticks: Vec<u64> = line
        .split_whitespace()
        .skip(1)
        .map_while(|field| field.parse().ok())
        .collect();
    [0, 1, 2, 5, 6, 7]
        .iter()
        .filter_map(|at| ticks.get(*at))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_ticks_exclude_idle_and_guest_time() {
        assert_eq!(
            busy_ticks("cpu  1 20 300 99999 88888 4000 50000 600000 7 7"),
            654_321
        );
    }
}
