//! Differential tests: the same generated operations run directly and through Warren, and must give
//! the same results.
//!
//! | Variable | Effect |
//! |---|---|
//! | `WARREN_DIFFERENTIAL_SECONDS` | Generates cases for this long, instead of a small fixed number |
//! | `WARREN_DIFFERENTIAL_SEED` | Selects the cases. The default is 0, or a random seed for a timed run. |
//!
//! A test may accept a difference only by naming its row in `docs/reference/differences.md`.

#![allow(clippy::print_stdout, reason = "a run reports its seed and counts")]

use std::{
    collections::BTreeMap,
    env,
    fmt::{Debug, Display},
    fs,
    path::Path,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

mod data_tools;
mod databases;
mod files;
mod http;

const DIFFERENCES_PAGE: &str = include_str!("../../../docs/reference/differences.md");
/// A run stops early after this many mismatches.
const MAX_MISMATCHES: usize = 20;
/// Maximum length of an operation or a result in a report, in bytes.
const MAX_REPORTED_LEN: usize = 2_000;

/// One run of a differential test. Call [`Self::next_case`] until it returns `false`, then
/// [`Self::finish`].
struct DifferentialRun {
    name: &'static str,
    seed: u64,
    /// The only source of randomness, so that the seed reproduces the run.
    rng: StdRng,
    /// When a timed run ends. Other runs end after `default_cases`.
    deadline: Option<Instant>,
    default_cases: u64,
    cases: u64,
    compared: u64,
    excused: BTreeMap<&'static str, u64>,
    mismatches: Vec<String>,
}

impl DifferentialRun {
    /// Starts a run. Call this after the setup, which would otherwise count toward a timed run.
    fn new(name: &'static str, default_cases: u64) -> Self {
        let number = |variable| {
            env::var(variable)
                .ok()
                .map(|text| text.parse::<u64>().expect(variable))
        };
        let duration = number("WARREN_DIFFERENTIAL_SECONDS").map(Duration::from_secs);
        let seed = number("WARREN_DIFFERENTIAL_SEED")
            .or(duration.map(|_| rand::random()))
            .unwrap_or(0);
        // Printed now, in case the test panics before it finishes.
        println!("{name}: WARREN_DIFFERENTIAL_SEED={seed}");
        Self {
            name,
            seed,
            rng: StdRng::seed_from_u64(seed),
            deadline: duration.map(|duration| Instant::now() + duration),
            default_cases,
            cases: 0,
            compared: 0,
            excused: BTreeMap::new(),
            mismatches: Vec::new(),
        }
    }

    /// Returns whether to generate another case.
    fn next_case(&mut self) -> bool {
        let has_more = self
            .deadline
            .map_or(self.cases < self.default_cases, |end| Instant::now() < end);
        let continues = has_more && self.mismatches.len() < MAX_MISMATCHES;
        self.cases += u64::from(continues);
        continues
    }

    /// Counts one operation, and records a mismatch if its results differ.
    fn compare<T: PartialEq + Debug>(
        &mut self,
        operation: impl Display,
        direct: &T,
        through_warren: &T,
    ) {
        self.compared += 1;
        if direct != through_warren {
            let [operation, direct, through_warren] = [
                operation.to_string(),
                format!("{direct:?}"),
                format!("{through_warren:?}"),
            ]
            .map(truncate);
            self.mismatches.push(format!(
                "case {}: {operation}\n  direct: {direct}\n  warren: {through_warren}",
                self.cases
            ));
        }
    }

    /// Records that the test has adjusted or skipped a result because of the intended difference
    /// `id`.
    #[track_caller]
    fn excuse(&mut self, id: &'static str) {
        assert!(
            documented_ids().any(|known| known == id),
            "{id} is not in docs/reference/differences.md"
        );
        *self.excused.entry(id).or_default() += 1;
    }

    /// Prints the counts, and fails the test if any results differed.
    #[track_caller]
    fn finish(self) {
        let Self {
            name,
            seed,
            cases,
            compared,
            excused,
            mismatches,
            ..
        } = self;
        println!(
            "{name}: compared {compared} operations in {cases} cases, intended differences: {excused:?}"
        );
        assert!(compared > 0, "{name} compared nothing");
        assert!(
            mismatches.is_empty(),
            "{name}: {} mismatches with WARREN_DIFFERENTIAL_SEED={seed}\n{}",
            mismatches.len(),
            mismatches.join("\n")
        );
    }
}

fn pick<T: Clone>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

fn truncate(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_REPORTED_LEN));
    text
}

/// Returns the first cell of each table row on the page.
fn documented_ids() -> impl Iterator<Item = &'static str> {
    DIFFERENCES_PAGE
        .lines()
        .filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0))
}

fn read_sources(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .map(|entry| read_sources(&entry.unwrap().path()))
            .collect(),
        Err(_) => fs::read_to_string(path).unwrap_or_default(),
    }
}

/// [`DifferentialRun::excuse`] checks the other direction.
#[test]
fn every_documented_difference_is_named_by_a_test() {
    let sources = read_sources(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/resources/differential"),
    );
    let unused: Vec<_> = documented_ids()
        .filter(|id| !sources.contains(&format!("\"{id}\"")))
        .collect();
    assert!(unused.is_empty(), "no differential test names {unused:?}");
}

#[test]
fn undocumented_difference_cannot_be_excused() {
    let message = panic_message(|| DifferentialRun::new("driver", 1).excuse("undocumented"));
    assert!(
        message.contains("is not in docs/reference/differences.md"),
        "{message}"
    );
}

#[test]
fn mismatch_fails_the_run_and_reports_the_seed() {
    let message = panic_message(|| {
        let mut run = DifferentialRun::new("driver", 1);
        while run.next_case() {
            let number: u8 = run.rng.random();
            run.compare("negate", &number, &!number);
        }
        run.finish();
    });
    assert!(
        message.contains("mismatches with WARREN_DIFFERENTIAL_SEED="),
        "{message}"
    );
}

fn panic_message(action: fn()) -> String {
    let payload = std::panic::catch_unwind(action).unwrap_err();
    *payload.downcast().unwrap()
}
