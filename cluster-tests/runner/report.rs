//! Prints the results and costs of the scenarios.

use std::{cmp::Reverse, fs, path::Path, process::ExitCode, time::Duration};

use super::supervisor::Outcome;

/// How many scenarios the summary lists.
const MOST_EXPENSIVE: usize = 10;

/// The results so far.
#[derive(Debug)]
pub(super) struct Report {
    finished: Vec<(&'static str, Outcome)>,
    ignored: usize,
    filtered_out: usize,
    is_quiet: bool,
}

impl Report {
    pub(super) fn start(selected: usize, filtered_out: usize, is_quiet: bool) -> Self {
        println!("\nrunning {selected} tests");
        Self {
            finished: Vec::new(),
            ignored: 0,
            filtered_out,
            is_quiet,
        }
    }

    pub(super) fn add_ignored(&mut self, name: &str, reason: &str) {
        if !self.is_quiet {
            println!("test {name} ... ignored, {reason}");
        }
        self.ignored += 1;
    }

    pub(super) fn add(&mut self, name: &'static str, outcome: Outcome) {
        if !outcome.has_passed {
            // Also printed at the end, which a run that is interrupted never reaches.
            println!("test {name} ... FAILED\n{}", outcome.output);
        } else if !self.is_quiet {
            println!("test {name} ... ok");
        }
        self.finished.push((name, outcome));
    }

    /// Prints the costs, the failures and the totals. Writes the costs of all scenarios to
    /// `costs_file`.
    pub(super) fn finish(mut self, wall_time: Duration, costs_file: &Path) -> ExitCode {
        if !self.finished.is_empty() {
            self.finished.sort_by_key(|(_, it)| Reverse(it.cpu_time));
            let table = self.format_costs(wall_time);
            // After the heading and the total.
            println!(
                "\n{}",
                table[..table.len().min(2 + MOST_EXPENSIVE)].concat()
            );
            fs::write(costs_file, table.concat()).expect("the target directory can be written");
            println!("The costs of all scenarios are in {}", costs_file.display());
        }

        let (passed, failed): (Vec<_>, Vec<_>) =
            self.finished.iter().partition(|(_, it)| it.has_passed);
        if !failed.is_empty() {
            println!("\nfailures:");
            for (name, outcome) in &failed {
                println!("\n---- {name} stdout ----\n{}", outcome.output);
            }
            println!("\nfailures:");
            for (name, _) in &failed {
                println!("    {name}");
            }
        }
        let (result, code) = match failed.len() {
            0 => ("ok", ExitCode::SUCCESS),
            _ => ("FAILED", ExitCode::FAILURE),
        };
        println!(
            "\ntest result: {result}. {} passed; {} failed; {} ignored; 0 measured; {} filtered out; \
             finished in {:.2}s\n",
            passed.len(),
            failed.len(),
            self.ignored,
            self.filtered_out,
            wall_time.as_secs_f64()
        );
        code
    }

    /// Returns the lines of a table: a heading, the total, and one row for each scenario.
    fn format_costs(&self, wall_time: Duration) -> Vec<String> {
        let cpu_time = self.finished.iter().map(|(_, it)| it.cpu_time).sum();
        let total = format!("total of {} scenarios", self.finished.len());
        let mut lines = vec![
            format!("{:>9} {:>9}  SCENARIO\n", "CPU", "WALL"),
            format_row(cpu_time, wall_time, &total),
        ];
        for (name, outcome) in &self.finished {
            lines.push(format_row(outcome.cpu_time, outcome.wall_time, name));
        }
        lines
    }
}

fn format_row(cpu_time: Duration, wall_time: Duration, name: &str) -> String {
    let [cpu, wall] = [cpu_time, wall_time].map(|time| time.as_secs_f64());
    format!("{cpu:7.1} s {wall:7.1} s  {name}\n")
}
