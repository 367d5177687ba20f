//! Runs rows of the fault catalog repeatedly and reports the worst measurements.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, ExitCode},
};

use warren_cluster_tests::faults::{self, CaseResults, FAULT_CASES, FaultCase};
use warren_testkit::{requirements, thread_group::run_parallel};

use crate::process::run_checked;

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/FAULTS.md");
/// The build profile of this binary, which is also that of the binary under test.
const PROFILE: &str = if cfg!(debug_assertions) {
    "debug"
} else {
    "release"
};

#[derive(Debug, clap::Args)]
pub(crate) struct FaultsArgs {
    /// Row numbers [default: all rows that this command measures]
    #[arg(value_parser = parse_row)]
    rows: Vec<u8>,
    /// Skip the rows before this one
    #[arg(long, value_name = "ROW", default_value_t = 1)]
    from: u8,
    /// Skip the rows after this one
    #[arg(long, value_name = "ROW", default_value_t = u8::MAX)]
    to: u8,
    /// Number of runs of each row
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Number of concurrent runs. Concurrent runs disturb each other's measurements
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Seed of the first run. Each later run adds one
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Multiply the duration of adjustable faults, such as a loss of quorum, by this factor. Above 1,
    /// extra callers check status throughout, which disturbs the measurements
    #[arg(long, default_value_t = 1)]
    stretch: u32,
    /// Record the results in FAULTS.md
    #[arg(long)]
    update: bool,
}

pub(crate) fn run_command(args: &FaultsArgs) -> ExitCode {
    let mut rows_by_result: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
    for case in FAULT_CASES {
        let is_named = args.rows.is_empty() || args.rows.contains(&case.number);
        if is_named && (args.from..=args.to).contains(&case.number) {
            rows_by_result
                .entry(run_row(args, case))
                .or_default()
                .push(case.number);
        }
    }
    println!("rows: {rows_by_result:?}");
    let all_passed = rows_by_result.keys().all(|result| *result == "passed");
    ExitCode::from(u8::from(!all_passed))
}

/// Runs a row and prints its measurements. Returns `passed`, `missed`, `failed` or `skipped`.
fn run_row(args: &FaultsArgs, case: &FaultCase) -> &'static str {
    println!(
        "== {}: {}",
        case.number,
        faults::describe_row(&read_page(), case.number)
    );
    if let Some(missing) = requirements::missing(case.needs) {
        println!("   SKIPPED: {missing}");
        return "skipped";
    }
    let runs = run_parallel(args.jobs, args.rounds, |round| {
        case.run(args.seed + round as u64, args.stretch)
    });
    let results = CaseResults::new(&runs);
    println!(
        "   {} runs; seeds that failed: {:?}",
        runs.len(),
        results.failed_seeds
    );
    for line in results.summary_lines() {
        println!("   {line}");
    }
    if args.update {
        let date = run_checked(Command::new("date").args(["-u", "+%F"]));
        let cell = results.table_cell(&format!("{}, {PROFILE}", date.trim()));
        // The page may have changed during the runs, so read it again.
        let page = faults::replace_result(&read_page(), case.number, &cell);
        fs::write(PAGE_PATH, page).expect("FAULTS.md can be written");
    }
    if !results.failed_seeds.is_empty() {
        "failed"
    } else if results.exceeds_limit() {
        "missed"
    } else {
        "passed"
    }
}

fn read_page() -> String {
    fs::read_to_string(PAGE_PATH).expect("FAULTS.md can be read")
}

fn parse_row(text: &str) -> Result<u8, &'static str> {
    let case = text.parse().ok().and_then(faults::find_case);
    case.map(|case| case.number)
        .ok_or("not a row that this command measures; see cluster-tests/FAULTS.md")
}
