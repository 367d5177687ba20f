//! Periodically samples CPU, memory, file descriptor and disk usage. `warren-core` applies the
//! thresholds.

use std::{
    collections::VecDeque,
    path::PathBuf,
    time::{Duration, Instant},
};

use tokio::{sync::watch, task::spawn_blocking};
use warren_core::{
    group::state::HealthState,
    status::host_usage::{HostUsage, UsageMetric},
};
use warren_net::tick::shared_interval;

use crate::system_usage::{self, Usage};

/// Interval between samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of sample intervals over which CPU usage is averaged.
const CPU_WINDOW_SAMPLES: usize = 6;

/// The task that samples resource usage.
#[derive(Debug)]
pub(crate) struct UsageMonitor {
    data_dir: PathBuf,
    usage: HostUsage,
    /// The host's busy and total CPU time at the latest samples, in milliseconds.
    cpu_samples: VecDeque<Usage>,
    started: Instant,
    publisher: watch::Sender<HostUsage>,
}

impl UsageMonitor {
    pub(crate) fn new(data_dir: PathBuf) -> (Self, watch::Receiver<HostUsage>) {
        let (publisher, receiver) = watch::channel(HostUsage::default());
        (
            Self {
                data_dir,
                usage: HostUsage::default(),
                cpu_samples: VecDeque::new(),
                started: Instant::now(),
                publisher,
            },
            receiver,
        )
    }

    pub(crate) async fn run(mut self) {
        let mut ticks = shared_interval(SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            // Use a blocking thread, so that a hung network file system delays nothing else.
            let sampled = spawn_blocking(move || {
                self.sample();
                self
            });
            let Ok(sampled) = sampled.await else {
                return;
            };
            self = sampled;
        }
    }

    /// Takes one sample. A value that cannot be read is reported as unknown, and its health stays
    /// unchanged.
    fn sample(&mut self) {
        let now_ms = warren_agent_records::time::now_ms();
        let readings = [
            (UsageMetric::Cpu, self.sample_cpu()),
            (UsageMetric::Memory, system_usage::memory_usage()),
            (UsageMetric::FileDescriptors, system_usage::fd_usage()),
            (UsageMetric::Disk, system_usage::disk_usage(&self.data_dir)),
        ];

        for (kind, reading) in readings {
            let Usage { used, limit } = reading.unwrap_or_default();
            let percent = used.saturating_mul(100).checked_div(limit);
            let name = match kind {
                UsageMetric::Cpu => "CPU",
                UsageMetric::Memory => "memory",
                UsageMetric::FileDescriptors => "file descriptor",
                UsageMetric::Disk => "disk",
            };

            match self.usage.record(kind, used, limit, now_ms) {
                None => {}
                Some(HealthState::Up) => tracing::info!(percent, "{name} usage is back to normal"),
                Some(health) => {
                    tracing::warn!(percent, health = health.into_str(), "high {name} usage");
                }
            }
        }

        self.publisher.send_replace(self.usage);
    }

    fn sample_cpu(&mut self) -> Option<Usage> {
        let latest = system_usage::host_cpu_time()?;
        self.cpu_samples.push_back(latest);
        if self.cpu_samples.len() > CPU_WINDOW_SAMPLES + 1 {
            self.cpu_samples.pop_front();
        }
        let first = self.cpu_samples.front()?;

        // The second tick can follow the first at once, while the agent is still busy starting.
        if self.started.elapsed() < SAMPLE_INTERVAL / 2 {
            return None;
        }
        Some(Usage {
            used: latest.used.saturating_sub(first.used),
            limit: latest.limit.saturating_sub(first.limit),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_reads_memory_descriptors_and_disk() {
        let temp = tempfile::tempdir().unwrap();
        let (mut monitor, receiver) = UsageMonitor::new(temp.path().to_owned());
        monitor.sample();
        let usage = *receiver.borrow();
        for kind in [
            UsageMetric::Memory,
            UsageMetric::FileDescriptors,
            UsageMetric::Disk,
        ] {
            let reading = usage.get(kind);
            assert!(
                reading.used > 0 && reading.used <= reading.limit,
                "{kind:?} {reading:?}"
            );
        }
        assert_eq!(usage.cpu.limit, 0, "CPU usage needs two samples");
    }
}
