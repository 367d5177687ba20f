//! The fault catalog: how each fault is injected, the expected behavior, and the measured results.
//!
//! Most cases are implemented in this module and produce measurements. Short cases run once as part
//! of the test suite, and `e2e faults` runs any case repeatedly and keeps the worst value. The
//! remaining cases list the tests that cover them. The table in `FAULTS.md` is generated from this
//! catalog and `faults/seen.json`, and a test checks that it is current.

use std::{
    any::Any,
    fmt::Debug,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use warren_testkit::{
    load::SeededRng,
    requirements::{self, Requirement},
};

mod catalog;
mod clocks;
mod config_writes;
mod disks;
mod group;
mod identities;
mod members;
mod partitions;
mod sites;
mod support;
mod table;
mod targets;
mod tunnels;

pub use catalog::FAULT_CASES;
pub use table::{FaultResults, render_table};

/// One entry in the fault catalog.
#[derive(Debug)]
pub struct FaultCase {
    pub number: u8,
    pub fault: &'static str,
    /// How the fault is injected.
    pub injection: &'static str,
    /// The behavior that Warren guarantees under this fault.
    pub expected: &'static str,
    pub coverage: Coverage,
}

/// How a fault case is tested.
#[derive(Debug)]
pub enum Coverage {
    /// By a test in this module that takes measurements. The string lists any additional tests.
    Measured(FaultTest, &'static str),
    /// Only by the listed tests, which are defined elsewhere.
    ExistingTests(&'static str),
}

/// The test function for a fault case, and what it requires of the host.
#[derive(Debug)]
pub struct FaultTest {
    pub needs: &'static [Requirement],
    /// Whether the regular test suite runs this case.
    pub in_suite: bool,
    pub run: fn(&mut Recorder),
}

/// Collects the measurements of one run and provides its seeded random numbers.
#[derive(Debug)]
pub struct Recorder {
    measurements: Vec<Measurement>,
    random: SeededRng,
    duration_factor: u32,
}

/// One measured value. Lower is better.
#[derive(Debug, Clone, PartialEq)]
pub struct Measurement {
    pub name: &'static str,
    pub value: f64,
    pub unit: Unit,
    /// The documented upper limit, or `None` if the value is only informational.
    pub limit: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Millis,
    Count,
    Percent,
}

impl Recorder {
    /// Creates a recorder. `duration_factor` lengthens faults whose duration is adjustable.
    pub fn new(seed: u64, duration_factor: u32) -> Self {
        Self {
            measurements: Vec::new(),
            random: SeededRng::new(seed),
            duration_factor,
        }
    }

    /// Multiplies a fault's minimum duration by the run's duration factor.
    pub fn scale_duration(&self, time: Duration) -> Duration {
        time * self.duration_factor
    }

    /// A random number below `end`, drawn from the seed.
    pub fn random_below(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    /// Records a duration with its documented `limit`. Panics only above `hard_limit`, which must
    /// hold even on a busy machine.
    pub fn check_duration(
        &mut self,
        name: &'static str,
        elapsed: Duration,
        limit: Duration,
        hard_limit: Duration,
    ) {
        self.record(name, Unit::Millis, millis(elapsed), Some(millis(limit)));
        assert!(
            elapsed <= hard_limit,
            "{name}: {elapsed:.2?}, limit is {limit:?}"
        );
    }

    /// Records an informational duration that has no limit.
    pub fn record_duration(&mut self, name: &'static str, elapsed: Duration) {
        self.record(name, Unit::Millis, millis(elapsed), None);
    }

    /// Records a count, and panics if it exceeds `limit`.
    pub fn check_count(&mut self, name: &'static str, count: usize, limit: usize) {
        self.record(name, Unit::Count, count as f64, Some(limit as f64));
        assert!(count <= limit, "{name}: {count}, limit is {limit}");
    }

    /// Records cases that must never happen. Panics with the list if there are any.
    pub fn check_empty(&mut self, name: &'static str, cases: &[impl Debug]) {
        self.record(name, Unit::Count, cases.len() as f64, Some(0.0));
        assert!(cases.is_empty(), "{name}: {cases:#?}");
    }

    /// Records an informational count that has no limit.
    pub fn record_count(&mut self, name: &'static str, count: usize) {
        self.record(name, Unit::Count, count as f64, None);
    }

    /// Records a percentage with its documented `limit`. Panics only above `hard_limit`.
    pub fn check_percent(&mut self, name: &'static str, percent: f64, limit: f64, hard_limit: f64) {
        self.record(name, Unit::Percent, percent, Some(limit));
        assert!(
            percent <= hard_limit,
            "{name}: {percent:.1} %, limit is {limit} %"
        );
    }

    /// Stores a measurement. Call this before asserting, so that a failed run still reports the
    /// value.
    fn record(&mut self, name: &'static str, unit: Unit, value: f64, limit: Option<f64>) {
        self.measurements.push(Measurement {
            name,
            value,
            unit,
            limit,
        });
    }

    pub fn measurements(&self) -> &[Measurement] {
        &self.measurements
    }
}

/// Returns the catalog entry with this number.
pub fn find_case(number: u8) -> Option<&'static FaultCase> {
    FAULT_CASES.iter().find(|case| case.number == number)
}

/// The result of running a fault case once.
#[derive(Debug)]
pub struct FaultRun {
    pub seed: u64,
    /// The measurements, up to the point of failure if the run failed.
    pub recorder: Recorder,
    pub outcome: RunOutcome,
}

/// How a run ended.
#[derive(Debug)]
pub enum RunOutcome {
    Passed,
    /// The test panicked, for example because a hard limit was exceeded. Holds the panic payload.
    Failed(Box<dyn Any + Send>),
    /// The test did not run because the named requirement is missing.
    Skipped(String),
}

/// Runs the fault case with this number once. Panics unless its coverage is `Measured`.
pub fn run(number: u8, seed: u64, duration_factor: u32) -> FaultRun {
    let Some(FaultCase {
        coverage: Coverage::Measured(trial, _),
        ..
    }) = find_case(number)
    else {
        panic!("fault {number} is covered by other tests");
    };
    trial.run(seed, duration_factor)
}

impl FaultTest {
    fn run(&self, seed: u64, duration_factor: u32) -> FaultRun {
        let mut recorder = Recorder::new(seed, duration_factor);
        let outcome = match requirements::missing(self.needs) {
            Some(missing) => RunOutcome::Skipped(missing),
            None => match catch_unwind(AssertUnwindSafe(|| (self.run)(&mut recorder))) {
                Ok(()) => RunOutcome::Passed,
                Err(panic) => RunOutcome::Failed(panic),
            },
        };
        FaultRun {
            seed,
            recorder,
            outcome,
        }
    }
}

impl FaultRun {
    /// Panics if the run failed or was skipped.
    pub fn assert_passed(self) {
        match self.outcome {
            RunOutcome::Passed => {}
            RunOutcome::Failed(panic) => resume_unwind(panic),
            RunOutcome::Skipped(missing) => panic!("this test cannot run: {missing}"),
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILING_TEST: FaultTest = FaultTest {
        needs: &[],
        in_suite: false,
        run: |recorder| {
            recorder.record_duration("before", Duration::from_millis(5));
            recorder.check_count("lost", 3, 0);
            recorder.record_duration("never", Duration::ZERO);
        },
    };

    #[test]
    fn failed_run_keeps_earlier_measurements() {
        let run = FAILING_TEST.run(1, 1);
        assert!(matches!(run.outcome, RunOutcome::Failed(_)), "{run:?}");
        let recorder: Vec<_> = run
            .recorder
            .measurements()
            .iter()
            .map(|value| (value.name, value.value))
            .collect();
        assert_eq!(recorder, [("before", 5.0), ("lost", 3.0)]);
    }

    #[test]
    fn run_is_skipped_when_tools_are_missing() {
        let run = FaultTest {
            needs: &[Requirement::Program("no-such-program")],
            ..FAILING_TEST
        }
        .run(1, 1);
        let RunOutcome::Skipped(missing) = &run.outcome else {
            panic!("{run:?}")
        };
        assert!(missing.contains("no-such-program") && run.recorder.measurements().is_empty());
    }
}
