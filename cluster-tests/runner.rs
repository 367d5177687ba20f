//! Runs the scenarios, each in its own process.
//!
//! The built-in test runner starts a fixed number of threads in one process. That leaves the CPUs
//! idle while scenarios wait and starves them when several get busy. It also lets one scenario's
//! threads, sockets and signals reach the others, and cannot tell what each one costs.
//!
//! The command line and the output follow the built-in runner's, so that `cargo test --workspace`
//! passes the same arguments to both.

#![expect(clippy::print_stdout, reason = "the runner prints its results")]

use std::{
    num::NonZero,
    path::Path,
    process::ExitCode,
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use warren_testkit::{ports, usage::IdleMeter, warren_binary};

use report::Report;
use schedule::Schedule;
pub use schedule::Weight;

mod report;
mod schedule;
mod supervisor;

/// Interval between samples of the CPUs' idle time. A new scenario needs about this long to show
/// its load.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(200);

/// A function with the scenarios' `#[test]` attribute.
#[derive(Debug)]
pub struct Scenario {
    /// The function's path, including the crate.
    pub path: &'static str,
    pub run: fn(),
    pub weight: Weight,
    /// Whether `--quick` selects it.
    pub is_quick: bool,
    pub ignore_reason: Option<&'static str>,
}

inventory::collect!(Scenario);

impl Scenario {
    fn name(&self) -> &'static str {
        let (_, name) = self.path.split_once("::").expect("a path has a crate");
        name
    }
}

/// Runs the scenarios
#[derive(Debug, Parser)]
struct Args {
    /// Run only the scenarios whose names contain one of these
    filters: Vec<String>,
    /// Skip the scenarios whose names contain this
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Match whole names
    #[arg(long)]
    exact: bool,
    /// Run only the scenarios of `just quick`
    #[arg(long)]
    quick: bool,
    /// Run only the ignored scenarios
    #[arg(long)]
    ignored: bool,
    /// Run the ignored scenarios too
    #[arg(long, conflicts_with = "ignored")]
    include_ignored: bool,
    /// List the scenarios instead of running them
    #[arg(long)]
    list: bool,
    /// Print the scenarios' output as they write it
    #[arg(long, aliases = ["nocapture", "show-output"], overrides_with = "no_capture")]
    no_capture: bool,
    /// Print only failures and totals
    #[arg(long, short)]
    quiet: bool,
    /// Run at most this many scenarios at a time
    #[arg(long, value_name = "COUNT")]
    test_threads: Option<NonZero<usize>>,
    /// Accepted because the built-in runner does. The output has no colors.
    #[arg(long, hide = true)]
    color: Option<String>,
    /// Accepted because the built-in runner does.
    #[arg(long, hide = true, value_parser = ["pretty", "terse"])]
    format: Option<String>,
    /// Run one scenario in this process, as for a debugger
    #[arg(long, value_name = "NAME")]
    in_process: Option<String>,
    #[arg(long, hide = true)]
    supervise: Option<String>,
}

impl Args {
    fn selects(&self, scenario: &Scenario) -> bool {
        let name = scenario.name();
        let matches = |filter: &String| name == filter || !self.exact && name.contains(filter);
        (self.filters.is_empty() || self.filters.iter().any(matches))
            && !self.skip.iter().any(matches)
            && (scenario.is_quick || !self.quick)
            && (scenario.ignore_reason.is_some() || !self.ignored)
    }
}

/// Runs the scenarios that the command line selects, and writes what each one cost to `costs_file`.
pub fn main(costs_file: &Path) -> ExitCode {
    let args = Args::parse();
    if let Some(name) = &args.supervise {
        return supervisor::supervise(name);
    }
    let mut all: Vec<&Scenario> = inventory::iter::<Scenario>().collect();
    if let Some(name) = &args.in_process {
        let scenario = all.iter().find(|scenario| scenario.name() == name);
        // Before the scenario enters a network namespace, in which every port would seem free.
        ports::gateway_ranges();
        (scenario.expect("a scenario has that name").run)();
        return ExitCode::SUCCESS;
    }

    all.sort_by_key(|scenario| scenario.path);
    let (selected, filtered_out): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|scenario| args.selects(scenario));
    if args.list {
        for scenario in selected {
            println!("{}: test", scenario.name());
        }
        return ExitCode::SUCCESS;
    }

    let mut report = Report::start(selected.len(), filtered_out.len(), args.quiet);
    let runs_ignored = args.ignored || args.include_ignored;
    let mut runnable = Vec::new();
    for scenario in selected {
        match scenario.ignore_reason.filter(|_| !runs_ignored) {
            Some(reason) => report.add_ignored(scenario.name(), reason),
            None => runnable.push(scenario),
        }
    }
    let wall_time = run_all(runnable, &args, &mut report);
    report.finish(wall_time, costs_file)
}

/// Returns the time that the scenarios took, without the build of the binary.
fn run_all(scenarios: Vec<&'static Scenario>, args: &Args, report: &mut Report) -> Duration {
    if scenarios.is_empty() {
        return Duration::ZERO;
    }
    let binary = warren_binary();
    let started = Instant::now();
    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let max_running = args.test_threads.map_or(usize::MAX, NonZero::get);
    let weighted = scenarios.into_iter().map(|it| (it, it.weight));
    let mut schedule = Schedule::new(weighted, cpus, max_running);
    let mut meter = IdleMeter::new();
    let mut next_admission = started + ADMISSION_INTERVAL;
    let (sender, finished) = mpsc::channel();
    let captures = !args.no_capture;
    while !schedule.is_done() {
        if Instant::now() >= next_admission {
            schedule.set_idle_share(meter.read_idle_share());
            next_admission = Instant::now() + ADMISSION_INTERVAL;
        }
        while let Some(scenario) = schedule.start_next() {
            let sender = sender.clone();
            thread::spawn(move || {
                let outcome = supervisor::run(scenario.name(), binary, captures);
                let _ = sender.send((scenario, outcome));
            });
        }
        let timeout = next_admission.saturating_duration_since(Instant::now());
        if let Ok((scenario, outcome)) = finished.recv_timeout(timeout) {
            schedule.finish(scenario.weight);
            report.add(scenario.name(), outcome);
        }
    }
    started.elapsed()
}
