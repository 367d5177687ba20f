//! The fault catalog: how each fault is injected, the expected behavior, and the measured results.
//!
//! Most cases are implemented in this module and produce measurements. Short cases run once as part of the
//! test suite, and `e2e faults` runs any case repeatedly and keeps the worst value. The remaining cases list
//! the tests that cover them. The table in `FAULTS.md` is generated from this catalog and `faults/seen.json`,
//! and a test checks that it is current.

use std::{
    any::Any,
    fmt::Debug,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    time::Duration,
};

use warren_testkit::{
    load::Random,
    tools::{self, Need},
};

mod catalogue;
mod clocks;
mod disks;
mod edits;
mod group;
mod identities;
mod members;
mod partitions;
mod reach;
mod sites;
mod table;
mod targets;
mod tunnels;

pub use catalogue::ROWS;
pub use table::{Figures, table};

/// One entry in the fault catalog.
#[derive(Debug)]
pub struct Row {
    pub number: u8,
    pub fault: &'static str,
    /// How the fault is injected.
    pub made: &'static str,
    /// The behavior that Warren guarantees under this fault.
    pub promised: &'static str,
    pub shown: Shown,
}

/// How a fault case is tested.
#[derive(Debug)]
pub enum Shown {
    /// By a test in this module that takes measurements. The string lists any additional tests.
    Here(Trial, &'static str),
    /// Only by the listed tests, which are defined elsewhere.
    By(&'static str),
}

/// The test function for a fault case, and what it requires of the host.
#[derive(Debug)]
pub struct Trial {
    pub needs: &'static [Need],
    /// Whether the regular test suite runs this case.
    pub in_suite: bool,
    pub run: fn(&mut Seen),
}

/// Collects the measurements of one run and provides its seeded random numbers.
#[derive(Debug)]
pub struct Seen {
    values: Vec<Value>,
    random: Random,
    stretch: u32,
}

/// One measured value. Lower is better.
#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    pub what: &'static str,
    pub value: f64,
    pub unit: Unit,
    /// The documented upper limit, or `None` if the value is only informational.
    pub promised: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Millis,
    Count,
    Percent,
}

impl Seen {
    /// Creates a recorder. `duration_factor` lengthens faults whose duration is adjustable.
    pub fn new(seed: u64, stretch: u32) -> Self {
        Self { values: Vec::new(), random: Random::new(seed), stretch }
    }

    /// Multiplies a fault's minimum duration by the run's duration factor.
    pub fn stretched(&self, time: Duration) -> Duration {
        time * self.stretch
    }

    /// A random number below `end`, drawn from the seed.
    pub fn draw(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    /// Records a duration with its documented `limit`. Panics only above `hard_limit`, which must hold even
    /// on a busy machine.
    pub fn time(&mut self, what: &'static str, took: Duration, promised: Duration, at_most: Duration) {
        self.note(what, Unit::Millis, millis(took), Some(millis(promised)));
        assert!(took <= at_most, "{what}: {took:.2?}, limit is {promised:?}");
    }

    /// Records an informational duration that has no limit.
    pub fn told(&mut self, what: &'static str, took: Duration) {
        self.note(what, Unit::Millis, millis(took), None);
    }

    /// Records a count, and panics if it exceeds `limit`.
    pub fn count(&mut self, what: &'static str, count: usize, promised: usize) {
        self.note(what, Unit::Count, count as f64, Some(promised as f64));
        assert!(count <= promised, "{what}: {count}, limit is {promised}");
    }

    /// Records cases that must never happen. Panics with the list if there are any.
    pub fn none(&mut self, what: &'static str, cases: &[impl Debug]) {
        self.note(what, Unit::Count, cases.len() as f64, Some(0.0));
        assert!(cases.is_empty(), "{what}: {cases:#?}");
    }

    /// Records an informational count that has no limit.
    pub fn counted(&mut self, what: &'static str, count: usize) {
        self.note(what, Unit::Count, count as f64, None);
    }

    /// Records a percentage with its documented `limit`. Panics only above `hard_limit`.
    pub fn percent(&mut self, what: &'static str, share: f64, promised: f64, at_most: f64) {
        self.note(what, Unit::Percent, share, Some(promised));
        assert!(share <= at_most, "{what}: {share:.1} %, limit is {promised} %");
    }

    /// Stores a measurement. Call this before asserting, so that a failed run still reports the value.
    fn note(&mut self, what: &'static str, unit: Unit, value: f64, promised: Option<f64>) {
        self.values.push(Value { what, value, unit, promised });
    }

    pub fn values(&self) -> &[Value] {
        &self.values
    }
}

/// Returns the catalog entry with this number.
pub fn row(number: u8) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.number == number)
}

/// The result of running a fault case once.
#[derive(Debug)]
pub struct Run {
    pub seed: u64,
    /// The measurements, up to the point of failure if the run failed.
    pub seen: Seen,
    pub end: End,
}

/// How a run ended.
#[derive(Debug)]
pub enum End {
    Fine,
    /// The test panicked, for example because a hard limit was exceeded. Holds the panic payload.
    Failed(Box<dyn Any + Send>),
    /// The test did not run because the named requirement is missing.
    Skipped(String),
}

/// Runs the fault case with this number once. Panics unless its coverage is `Measured`.
pub fn run(number: u8, seed: u64, stretch: u32) -> Run {
    let Some(Row { shown: Shown::Here(trial, _), .. }) = row(number) else {
        panic!("fault {number} is covered by other tests");
    };
    trial.run(seed, stretch)
}

impl Trial {
    fn run(&self, seed: u64, stretch: u32) -> Run {
        let mut seen = Seen::new(seed, stretch);
        let end = match tools::missing(self.needs) {
            Some(missing) => End::Skipped(missing),
            None => match catch_unwind(AssertUnwindSafe(|| (self.run)(&mut seen))) {
                Ok(()) => End::Fine,
                Err(panic) => End::Failed(panic),
            },
        };
        Run { seed, seen, end }
    }
}

impl Run {
    /// Panics if the run failed or was skipped.
    pub fn judge(self) {
        match self.end {
            End::Fine => {}
            End::Failed(panic) => resume_unwind(panic),
            End::Skipped(missing) => panic!("this test cannot run: {missing}"),
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMES: Trial = Trial {
        needs: &[],
        in_suite: false,
        run: |seen| {
            seen.told("before", Duration::from_millis(5));
            seen.count("lost", 3, 0);
            seen.told("never", Duration::ZERO);
        },
    };

    #[test]
    fn a_run_that_fails_tells_what_it_has_seen() {
        let run = TIMES.run(1, 1);
        assert!(matches!(run.end, End::Failed(_)), "{run:?}");
        let seen: Vec<_> = run.seen.values().iter().map(|value| (value.what, value.value)).collect();
        assert_eq!(seen, [("before", 5.0), ("lost", 3.0)]);
    }

    #[test]
    fn a_run_without_its_tools_is_skipped() {
        let run = Trial { needs: &[Need::Program("no-such-program")], ..TIMES }.run(1, 1);
        let End::Skipped(missing) = &run.end else { panic!("{run:?}") };
        assert!(missing.contains("no-such-program") && run.seen.values().is_empty());
    }
}
