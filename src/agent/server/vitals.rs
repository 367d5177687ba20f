//! Periodically samples CPU, memory, file descriptor and disk usage. `warren-core` applies the thresholds.

use std::{collections::VecDeque, path::PathBuf, time::Duration};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;
use warren_core::{
    state::Verdict,
    vitals::{Vital, Vitals as UsageReport},
};

use crate::system;

/// Interval between samples.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Number of sample intervals over which CPU usage is averaged.
const CPU_LOOKS: usize = 6;

/// The task that samples resource usage.
#[derive(Debug)]
pub(crate) struct Vitals {
    data_dir: PathBuf,
    judged: UsageReport,
    /// The host's busy and total CPU time at the latest samples, in milliseconds.
    cpu: VecDeque<(u64, u64)>,
    shown: watch::Sender<UsageReport>,
}

impl Vitals {
    pub(crate) fn new(data_dir: PathBuf) -> (Self, watch::Receiver<UsageReport>) {
        let (shown, seen) = watch::channel(UsageReport::default());
        (Self { data_dir, judged: UsageReport::default(), cpu: VecDeque::new(), shown }, seen)
    }

    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            // Use a blocking thread, so that a hung network file system delays nothing else.
            let looked = spawn_blocking(move || {
                self.look();
                self
            });
            let Some(Ok(looked)) = stop.run_until_cancelled(looked).await else { return };
            self = looked;
        }
    }

    /// Takes one sample. A value that cannot be read is reported as unknown, and its health stays unchanged.
    fn look(&mut self) {
        let now_ms = crate::time::now_ms();
        let readings = [
            (Vital::Cpu, self.cpu()),
            (Vital::Memory, system::memory()),
            (Vital::Files, system::fd_usage()),
            (Vital::Disk, system::disk_usage(&self.data_dir)),
        ];
        for (vital, reading) in readings {
            let (used, limit) = reading.unwrap_or_default();
            let percent = used.saturating_mul(100).checked_div(limit);
            let name = match vital {
                Vital::Cpu => "CPU",
                Vital::Memory => "memory",
                Vital::Files => "file descriptor",
                Vital::Disk => "disk",
            };
            match self.judged.read(vital, used, limit, now_ms) {
                None => {}
                Some(Verdict::Up) => tracing::info!(percent, "{name} usage is back to normal"),
                Some(verdict) => {
                    tracing::warn!(percent, health = verdict.as_str(), "high {name} usage");
                }
            }
        }
        self.shown.send_replace(self.judged);
    }

    fn cpu(&mut self) -> Option<(u64, u64)> {
        let latest = system::host_cpu_time()?;
        self.cpu.push_back(latest);
        if self.cpu.len() > CPU_LOOKS + 1 {
            self.cpu.pop_front();
        }
        let first = self.cpu.front()?;
        Some((latest.0.saturating_sub(first.0), latest.1.saturating_sub(first.1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_is_read_on_this_machine() {
        let place = tempfile::tempdir().unwrap();
        let (mut vitals, seen) = Vitals::new(place.path().to_owned());
        vitals.look();
        let judged = *seen.borrow();
        for vital in [Vital::Memory, Vital::Files, Vital::Disk] {
            let reading = judged.of(vital);
            assert!(reading.used > 0 && reading.used <= reading.limit, "{vital:?} {reading:?}");
        }
        assert_eq!(judged.cpu.limit, 0, "CPU usage needs two samples");
    }
}
