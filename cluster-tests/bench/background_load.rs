//! Measures CPU use by unrelated processes. Results from a busy machine are unreliable, so the
//! report includes this.

use std::{
    process,
    time::{Duration, Instant},
};

use warren_testkit::{usage, wait::sleep};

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
        sleep(SAMPLE_PERIOD);
        if meter.average_cpus() <= MAX_BACKGROUND_CPUS {
            return;
        }
    }
}

/// Returns the machine's CPU time since boot, minus that of the benchmark and its descendants.
fn background_cpu_seconds() -> f64 {
    usage::machine_cpu_seconds() - usage::cpu_seconds(&[process::id()])
}
