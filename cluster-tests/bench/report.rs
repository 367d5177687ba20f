//! Renders the results as a table and as JSON: medians, the best peer for each metric, and Warren's
//! goals.

use std::{collections::BTreeMap, fmt::Write, fs, thread};

use rustix::system::uname;
use serde_json::{Value, json};
use warren_testkit::load::median;

use crate::{
    peers::WARREN,
    plan::{Goal, Metric, MetricGroup},
    rounds::{BenchResults, BenchRun, Contender},
};

/// The data for the final report.
pub(crate) struct BenchReport<'a> {
    pub(crate) run: &'a BenchRun<'a>,
    pub(crate) results: &'a BenchResults,
    /// Peers that are not available, with the reasons.
    pub(crate) missing: &'a [(&'static str, String)],
}

/// One metric's results across all peers.
struct MetricSummary {
    medians: BTreeMap<&'static str, f64>,
    best: Option<(&'static str, f64)>,
    /// Warren's value divided by the best one.
    ratio: Option<f64>,
    met: Option<bool>,
}

impl BenchReport<'_> {
    pub(crate) fn render_table(&self) -> String {
        let mut lines = vec![self.table_header()];
        let mut failures = Vec::new();
        for group in self.run.groups {
            for metric in group.metrics {
                lines.push(self.table_row(group, metric));
            }
            failures.extend(self.run.contenders.iter().filter_map(|contender| {
                let reason = self
                    .results
                    .failures
                    .get(&(group.name, contender.peer.name))?;
                Some(format!(
                    "failed: {} of {}: {reason}",
                    group.name, contender.peer.name
                ))
            }));
        }
        let mut text = align_columns(&lines);
        text += "\n* best encrypted peer of the row; ratio: Warren's value by that one's\n";
        let (mean, max) = self.background_cpu_stats();
        let _ = writeln!(
            text,
            "other programs had {mean:.2} CPUs while it was measured, at most {max:.2}"
        );
        for (peer, reason) in self.missing {
            let _ = writeln!(text, "missing: {peer}: {reason}");
        }
        for failure in failures {
            let _ = writeln!(text, "{failure}");
        }
        text
    }

    pub(crate) fn to_json(&self) -> Value {
        let missing = self
            .missing
            .iter()
            .map(|(name, reason)| ((*name).to_owned(), json!({"missing": reason})));
        let found = self.run.contenders.iter().map(|contender| {
            let peer = contender.peer;
            let details = json!({
                "version": contender.tool.version,
                "programs": contender.tool.programs,
                "how": peer.description,
                "encrypted": peer.encrypted,
            });
            (peer.name.to_owned(), details)
        });
        let rows = self.run.groups.iter().flat_map(|group| {
            group
                .metrics
                .iter()
                .map(|metric| self.metric_json(group, metric))
        });
        json!({
            "machine": machine_info(),
            "rounds": self.run.rounds,
            "scale": self.run.scale.to_json(),
            "others_cpus": {"mean": self.background_cpu_stats().0, "most": self.background_cpu_stats().1},
            "peers": missing.chain(found).collect::<BTreeMap<_, _>>(),
            "rows": rows.collect::<Vec<_>>(),
            "raw": self.results.raw,
        })
    }

    /// Returns the mean and maximum background load over all measurements, in CPUs.
    fn background_cpu_stats(&self) -> (f64, f64) {
        let others = &self.results.background_cpus;
        let mean = others.iter().sum::<f64>() / others.len().max(1) as f64;
        (mean, others.iter().copied().fold(0.0, f64::max))
    }

    fn metric_json(&self, group: &MetricGroup, metric: &Metric) -> Value {
        let summary = self.summarize(group, metric);
        let peers = self.run.contenders.iter().map(|contender| {
            let name = contender.peer.name;
            let details = json!({
                "median": summary.medians.get(name),
                "rounds": self.results.values.get(&(metric.name, name)),
                "failed": self.results.failures.get(&(group.name, name)),
            });
            (name, details)
        });
        json!({
            "row": metric.name.trim(),
            "group": group.name,
            "unit": metric.unit,
            "peers": peers.collect::<BTreeMap<_, _>>(),
            "best": summary.best.map(|(name, _)| name),
            "ratio": summary.ratio,
            "wanted": metric.describe_goal(),
            "met": summary.met,
        })
    }

    fn summarize(&self, group: &MetricGroup, metric: &Metric) -> MetricSummary {
        let median = |contender: &Contender| {
            let name = contender.peer.name;
            // Report no median if any round failed, because it would hide the failure.
            let failed = self.results.failures.contains_key(&(group.name, name));
            let values = self
                .results
                .values
                .get(&(metric.name, name))
                .filter(|_| !failed)?;
            Some((name, median(values)?))
        };
        let medians: BTreeMap<_, _> = self.run.contenders.iter().filter_map(median).collect();
        let others = self.run.contenders.iter().map(|contender| contender.peer);
        let others = others.filter(|peer| peer.encrypted && !peer.name.starts_with(WARREN));
        let best =
            metric.best(others.filter_map(|peer| Some((peer.name, *medians.get(peer.name)?))));
        let warren = medians.get(WARREN).copied();
        let best_among = |names: &[&str]| {
            let named = names
                .iter()
                .filter_map(|name| Some(((), *medians.get(name)?)));
            metric.best(named).map(|(_, value)| value)
        };
        let met = warren
            .and_then(|warren| metric.meets_goal(warren, best.map(|(_, value)| value), best_among));
        // A ratio to other peers is meaningless when the goal is an absolute value.
        let compared = !matches!(metric.goal, Some(Goal::Absolute(_)));
        let ratio = warren
            .zip(best)
            .filter(|_| compared)
            .map(|(warren, (_, value))| warren / value);
        MetricSummary {
            medians,
            best,
            ratio,
            met,
        }
    }

    fn table_header(&self) -> Vec<String> {
        let peers = self
            .run
            .contenders
            .iter()
            .map(|contender| contender.peer.name);
        ["row", "unit"]
            .into_iter()
            .chain(peers)
            .chain(["ratio", "wanted", ""])
            .map(String::from)
            .collect()
    }

    fn table_row(&self, group: &MetricGroup, metric: &Metric) -> Vec<String> {
        let summary = self.summarize(group, metric);
        let mut line = vec![metric.name.to_owned(), metric.unit.to_owned()];
        for contender in self.run.contenders {
            let name = contender.peer.name;
            let mark = if summary.best.is_some_and(|(best, _)| best == name) {
                "*"
            } else {
                ""
            };
            line.push(match summary.medians.get(name) {
                Some(median) => format!("{}{mark}", format_compact(*median)),
                None => "failed".to_owned(),
            });
        }
        line.push(
            summary
                .ratio
                .map_or_else(String::new, |ratio| format!("{ratio:.2}")),
        );
        line.push(metric.describe_goal());
        let goal_status = match summary.met {
            Some(true) => "met",
            Some(false) => "NOT MET",
            None if metric.goal.is_some() => "not judged",
            None => "",
        };
        line.push(goal_status.to_owned());
        line
    }
}

/// Describes the machine that ran the benchmark.
fn machine_info() -> Value {
    let system = uname();
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    json!({
        "cpus": thread::available_parallelism().map_or(0, usize::from),
        "cpu": model.map(|(_, model)| model),
        "kernel": system.release().to_string_lossy(),
    })
}

/// Formats a value with about three significant digits.
fn format_compact(value: f64) -> String {
    match value.abs() {
        large if large >= 10_000.0 => format!("{:.1}k", value / 1e3),
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Makes columns as wide as their widest cell. Numbers are aligned to the right, the first two and
/// the last two columns to the left.
fn align_columns(lines: &[Vec<String>]) -> String {
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        lines
            .iter()
            .map(|line| line[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns).map(width).collect();
    let mut text = String::new();
    for line in lines {
        let mut rendered = String::new();
        for (column, (cell, width)) in line.iter().zip(&widths).enumerate() {
            let left = column < 2 || column + 2 >= columns;
            let _ = if left {
                write!(rendered, "{cell:<width$}  ")
            } else {
                write!(rendered, "{cell:>width$}  ")
            };
        }
        text += rendered.trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_abbreviated_and_columns_aligned() {
        assert_eq!(
            [27_160.0, 1234.5, 27.16, 0.256].map(format_compact),
            ["27.2k", "1234", "27.2", "0.26"]
        );
        let lines = [
            ["row", "unit", "a", "best", ""],
            ["bulk", "MB/s", "1", "2", "met"],
        ];
        let lines = lines.map(|line| line.map(String::from).to_vec());
        assert_eq!(
            align_columns(&lines),
            "row   unit  a  best\nbulk  MB/s  1  2     met\n"
        );
    }
}
