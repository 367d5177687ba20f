//! The fault cases of `FAULTS.md`, which describes each fault and the expected behavior.
//!
//! A case injects a fixed sequence of faults into a [`Cluster`], measures the recovery, and passes
//! the sessions of its load to the oracle.
//!
//! Short cases run once as part of the test suite. `e2e faults` runs any case repeatedly, and can
//! record the worst value of each measurement in the table.

use std::{
    fmt::Debug,
    net::SocketAddr,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site,
    faults::netns,
    load::{LoadResults, SeededRng, SessionLoad},
    requirements::{self, Requirement},
    status_oracle::StatusOracle,
    wait::{epoch, sleep},
};

use crate::{
    cluster::Cluster,
    oracle::{self, evidence::Evidence, gateway_log::fetch_records},
};

mod catalog;
mod clocks;
mod config_writes;
mod disks;
mod group;
mod identities;
mod members;
mod partitions;
mod support;
mod table;
mod targets;
mod tunnels;

pub use catalog::FAULT_CASES;
pub use table::{CaseResults, describe_row, replace_result};

/// Generous timeout for anything that must happen eventually.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How quickly config writes must resume after the leader crashes or is partitioned.
const WRITE_RECOVERY_LIMIT: Duration = Duration::from_secs(1);

/// The test of one row in `FAULTS.md`.
#[derive(Debug)]
pub struct FaultCase {
    pub number: u8,
    /// What the test requires of the host.
    pub needs: &'static [Requirement],
    test: fn(&mut Recorder),
}

/// Collects the measurements of one run and provides its seeded random numbers.
#[derive(Debug)]
struct Recorder {
    measurements: Vec<Measurement>,
    random: SeededRng,
    duration_factor: u32,
}

/// One measured value. Lower is better.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    name: &'static str,
    value: f64,
    unit: Unit,
    /// The documented upper limit, or `None` if the value is only informational.
    limit: Option<f64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    Millis,
    Count,
    Percent,
}

impl Recorder {
    /// Multiplies a fault's minimum duration by the run's duration factor.
    fn scale_duration(&self, time: Duration) -> Duration {
        time * self.duration_factor
    }

    /// In a stretched run, keeps calling a failing resource until the status oracle can judge it.
    fn prolong_outage(&self, resource: SocketAddr) {
        if self.duration_factor > 1 {
            let callers = SessionLoad::opens(resource, 20, Duration::from_secs(10));
            sleep(self.scale_duration(Duration::from_secs(15)));
            callers.finish();
        }
    }

    /// A random number below `end`, drawn from the seed.
    fn random_below(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    /// Records a duration with its documented `limit`. Panics only above 30 s, which must hold even
    /// on a busy machine.
    fn check_duration(&mut self, name: &'static str, elapsed: Duration, limit: Duration) {
        self.check_duration_below(name, elapsed, limit, WAIT_TIMEOUT);
    }

    /// Creates the resource `after`, and checks how long after `since` the write is acknowledged.
    fn check_write(&mut self, name: &'static str, site: &Site, since: Instant, limit: Duration) {
        support::write_until_acknowledged(site, "after");
        self.check_duration(name, since.elapsed(), limit);
    }

    /// Like [`Self::check_duration`], but panics above `hard_limit`.
    fn check_duration_below(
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
    fn record_duration(&mut self, name: &'static str, elapsed: Duration) {
        self.record(name, Unit::Millis, millis(elapsed), None);
    }

    /// Records a count, and panics if it exceeds `limit`.
    fn check_count(&mut self, name: &'static str, count: usize, limit: usize) {
        self.record(name, Unit::Count, count as f64, Some(limit as f64));
        assert!(count <= limit, "{name}: {count}, limit is {limit}");
    }

    /// Passes the sessions to the oracle, and panics with the violations if there are any.
    fn check_sessions(&mut self, cluster: &Cluster, sessions: &LoadResults) {
        let evidence = Evidence {
            ledger: cluster.ledger.clone(),
            sessions: sessions.to_vec(),
            records: fetch_records(&cluster.site),
            has_all_records: true,
            ..Evidence::default()
        };
        let violations = oracle::violations(&oracle::check(&evidence));
        self.record_count("failed opens", sessions.failures().len());
        self.record(
            "failures that no fault explains",
            Unit::Count,
            violations.len() as f64,
            Some(0.0),
        );
        assert!(violations.is_empty(), "{violations:#?}");
    }

    /// Checks that no agent has logged a panic.
    fn check_no_panics(&mut self, site: &Site) {
        self.check_count(
            "panics",
            support::agent_logs(site).matches("panicked").count(),
            0,
        );
    }

    /// Records an informational count that has no limit.
    fn record_count(&mut self, name: &'static str, count: usize) {
        self.record(name, Unit::Count, count as f64, None);
    }

    /// Records a percentage with its documented `limit`. Panics only above `hard_limit`.
    fn check_percent(&mut self, name: &'static str, percent: f64, limit: f64, hard_limit: f64) {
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
}

/// Returns the case with this number, or `None` if the row is covered by other tests.
pub fn find_case(number: u8) -> Option<&'static FaultCase> {
    FAULT_CASES.iter().find(|case| case.number == number)
}

/// The result of running a fault case once.
#[derive(Debug)]
pub struct FaultRun {
    pub seed: u64,
    /// The measurements, up to the point of failure if the run failed.
    measurements: Vec<Measurement>,
    /// Holds the panic payload if the run failed, for example because it exceeded a hard limit.
    pub outcome: thread::Result<()>,
}

impl FaultCase {
    /// Runs the case once. It fails if a requirement is missing. `duration_factor` lengthens
    /// faults whose duration is adjustable. Above 1, the status oracle also gets its own callers.
    pub fn run(&self, seed: u64, duration_factor: u32) -> FaultRun {
        let mut recorder = Recorder {
            measurements: Vec::new(),
            random: SeededRng::new(seed),
            duration_factor,
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            requirements::require(self.needs);
            // The gateway's records can only be dated if the clock starts before the first session.
            epoch();
            let mut test = || {
                let status = StatusOracle::start().with_canary(duration_factor > 1);
                (self.test)(&mut recorder);
                status.assert_holds();
            };
            if self.needs == catalog::NEEDS_NFTABLES {
                netns::run_isolated(test);
            } else {
                test();
            }
        }));
        FaultRun {
            seed,
            measurements: recorder.measurements,
            outcome,
        }
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILING_CASE: FaultCase = FaultCase {
        number: 1,
        needs: &[],
        test: |recorder| {
            recorder.record_duration("before", Duration::from_millis(5));
            recorder.check_count("lost", 3, 0);
            recorder.record_duration("never", Duration::ZERO);
        },
    };

    #[test]
    fn failed_run_is_reported_with_earlier_measurements() {
        let results = CaseResults::new(&[FAILING_CASE.run(7, 1)]);
        assert_eq!(results.failed_seeds, [7]);
        assert_eq!(
            results.table_cell("today"),
            "before: 5 ms; lost: 3, **missed** (n = 1, **1 failed**, today)"
        );
    }

    #[test]
    fn case_does_not_run_when_tools_are_missing() {
        let case = FaultCase {
            needs: &[Requirement::Program("no-such-program")],
            ..FAILING_CASE
        };
        let run = case.run(1, 1);
        assert!(run.outcome.is_err() && run.measurements.is_empty());
    }
}
