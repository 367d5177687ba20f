//! An agent's CPU, memory, file descriptor and disk usage, and the health status derived from each.
//!
//! A status worsens at a threshold and improves only 5 percentage points below it, so it does not flap.
//! Suspect is informational. A member whose memory or file descriptors are down gets sessions only as a last
//! resort. A full disk blocks config changes but not sessions.

use crate::state::Verdict;

/// A system resource whose usage is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Vital {
    /// The machine's CPU time over the last 30 seconds.
    Cpu,
    /// Memory of the machine or of the container.
    Memory,
    /// Open file descriptors of the process.
    Files,
    /// The file system of the data directory.
    Disk,
}

/// One measurement; a limit of 0 means that it failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reading {
    pub used: u64,
    pub limit: u64,
    pub verdict: Verdict,
    /// Milliseconds since the Unix epoch, by the member's clock.
    pub since_ms: u64,
}

/// The latest usage measurements of one member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Vitals {
    pub cpu: Reading,
    pub memory: Reading,
    pub files: Reading,
    pub disk: Reading,
}

/// How far below a threshold the usage must fall before the status improves, in thousandths.
const MARGIN: u64 = 50;
/// A threshold that is never reached.
const NEVER: u64 = u64::MAX;

impl Vital {
    pub const ALL: [Self; 4] = [Self::Cpu, Self::Memory, Self::Files, Self::Disk];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::Files => "files",
            Self::Disk => "disk",
        }
    }

    /// The name used in status messages.
    const fn label(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "memory",
            Self::Files => "file descriptor",
            Self::Disk => "disk",
        }
    }

    /// The thresholds for Suspect and Down, thousandths in use.
    const fn marks(self) -> (u64, u64) {
        match self {
            Self::Cpu => (950, NEVER),
            Self::Memory => (900, 970),
            Self::Files => (800, 950),
            Self::Disk => (900, 980),
        }
    }
}

impl Reading {
    /// Thousandths in use.
    pub fn permille(&self) -> u64 {
        let part = u128::from(self.used) * 1_000 / u128::from(self.limit.max(1));
        u64::try_from(part).unwrap_or(u64::MAX)
    }
}

impl Vitals {
    /// Records a measurement, and returns the new status if it changed. A `limit` of 0 marks a failed
    /// measurement, which keeps the status, because exhaustion may be what made it fail.
    pub fn read(&mut self, vital: Vital, used: u64, limit: u64, now_ms: u64) -> Option<Verdict> {
        let reading = self.of_mut(vital);
        let before = reading.verdict;
        (reading.used, reading.limit) = (used, limit);
        if limit > 0 {
            reading.verdict = judge(vital, reading.permille(), before);
        }
        if reading.verdict != before || reading.since_ms == 0 {
            reading.since_ms = now_ms;
        }
        (reading.verdict != before).then_some(reading.verdict)
    }

    pub const fn of(&self, vital: Vital) -> &Reading {
        match vital {
            Vital::Cpu => &self.cpu,
            Vital::Memory => &self.memory,
            Vital::Files => &self.files,
            Vital::Disk => &self.disk,
        }
    }

    /// Whether the member should get sessions only if no other member is left.
    pub fn is_exhausted(&self) -> bool {
        self.memory.verdict == Verdict::Down || self.files.verdict == Verdict::Down
    }

    /// Returns the metrics that are not up, each with a message such as `file descriptor usage at 96%`.
    pub fn troubles(&self) -> impl Iterator<Item = (Vital, &Reading, String)> {
        Vital::ALL.into_iter().map(|vital| (vital, self.of(vital))).filter_map(|(vital, reading)| {
            let told = || format!("{} usage at {}%", vital.label(), reading.permille() / 10);
            (reading.verdict != Verdict::Up).then(|| (vital, reading, told()))
        })
    }

    const fn of_mut(&mut self, vital: Vital) -> &mut Reading {
        match vital {
            Vital::Cpu => &mut self.cpu,
            Vital::Memory => &mut self.memory,
            Vital::Files => &mut self.files,
            Vital::Disk => &mut self.disk,
        }
    }
}

/// Returns the status for a usage of `permille` thousandths, given the previous status `before`.
fn judge(vital: Vital, permille: u64, before: Verdict) -> Verdict {
    let level = |permille: u64| match vital.marks() {
        (_, down) if permille >= down => Verdict::Down,
        (suspect, _) if permille >= suspect => Verdict::Suspect,
        _ => Verdict::Up,
    };
    level(permille).max(before.min(level(permille.saturating_add(MARGIN))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the status after each of these measurements, which are in thousandths.
    fn after(vital: Vital, readings: &[u64]) -> Vec<Verdict> {
        let mut vitals = Vitals::default();
        let read = |used: &u64| {
            vitals.read(vital, *used, 1_000, 1);
            vitals.of(vital).verdict
        };
        readings.iter().map(read).collect()
    }

    #[test]
    fn each_thing_has_its_marks_and_a_margin_on_the_way_back() {
        use Verdict::{Down, Suspect, Up};
        assert_eq!(
            after(Vital::Files, &[799, 800, 949, 950, 901, 899, 751, 749]),
            [Up, Suspect, Suspect, Down, Down, Suspect, Suspect, Up]
        );
        assert_eq!(after(Vital::Cpu, &[949, 950, 1_000, 899]), [Up, Suspect, Suspect, Up]);
        assert_eq!(after(Vital::Memory, &[970, 100]), [Down, Up]);
        assert_eq!(after(Vital::Disk, &[980, 945, 929]), [Down, Down, Suspect]);
    }

    #[test]
    fn what_cannot_be_read_is_judged_as_before() {
        let mut vitals = Vitals::default();
        vitals.read(Vital::Files, 990, 1_000, 1);
        assert_eq!(vitals.read(Vital::Files, 0, 0, 2), None);
        assert!(vitals.is_exhausted());
        assert_eq!(vitals.read(Vital::Files, 10, 1_000, 3), Some(Verdict::Up));
    }

    #[test]
    fn only_files_and_memory_keep_sessions_away() {
        for (vital, exhausted) in
            [(Vital::Cpu, false), (Vital::Memory, true), (Vital::Files, true), (Vital::Disk, false)]
        {
            let mut vitals = Vitals::default();
            vitals.read(vital, 1_000, 1_000, 1);
            assert_eq!(vitals.is_exhausted(), exhausted, "{vital:?}");
        }
    }

    #[test]
    fn what_could_not_be_read_is_no_trouble_and_a_change_has_its_time() {
        let mut vitals = Vitals::default();
        assert_eq!(vitals.read(Vital::Memory, 5, 0, 7), None);
        assert_eq!(vitals.read(Vital::Memory, 95, 100, 8), Some(Verdict::Suspect));
        assert_eq!(vitals.read(Vital::Memory, 94, 100, 9), None);
        assert_eq!(vitals.memory.since_ms, 8);
        let told: Vec<_> = vitals.troubles().map(|(_, _, told)| told).collect();
        assert_eq!(told, ["memory usage at 94%"]);
    }

    proptest! {
        #[test]
        fn a_value_that_swings_around_a_mark_flips_once(centre in 100_u64..1_000, swings in proptest::collection::vec(0_u64..50, 2..40)) {
            for vital in Vital::ALL {
                let mut vitals = Vitals::default();
                let changes = swings.iter().filter(|swing| {
                    vitals.read(vital, centre + **swing, 1_000, 1).is_some()
                });
                prop_assert!(changes.count() <= 2);
            }
        }
    }
}
