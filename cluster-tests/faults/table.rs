//! Summarizes the runs of a fault case, and reads and updates its row in `FAULTS.md`.

use std::fmt;

use warren_testkit::load::median;

use super::{FaultRun, Measurement, Unit};

/// The index of the "Worst result" column.
const RESULT_COLUMN: usize = 4;

/// The results of several runs of one case.
#[derive(Debug)]
pub struct CaseResults {
    runs: usize,
    /// The seeds of the runs that failed. Their measurements count too.
    pub failed_seeds: Vec<u64>,
    /// The worst value of each measurement, and its median.
    summaries: Vec<(Measurement, f64)>,
}

impl CaseResults {
    /// Summarizes the measurements in the order in which they first appear.
    pub fn new(runs: &[FaultRun]) -> Self {
        let all: Vec<_> = runs.iter().flat_map(|run| &run.measurements).collect();
        let mut summaries: Vec<(Measurement, f64)> = Vec::new();
        for &&first in &all {
            if summaries.iter().all(|(known, _)| known.name != first.name) {
                let values: Vec<_> = all
                    .iter()
                    .filter(|other| other.name == first.name)
                    .map(|other| other.value)
                    .collect();
                let value = values.iter().copied().fold(first.value, f64::max);
                summaries.push((
                    Measurement { value, ..first },
                    median(&values).unwrap_or_default(),
                ));
            }
        }
        let failed = runs.iter().filter(|run| run.outcome.is_err());
        Self {
            runs: runs.len(),
            failed_seeds: failed.map(|run| run.seed).collect(),
            summaries,
        }
    }

    /// Returns whether any measurement exceeded its documented limit.
    pub fn exceeds_limit(&self) -> bool {
        self.summaries
            .iter()
            .any(|(worst, _)| worst.exceeds_limit())
    }

    /// Formats the results for the terminal, one line per measurement.
    pub fn summary_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (worst, median) in &self.summaries {
            let limit = worst
                .limit
                .map_or("none".to_owned(), |limit| worst.unit.format_value(limit));
            lines.push(format!(
                "{worst} (median {}, limit {limit})",
                worst.unit.format_value(*median)
            ));
        }
        lines
    }

    /// Formats the results for the "Worst result" column. `origin` is the date and build profile.
    pub fn table_cell(&self, origin: &str) -> String {
        let values: Vec<_> = self
            .summaries
            .iter()
            .map(|(worst, _)| worst.to_string())
            .collect();
        let failed = match self.failed_seeds.len() {
            0 => String::new(),
            count => format!(", **{count} failed**"),
        };
        format!(
            "{} (n = {}{failed}, {origin})",
            values.join("; "),
            self.runs
        )
    }
}

impl Measurement {
    fn exceeds_limit(&self) -> bool {
        self.limit.is_some_and(|limit| self.value > limit)
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missed = if self.exceeds_limit() {
            ", **missed**"
        } else {
            ""
        };
        write!(
            f,
            "{}: {}{missed}",
            self.name,
            self.unit.format_value(self.value)
        )
    }
}

impl Unit {
    fn format_value(self, value: f64) -> String {
        match self {
            Self::Millis if value >= 1e4 => format!("{:.0} s", value / 1e3),
            Self::Millis if value >= 1e3 => format!("{:.1} s", value / 1e3),
            Self::Millis => format!("{value:.0} ms"),
            Self::Count => format!("{value:.0}"),
            Self::Percent => format!("{value:.1} %"),
        }
    }
}

/// Returns the fault, injection and expected behavior of a row. `page` is the text of `FAULTS.md`.
pub fn describe_row(page: &str, number: u8) -> String {
    row_cells(page, number)[1..RESULT_COLUMN].join("\n   ")
}

/// Returns `page` with a new "Worst result" in one row.
pub fn replace_result(page: &str, number: u8, result: &str) -> String {
    let mut cells = row_cells(page, number);
    let old_row = cells.join(" | ");
    cells[RESULT_COLUMN] = result;
    page.replace(&old_row, &cells.join(" | "))
}

fn row_cells(page: &str, number: u8) -> Vec<&str> {
    let start = format!("| {number} |");
    let row = page.lines().find(|line| line.starts_with(&start));
    row.expect("every case has a row").split(" | ").collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::faults::{FaultCase, find_case};

    const PAGE: &str = include_str!("../FAULTS.md");

    #[test]
    fn faults_page_names_the_tests_of_each_row() {
        let scenarios = include_str!("../scenarios/availability/faults.rs");
        let rows = PAGE.lines().filter(|line| line.starts_with("| ")).skip(1);
        for (_, number) in rows.zip(1..) {
            let tests = row_cells(PAGE, number)[RESULT_COLUMN + 1];
            assert_eq!(
                tests.contains("`e2e faults`"),
                find_case(number).is_some(),
                "row {number}"
            );
            assert_eq!(
                tests.contains("`faults`"),
                scenarios.contains(&format!(" = {number},")),
                "row {number}"
            );
        }
    }

    #[test]
    fn worst_value_replaces_the_result_of_one_row() {
        let case = FaultCase {
            number: 4,
            needs: &[],
            test: |recorder| {
                let elapsed = recorder.scale_duration(Duration::from_millis(5));
                recorder.check_duration("open", elapsed, Duration::from_millis(20));
            },
        };
        let runs = [2, 6, 3].map(|factor| case.run(1, factor));
        assert!(!CaseResults::new(&runs[..1]).exceeds_limit());
        let results = CaseResults::new(&runs);
        assert!(results.exceeds_limit());
        assert_eq!(
            results.summary_lines(),
            ["open: 30 ms, **missed** (median 15 ms, limit 20 ms)"]
        );
        let page = replace_result(PAGE, 4, &results.table_cell("today"));
        assert_eq!(
            row_cells(&page, 4)[RESULT_COLUMN],
            "open: 30 ms, **missed** (n = 3, today)"
        );
        assert_eq!(
            replace_result(&page, 4, row_cells(PAGE, 4)[RESULT_COLUMN]),
            PAGE
        );
    }
}
