//! The catalogue of faults: how a fault is caused, what is promised, and what was measured.
//!
//! Most rows are run here and give figures. One run of a short row is a scenario of the test suite.
//! `e2e faults` runs any row many times and keeps the worst value. The other rows name the tests that cover
//! them. The table in `FAULTS.md` is written from this catalogue and from the figures in `faults/seen.json`; a
//! test compares them.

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

/// One fault.
#[derive(Debug)]
pub struct Row {
    pub number: u8,
    pub fault: &'static str,
    /// How the fault is caused.
    pub made: &'static str,
    /// What Warren promises for this fault.
    pub promised: &'static str,
    pub shown: Shown,
}

/// Where a row is tested.
#[derive(Debug)]
pub enum Shown {
    /// By a run here, which gives figures, and perhaps by other tests too.
    Here(Trial, &'static str),
    /// By these tests.
    By(&'static str),
}

/// How to run a row once.
#[derive(Debug)]
pub struct Trial {
    pub needs: &'static [Need],
    /// Whether one run is a scenario of the test suite.
    pub in_suite: bool,
    pub run: fn(&mut Seen),
}

/// The figures of one run, and its random numbers.
#[derive(Debug)]
pub struct Seen {
    values: Vec<Value>,
    random: Random,
    stretch: u32,
}

/// One figure. Smaller is better.
#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    pub what: &'static str,
    pub value: f64,
    pub unit: Unit,
    /// The promised upper limit. `None` if the figure is only for information.
    pub promised: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Millis,
    Count,
    Percent,
}

impl Seen {
    /// Faults of free duration last `stretch` times as long as necessary.
    pub fn new(seed: u64, stretch: u32) -> Self {
        Self { values: Vec::new(), random: Random::new(seed), stretch }
    }

    /// The duration for a fault of free duration.
    pub fn stretched(&self, time: Duration) -> Duration {
        time * self.stretch
    }

    /// A random number below `end`, drawn from the seed.
    pub fn draw(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    /// Records a duration and its promised limit. Panics above `at_most`, which holds for any machine,
    /// however busy.
    pub fn time(&mut self, what: &'static str, took: Duration, promised: Duration, at_most: Duration) {
        self.note(what, Unit::Millis, millis(took), Some(millis(promised)));
        assert!(took <= at_most, "{what}: {took:.2?}, promised is {promised:?}");
    }

    /// Records a duration without a promise.
    pub fn told(&mut self, what: &'static str, took: Duration) {
        self.note(what, Unit::Millis, millis(took), None);
    }

    /// Records a count. Panics above `promised`, which holds for any machine.
    pub fn count(&mut self, what: &'static str, count: usize, promised: usize) {
        self.note(what, Unit::Count, count as f64, Some(promised as f64));
        assert!(count <= promised, "{what}: {count}, promised is at most {promised}");
    }

    /// Records cases that must never happen. Panics with the list if there are any.
    pub fn none(&mut self, what: &'static str, cases: &[impl Debug]) {
        self.note(what, Unit::Count, cases.len() as f64, Some(0.0));
        assert!(cases.is_empty(), "{what}: {cases:#?}");
    }

    /// Records a count without a promise.
    pub fn counted(&mut self, what: &'static str, count: usize) {
        self.note(what, Unit::Count, count as f64, None);
    }

    /// Records a percentage. Panics above `at_most`, which holds for any machine.
    pub fn percent(&mut self, what: &'static str, share: f64, promised: f64, at_most: f64) {
        self.note(what, Unit::Percent, share, Some(promised));
        assert!(share <= at_most, "{what}: {share:.1} %, promised is at most {promised} %");
    }

    /// Callers record a value before they check it, so that a failed run shows it too.
    fn note(&mut self, what: &'static str, unit: Unit, value: f64, promised: Option<f64>) {
        self.values.push(Value { what, value, unit, promised });
    }

    pub fn values(&self) -> &[Value] {
        &self.values
    }
}

/// The row with this number.
pub fn row(number: u8) -> Option<&'static Row> {
    ROWS.iter().find(|row| row.number == number)
}

/// One run of a row.
#[derive(Debug)]
pub struct Run {
    pub seed: u64,
    /// The figures. For a failed run, those until the failure.
    pub seen: Seen,
    pub end: End,
}

/// How a run ended.
#[derive(Debug)]
pub enum End {
    Fine,
    /// A value was outside its limit for any machine. The panic has printed which one.
    Failed(Box<dyn Any + Send>),
    /// The run was not started, because this was missing.
    Skipped(String),
}

/// Runs a row of the kind `Here`.
pub fn run(number: u8, seed: u64, stretch: u32) -> Run {
    let Some(Row { shown: Shown::Here(trial, _), .. }) = row(number) else {
        panic!("row {number} is not made here");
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
    /// Judges the run as a scenario of the test suite. Panics if it failed or lacked a requirement.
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
