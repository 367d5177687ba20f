//! Runs rows of the fault catalog repeatedly and reports the worst measurements.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
};

use warren_cluster_tests::faults::{
    self, Coverage, FAULT_CASES, FaultResults, FaultRun, RunOutcome,
};
use warren_testkit::thread_group::lock;

#[derive(Debug, clap::Args)]
pub(crate) struct FaultsArgs {
    /// Numbers of rows; all that are made here when none is given
    rows: Vec<u8>,
    /// Runs of each row
    #[arg(long, default_value_t = 20)]
    rounds: u64,
    /// Runs at the same time; more than one disturb each other
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Seed of the first run; the next has the next
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// What lasts on purpose, such as the loss of a quorum, lasts so many times longer
    #[arg(long, default_value_t = 1)]
    stretch: u32,
    /// File of figures in which those of these rows are put in the place of what is there
    #[arg(long)]
    json: Option<PathBuf>,
}

pub(crate) fn run_command(args: &FaultsArgs) -> ExitCode {
    let rows = match args.selected_rows() {
        Ok(rows) => rows,
        Err(error) => {
            println!("{error}");
            return ExitCode::from(2);
        }
    };
    if let Some(Err(error)) = args.json.as_deref().map(read_measurements) {
        println!("{error}");
        return ExitCode::from(2);
    }
    let mut tally = RowResults::default();
    for row in rows {
        let about = faults::find_case(row).expect("the row exists");
        println!("== {row}: {}; {}", about.fault, about.injection);
        println!("   promised: {}", about.expected);
        let runs = args.run_row(row);
        let measurements = match args.save_measurements(row, &runs) {
            Ok(measurements) => measurements,
            Err(error) => {
                println!("{error}");
                return ExitCode::FAILURE;
            }
        };
        for line in tally.record(row, &runs, &measurements) {
            println!("   {line}");
        }
    }
    println!("{tally}");
    if tally.all_passed() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Row numbers, grouped by result.
#[derive(Debug, Default)]
struct RowResults {
    passed: Vec<u8>,
    failed: Vec<u8>,
    missed: Vec<u8>,
    skipped: Vec<u8>,
}

impl RowResults {
    /// Records the result of a row and returns the lines to print for it.
    fn record(&mut self, row: u8, runs: &[FaultRun], measurements: &FaultResults) -> Vec<String> {
        // If a prerequisite is missing, all runs are skipped.
        if let Some(RunOutcome::Skipped(missing)) = runs.first().map(|run| &run.outcome) {
            self.skipped.push(row);
            return vec![format!("SKIPPED: {missing}")];
        }
        let failed: Vec<_> = runs
            .iter()
            .filter(|run| matches!(run.outcome, RunOutcome::Failed(_)))
            .collect();
        let failures = failed.iter().map(|run| {
            format!(
                "FAILED: the run with seed {}; see the output above",
                run.seed
            )
        });
        let count = format!("{} runs, {} of them failed", runs.len(), failed.len());
        let lines = failures
            .chain([count])
            .chain(measurements.summary_lines(row))
            .collect();
        match (failed.is_empty(), measurements.exceeds_limit(row)) {
            (false, _) => self.failed.push(row),
            (true, true) => self.missed.push(row),
            (true, false) => self.passed.push(row),
        }
        lines
    }

    fn all_passed(&self) -> bool {
        self.failed.is_empty() && self.missed.is_empty() && self.skipped.is_empty()
    }
}

impl fmt::Display for RowResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            passed,
            failed,
            missed,
            skipped,
        } = self;
        write!(
            f,
            "rows as promised: {passed:?}; with failed runs: {failed:?}; missed: {missed:?}; "
        )?;
        write!(f, "skipped: {skipped:?}")
    }
}

impl FaultsArgs {
    fn selected_rows(&self) -> Result<Vec<u8>, String> {
        let runnable: Vec<_> = FAULT_CASES
            .iter()
            .filter(|row| matches!(row.coverage, Coverage::Measured(..)))
            .map(|row| row.number)
            .collect();
        if self.rows.is_empty() {
            return Ok(runnable);
        }
        match self.rows.iter().find(|row| !runnable.contains(row)) {
            Some(row) => Err(format!(
                "row {row} is covered by other tests; see cluster-tests/FAULTS.md"
            )),
            None => Ok(self.rows.clone()),
        }
    }

    /// Runs a row `rounds` times and returns the results, ordered by seed.
    fn run_row(&self, row: u8) -> Vec<FaultRun> {
        let next = AtomicU64::new(0);
        let done = Mutex::new(Vec::new());
        let work = || {
            loop {
                let number = next.fetch_add(1, SeqCst);
                if number >= self.rounds {
                    return;
                }
                let run = faults::run(row, self.seed + number, self.stretch);
                lock(&done).push(run);
            }
        };
        thread::scope(|scope| (0..self.jobs.max(1)).for_each(|_| drop(scope.spawn(work))));
        let mut runs = done.into_inner().unwrap_or_else(PoisonError::into_inner);
        runs.sort_by_key(|run| run.seed);
        runs
    }

    /// Merges the row's measurements into the JSON file. Rereads the file first, because another
    /// process may have changed it.
    fn save_measurements(&self, row: u8, runs: &[FaultRun]) -> Result<FaultResults, String> {
        let mut measurements = self
            .json
            .as_deref()
            .map_or_else(|| Ok(FaultResults::default()), read_measurements)?;
        measurements.record_runs(row, &today(), build_profile(), runs);
        if let Some(path) = &self.json {
            // Write and rename, so that an interruption leaves the file intact.
            let temp_path = path.with_extension("fresh");
            fs::write(&temp_path, measurements.to_json())
                .and_then(|()| fs::rename(&temp_path, path))
                .map_err(|error| format!("{} cannot be written: {error}", path.display()))?;
        }
        Ok(measurements)
    }
}

/// Reads saved measurements. A missing file counts as empty.
fn read_measurements(path: &Path) -> Result<FaultResults, String> {
    match fs::read_to_string(path) {
        Ok(text) => FaultResults::from_json(&text)
            .map_err(|error| format!("{} holds no figures: {error}", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FaultResults::default()),
        Err(error) => Err(format!("{} cannot be read: {error}", path.display())),
    }
}

/// Returns the build profile of this binary, which is also that of the binary under test.
const fn build_profile() -> &'static str {
    if cfg!(debug_assertions) {
        "debug"
    } else {
        "release"
    }
}

fn today() -> String {
    let output = Command::new("date")
        .args(["-u", "+%F"])
        .output()
        .expect("`date` is installed");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
