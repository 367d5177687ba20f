//! An agent's CPU, memory, file descriptor and disk usage, and the health status derived from each.
//!
//! A status worsens at a threshold and improves only 5 percentage points below it, so it does not
//! flap. Suspect is informational. A member whose memory or file descriptors are down gets sessions
//! only as a last resort. A full disk blocks config changes but not sessions.

use crate::group::state::HealthState;

/// A system resource whose usage is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum UsageMetric {
    /// The machine's CPU time over the last 30 seconds.
    Cpu,
    /// Memory of the machine or of the container.
    Memory,
    /// Open file descriptors of the process.
    #[strum(serialize = "files")]
    FileDescriptors,
    /// The file system of the data directory.
    Disk,
}

/// One usage measurement. `limit` is 0 if the measurement failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageSample {
    pub used: u64,
    pub limit: u64,
    pub status: HealthState,
    /// When the status last changed, in Unix milliseconds by the member's clock.
    pub since_ms: u64,
}

/// The latest usage measurements of one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostUsage {
    pub cpu: UsageSample,
    pub memory: UsageSample,
    pub files: UsageSample,
    pub disk: UsageSample,
}

/// How far below a threshold the usage must fall before the status improves, in thousandths.
const HYSTERESIS_PERMILLE: u64 = 50;
/// A threshold that is never reached.
const NEVER: u64 = u64::MAX;

impl UsageMetric {
    pub const ALL: [Self; 4] = [Self::Cpu, Self::Memory, Self::FileDescriptors, Self::Disk];

    /// The name used in status messages.
    const fn label(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "memory",
            Self::FileDescriptors => "file descriptor",
            Self::Disk => "disk",
        }
    }

    /// The usage at which the status becomes Suspect and Down, in thousandths of the limit.
    const fn thresholds(self) -> (u64, u64) {
        match self {
            Self::Cpu => (950, NEVER),
            Self::Memory => (900, 970),
            Self::FileDescriptors => (800, 950),
            Self::Disk => (900, 980),
        }
    }
}

impl UsageSample {
    /// The usage in thousandths of the limit.
    pub fn permille(&self) -> u64 {
        let part = u128::from(self.used) * 1_000 / u128::from(self.limit.max(1));
        u64::try_from(part).unwrap_or(u64::MAX)
    }
}

impl HostUsage {
    /// Records a measurement, and returns the new status if it changed. A `limit` of 0 means that
    /// the measurement failed. The status then stays the same, because exhaustion may have caused
    /// the failure.
    pub fn record(
        &mut self,
        metric: UsageMetric,
        used: u64,
        limit: u64,
        now_ms: u64,
    ) -> Option<HealthState> {
        let sample = self.get_mut(metric);
        let before = sample.status;
        sample.used = used;
        sample.limit = limit;
        if limit > 0 {
            sample.status = status_for(metric, sample.permille(), before);
        }
        if sample.status != before || sample.since_ms == 0 {
            sample.since_ms = now_ms;
        }
        (sample.status != before).then_some(sample.status)
    }

    pub const fn get(&self, metric: UsageMetric) -> &UsageSample {
        match metric {
            UsageMetric::Cpu => &self.cpu,
            UsageMetric::Memory => &self.memory,
            UsageMetric::FileDescriptors => &self.files,
            UsageMetric::Disk => &self.disk,
        }
    }

    /// Whether the member is nearly out of memory or file descriptors, and so should get sessions
    /// only as a last resort.
    pub fn is_exhausted(&self) -> bool {
        self.memory.status == HealthState::Down || self.files.status == HealthState::Down
    }

    /// Returns the metrics that are not up, each with a message such as
    /// `file descriptor usage at 96%`.
    pub fn unhealthy_metrics(&self) -> impl Iterator<Item = (UsageMetric, &UsageSample, String)> {
        UsageMetric::ALL.into_iter().filter_map(|metric| {
            let sample = self.get(metric);
            if sample.status == HealthState::Up {
                return None;
            }

            let message = format!("{} usage at {}%", metric.label(), sample.permille() / 10);
            Some((metric, sample, message))
        })
    }

    const fn get_mut(&mut self, metric: UsageMetric) -> &mut UsageSample {
        match metric {
            UsageMetric::Cpu => &mut self.cpu,
            UsageMetric::Memory => &mut self.memory,
            UsageMetric::FileDescriptors => &mut self.files,
            UsageMetric::Disk => &mut self.disk,
        }
    }
}

/// Returns the status for a usage of `permille` thousandths, given the previous status `before`.
fn status_for(metric: UsageMetric, permille: u64, before: HealthState) -> HealthState {
    let current = threshold_status(metric, permille);
    let with_margin = threshold_status(metric, permille.saturating_add(HYSTERESIS_PERMILLE));

    // A status improves only once usage is a margin below its threshold, so that it does not flap.
    current.max(before.min(with_margin))
}

/// Returns the status for a usage of `permille` thousandths, without hysteresis.
fn threshold_status(metric: UsageMetric, permille: u64) -> HealthState {
    let (suspect, down) = metric.thresholds();
    if permille >= down {
        HealthState::Down
    } else if permille >= suspect {
        HealthState::Suspect
    } else {
        HealthState::Up
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the status after each of these measurements, which are in thousandths.
    fn statuses_after(metric: UsageMetric, readings: &[u64]) -> Vec<HealthState> {
        let mut usage = HostUsage::default();
        let read = |used: &u64| {
            usage.record(metric, *used, 1_000, 1);
            usage.get(metric).status
        };
        readings.iter().map(read).collect()
    }

    #[test]
    fn status_follows_thresholds_with_hysteresis() {
        use HealthState::{Down, Suspect, Up};
        assert_eq!(
            statuses_after(
                UsageMetric::FileDescriptors,
                &[799, 800, 949, 950, 901, 899, 751, 749]
            ),
            [Up, Suspect, Suspect, Down, Down, Suspect, Suspect, Up]
        );
        assert_eq!(
            statuses_after(UsageMetric::Cpu, &[949, 950, 1_000, 899]),
            [Up, Suspect, Suspect, Up]
        );
        assert_eq!(statuses_after(UsageMetric::Memory, &[970, 100]), [Down, Up]);
        assert_eq!(
            statuses_after(UsageMetric::Disk, &[980, 945, 929]),
            [Down, Down, Suspect]
        );
    }

    #[test]
    fn failed_measurement_keeps_the_status() {
        let mut usage = HostUsage::default();
        usage.record(UsageMetric::FileDescriptors, 990, 1_000, 1);
        assert_eq!(usage.record(UsageMetric::FileDescriptors, 0, 0, 2), None);
        assert!(usage.is_exhausted());
        assert_eq!(
            usage.record(UsageMetric::FileDescriptors, 10, 1_000, 3),
            Some(HealthState::Up)
        );
    }

    #[test]
    fn only_descriptors_and_memory_count_as_exhausted() {
        for (metric, exhausted) in [
            (UsageMetric::Cpu, false),
            (UsageMetric::Memory, true),
            (UsageMetric::FileDescriptors, true),
            (UsageMetric::Disk, false),
        ] {
            let mut usage = HostUsage::default();
            usage.record(metric, 1_000, 1_000, 1);
            assert_eq!(usage.is_exhausted(), exhausted, "{metric:?}");
        }
    }

    #[test]
    fn status_change_records_its_time_and_message() {
        let mut usage = HostUsage::default();
        assert_eq!(usage.record(UsageMetric::Memory, 5, 0, 7), None);
        assert_eq!(
            usage.record(UsageMetric::Memory, 95, 100, 8),
            Some(HealthState::Suspect)
        );
        assert_eq!(usage.record(UsageMetric::Memory, 94, 100, 9), None);
        assert_eq!(usage.memory.since_ms, 8);
        let message: Vec<_> = usage
            .unhealthy_metrics()
            .map(|(_, _, message)| message)
            .collect();
        assert_eq!(message, ["memory usage at 94%"]);
    }

    proptest! {
        #[test]
        fn oscillation_around_a_threshold_does_not_flap(center in 100_u64..1_000, swings in proptest::collection::vec(0_u64..50, 2..40)) {
            for metric in UsageMetric::ALL {
                let mut usage = HostUsage::default();
                let changes = swings.iter().filter(|swing| {
                    usage.record(metric, center + **swing, 1_000, 1).is_some()
                });
                prop_assert!(changes.count() <= 2);
            }
        }
    }

    #[test]
    fn time_is_that_of_the_first_measurement_or_the_latest_change() {
        let mut usage = HostUsage::default();
        for (used, now_ms, since_ms) in [(1, 10, 10), (2, 20, 10), (99, 30, 30)] {
            usage.record(UsageMetric::Disk, used, 100, now_ms);
            assert_eq!(usage.disk.since_ms, since_ms);
        }
    }
}
