//! Aggregates fault measurements, stores them as JSON, and renders the table in `FAULTS.md`.

use std::{collections::BTreeMap, fmt::Write};

use serde_json::{Value as Json, json};

use super::{Coverage, FAULT_CASES, FaultCase, FaultRun, Measurement, RunOutcome, Unit};

/// Aggregated results by fault number: the median and worst value of each measurement, the run
/// count, and the date.
#[derive(Debug, Default)]
pub struct FaultResults(BTreeMap<u8, CaseResults>);

#[derive(Debug)]
struct CaseResults {
    date: String,
    build: String,
    runs: u64,
    /// Number of failed runs. Their measurements are included in the summaries.
    failed: u64,
    summaries: Vec<MeasurementSummary>,
}

#[derive(Debug)]
struct MeasurementSummary {
    name: String,
    unit: Unit,
    limit: Option<f64>,
    median: f64,
    worst: f64,
}

impl FaultResults {
    pub fn from_json(text: &str) -> Result<Self, String> {
        let json: Json = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let rows = json.as_object().ok_or("expected a JSON object")?;
        let rows = rows.iter().map(|(number, row)| {
            let invalid = || format!("invalid results for fault {number}");
            let number = number.parse().map_err(|_| invalid())?;
            Ok((number, CaseResults::from_json(row).ok_or_else(invalid)?))
        });
        rows.collect::<Result<_, String>>().map(Self)
    }

    pub fn to_json(&self) -> String {
        let rows = self
            .0
            .iter()
            .map(|(number, case_results)| (number.to_string(), case_results.to_json()));
        // A JSON object would sort its keys as text, not as numbers.
        let lines: Vec<_> = rows
            .map(|(number, row)| format!("\"{number}\": {row}"))
            .collect();
        format!("{{\n{}\n}}\n", lines.join(",\n"))
    }

    /// Replaces a fault's results with a summary of `runs`. Does nothing if all runs were skipped.
    pub fn record_runs(&mut self, number: u8, date: &str, build: &str, runs: &[FaultRun]) {
        let completed: Vec<_> = runs
            .iter()
            .filter(|run| !matches!(run.outcome, RunOutcome::Skipped(_)))
            .collect();
        if completed.is_empty() {
            return;
        }
        let mut all: Vec<(&Measurement, Vec<f64>)> = Vec::new();
        for value in completed.iter().flat_map(|run| run.recorder.measurements()) {
            match all.iter_mut().find(|(known, _)| known.name == value.name) {
                Some((_, values)) => values.push(value.value),
                None => all.push((value, vec![value.value])),
            }
        }
        let worst = |(value, mut values): (&Measurement, Vec<f64>)| {
            values.sort_by(f64::total_cmp);
            MeasurementSummary {
                name: value.name.to_owned(),
                unit: value.unit,
                limit: value.limit,
                median: values[values.len() / 2],
                worst: values[values.len() - 1],
            }
        };
        let summaries = all.into_iter().map(worst).collect();
        let failed = completed
            .iter()
            .filter(|run| matches!(run.outcome, RunOutcome::Failed(_)))
            .count() as u64;
        let date = date.to_owned();
        let build = build.to_owned();
        self.0.insert(
            number,
            CaseResults {
                date,
                build,
                runs: completed.len() as u64,
                failed,
                summaries,
            },
        );
    }

    /// Formats a fault's results, one line per measurement.
    pub fn summary_lines(&self, number: u8) -> Vec<String> {
        let Some(case_results) = self.0.get(&number) else {
            return Vec::new();
        };
        let line = |worst: &MeasurementSummary| {
            let promised = worst.limit.map_or(String::new(), |most| {
                format!(", promised {}", worst.unit.format_value(most))
            });
            let missed = if worst.exceeds_limit() {
                "  MISSED"
            } else {
                ""
            };
            let median = worst.unit.format_value(worst.median);
            let most = worst.unit.format_value(worst.worst);
            format!(
                "{}: worst {most}, median {median}{promised}{missed}",
                worst.name
            )
        };
        case_results.summaries.iter().map(line).collect()
    }

    /// Returns whether any of the fault's measurements exceeded its documented limit.
    pub fn exceeds_limit(&self, number: u8) -> bool {
        self.0.get(&number).is_some_and(|case_results| {
            case_results
                .summaries
                .iter()
                .any(MeasurementSummary::exceeds_limit)
        })
    }
}

impl CaseResults {
    fn from_json(json: &Json) -> Option<Self> {
        let summaries = json["figures"]
            .as_array()?
            .iter()
            .map(MeasurementSummary::from_json)
            .collect::<Option<_>>()?;
        let text = |name: &str| Some(json[name].as_str()?.to_owned());
        Some(Self {
            date: text("date")?,
            build: text("build")?,
            runs: json["runs"].as_u64()?,
            failed: json["failed"].as_u64()?,
            summaries,
        })
    }

    fn to_json(&self) -> Json {
        let results: Vec<_> = self
            .summaries
            .iter()
            .map(MeasurementSummary::to_json)
            .collect();
        json!({
            "date": self.date,
            "build": self.build,
            "runs": self.runs,
            "failed": self.failed,
            "figures": results,
        })
    }
}

impl MeasurementSummary {
    fn exceeds_limit(&self) -> bool {
        self.limit.is_some_and(|promised| self.worst > promised)
    }

    fn from_json(json: &Json) -> Option<Self> {
        Some(Self {
            name: json["what"].as_str()?.to_owned(),
            unit: Unit::parse(json["unit"].as_str()?)?,
            limit: json["promised"].as_f64(),
            median: json["median"].as_f64()?,
            worst: json["worst"].as_f64()?,
        })
    }

    fn to_json(&self) -> Json {
        json!({
            "what": self.name,
            "unit": self.unit.as_str(),
            "promised": self.limit,
            "median": round_to_tenths(self.median),
            "worst": round_to_tenths(self.worst),
        })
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

    const fn as_str(self) -> &'static str {
        match self {
            Self::Millis => "ms",
            Self::Count => "count",
            Self::Percent => "percent",
        }
    }

    fn parse(word: &str) -> Option<Self> {
        [Self::Millis, Self::Count, Self::Percent]
            .into_iter()
            .find(|unit| unit.as_str() == word)
    }
}

fn round_to_tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

/// Renders the Markdown table for `FAULTS.md`.
pub fn render_table(results: &FaultResults) -> String {
    let mut text = String::from(
        "| # | Fault | Injection | Expected behavior | Worst result | Tests |\n|---|---|---|---|---|---|\n",
    );
    for row in &FAULT_CASES {
        let _ = writeln!(
            text,
            "| {} | {} | {} | {} | {} | {} |",
            row.number,
            row.fault,
            row.injection,
            row.expected,
            results_cell(row, results),
            tests_cell(row)
        );
    }
    text
}

fn results_cell(row: &FaultCase, results: &FaultResults) -> String {
    let Coverage::Measured(..) = row.coverage else {
        return String::new();
    };
    let Some(case_results) = results.0.get(&row.number) else {
        return "not measured yet".to_owned();
    };
    let value = |worst: &MeasurementSummary| {
        let missed = if worst.exceeds_limit() {
            ", **missed**"
        } else {
            ""
        };
        format!(
            "{}: {}{missed}",
            worst.name,
            worst.unit.format_value(worst.worst)
        )
    };
    let values: Vec<_> = case_results.summaries.iter().map(value).collect();
    let CaseResults {
        date,
        build,
        runs,
        failed,
        ..
    } = case_results;
    let failed = if *failed > 0 {
        format!(", **{failed} failed**")
    } else {
        String::new()
    };
    format!(
        "{} (n = {runs}{failed}, {date}, {build})",
        values.join("; ")
    )
    .trim_start()
    .to_owned()
}

fn tests_cell(row: &FaultCase) -> String {
    match &row.coverage {
        Coverage::Measured(trial, other_tests) => {
            let how = if trial.in_suite {
                "`faults`, `e2e faults`"
            } else {
                "`e2e faults`"
            };
            if other_tests.is_empty() {
                how.to_owned()
            } else {
                format!("{how}; {other_tests}")
            }
        }
        Coverage::ExistingTests(tests) => (*tests).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::{super::Recorder, *};

    const BEGIN: &str = "<!-- begin: faults -->\n";
    const END: &str = "<!-- end: faults -->";

    #[test]
    fn faults_page_matches_the_catalog() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
        let results =
            FaultResults::from_json(&fs::read_to_string(dir.join("faults/seen.json")).unwrap())
                .unwrap();
        let path = dir.join("FAULTS.md");
        let page = fs::read_to_string(&path).unwrap();
        let (before, rest) = page.split_once(BEGIN).unwrap();
        let (known, after) = rest.split_once(END).unwrap();
        let expected = render_table(&results);
        if std::env::var_os("UPDATE").is_some() {
            fs::write(&path, format!("{before}{BEGIN}{expected}{END}{after}")).unwrap();
            return;
        }
        assert_eq!(known, expected, "run with UPDATE=1 to regenerate FAULTS.md");
    }

    #[test]
    fn results_round_trip_and_keep_worst_value() {
        let run = |millis| {
            let mut recorder = Recorder::new(1, 1);
            let took = std::time::Duration::from_millis(millis);
            let promised = std::time::Duration::from_millis(20);
            recorder.check_duration("open", took, promised, promised * 10);
            recorder.check_count("lost", 0, 0);
            FaultRun {
                seed: 1,
                recorder,
                outcome: RunOutcome::Passed,
            }
        };
        let mut results = FaultResults::default();
        results.record_runs(23, "2026-11-25", "debug", &[run(10), run(30), run(15)]);
        results.record_runs(4, "2026-11-25", "debug", &[run(10)]);
        let text = results.to_json();
        let parsed = FaultResults::from_json(&text).unwrap();
        assert_eq!(parsed.to_json(), text);
        assert!(
            text.find("\"4\"") < text.find("\"23\""),
            "by number: {text}"
        );
        let expected_lines = [
            "open: worst 30 ms, median 15 ms, promised 20 ms  MISSED",
            "lost: worst 0, median 0, promised 0",
        ];
        assert_eq!(parsed.summary_lines(23), expected_lines);
        assert!(parsed.exceeds_limit(23) && !parsed.exceeds_limit(4));
    }

    #[test]
    fn failed_runs_are_reported_and_skipped_runs_ignored() {
        let run = |lost, outcome| {
            let mut recorder = Recorder::new(1, 1);
            recorder.record_count("lost", lost);
            FaultRun {
                seed: 1,
                recorder,
                outcome,
            }
        };
        let mut results = FaultResults::default();
        let failed = run(3, RunOutcome::Failed(Box::new("three were lost")));
        results.record_runs(
            23,
            "2026-11-25",
            "debug",
            &[run(0, RunOutcome::Passed), failed],
        );
        results.record_runs(
            23,
            "2026-11-26",
            "debug",
            &[run(9, RunOutcome::Skipped("no root".to_owned()))],
        );
        results.record_runs(
            9,
            "2026-11-26",
            "debug",
            &[run(9, RunOutcome::Skipped("no root".to_owned()))],
        );
        let rendered = render_table(&FaultResults::from_json(&results.to_json()).unwrap());
        assert!(
            rendered.contains("lost: 3 (n = 2, **1 failed**, 2026-11-25, debug)"),
            "{rendered}"
        );
        assert_eq!(
            results.to_json().matches("\"runs\"").count(),
            1,
            "row 9 was never run"
        );
    }

    #[test]
    fn cases_are_numbered_in_order_and_suite_cases_have_scenarios() {
        let scenarios = include_str!("../scenarios/availability/faults.rs");
        for (row, number) in FAULT_CASES.iter().zip(1..) {
            assert_eq!(row.number, number);
            let Coverage::Measured(trial, _) = &row.coverage else {
                continue;
            };
            let named = scenarios.contains(&format!(" = {number},"));
            assert_eq!(named, trial.in_suite, "row {number}");
        }
    }
}
