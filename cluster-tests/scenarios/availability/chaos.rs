//! Short chaos runs with a fixed seed. Use `e2e chaos` for longer runs.

use std::time::Duration;

use warren_cluster_tests::chaos::{self, Options};
use warren_testkit::load;

#[test(heavy)]
#[ignore = "needs root"]
fn short_chaos_run_violates_no_invariant() {
    run_short_chaos(3);
}

#[test(heavy)]
#[ignore = "needs root"]
fn short_chaos_run_on_two_agents_violates_no_invariant() {
    run_short_chaos(2);
}

#[expect(clippy::print_stdout, reason = "shows the schedule if the test fails")]
fn run_short_chaos(members: usize) {
    let options = Options {
        members,
        faults_per_minute: 40.0,
        max_fault_duration: Duration::from_secs(2),
        ..Options::new(load::seed_from_env(230), Duration::from_secs(15))
    };
    let report = chaos::run(&options, |line| println!("{line}"));
    println!("{report}");
    assert!(report.violations().is_empty(), "{:#?}", report.violations());
}
