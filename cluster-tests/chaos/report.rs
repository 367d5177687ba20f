//! Formats the result of a chaos run as a table or as JSON.

use std::{fmt, path::PathBuf};

use serde_json::{Value, json};

use super::{Options, cluster::ChaosCluster, injector::FaultCounts, usage::ClusterUsage};
use crate::oracle::{InvariantResult, evidence::Evidence};

/// The result of a chaos run. The site and its logs are kept until the report is dropped.
#[derive(Debug)]
pub struct Report {
    seed: u64,
    seconds: f64,
    counts: FaultCounts,
    sessions: usize,
    calls: usize,
    /// Violations found during fault injection and recovery.
    violations: Vec<String>,
    results: Vec<InvariantResult>,
    usage: (ClusterUsage, Option<ClusterUsage>),
    cluster: ChaosCluster,
}

impl Report {
    pub(super) fn new(
        options: &Options,
        cluster: ChaosCluster,
        evidence: &Evidence,
        counts: FaultCounts,
        violations: Vec<String>,
        results: Vec<InvariantResult>,
        usage: (ClusterUsage, Option<ClusterUsage>),
    ) -> Self {
        let seed = options.seed;
        let seconds = options.duration.as_secs_f64();
        let sessions = evidence.sessions.len();
        let calls = evidence.history.calls.len();
        Self {
            seed,
            seconds,
            counts,
            sessions,
            calls,
            violations,
            results,
            usage,
            cluster,
        }
    }

    /// All violations. Empty if there were none.
    pub fn violations(&self) -> Vec<String> {
        let found = self.results.iter().flat_map(|result| {
            result
                .violations
                .iter()
                .map(|violation| format!("{}: {violation}", result.invariant))
        });
        self.violations.iter().cloned().chain(found).collect()
    }

    /// Returns the directory that holds each process's logs and data.
    pub fn log_dir(&self) -> PathBuf {
        self.cluster.log_dir()
    }

    pub fn to_json(&self) -> Value {
        let results: Vec<_> = self
            .results
            .iter()
            .map(|result| {
                let InvariantResult {
                    invariant,
                    summary,
                    violations,
                } = result;
                json!({"invariant": invariant, "seen": summary, "violations": violations})
            })
            .collect();
        json!({
            "seed": self.seed,
            "seconds": self.seconds,
            "faults": self.counts.started,
            "skipped": self.counts.skipped,
            "sessions": self.sessions,
            "config_calls": self.calls,
            "invariants": results,
            "other_violations": self.violations,
            "usage_before": usage_json(Some(&self.usage.0)),
            "usage_after": usage_json(self.usage.1.as_ref()),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seed,
            seconds,
            counts,
            sessions,
            calls,
            ..
        } = self;
        writeln!(
            f,
            "seed {seed}, {seconds:.0} s: {} faults, {} skipped",
            counts.started, counts.skipped
        )?;
        writeln!(f, "{sessions} sessions, {calls} config calls")?;
        for InvariantResult {
            invariant,
            summary,
            violations,
        } in &self.results
        {
            let status = if violations.is_empty() {
                "holds".to_owned()
            } else {
                format!("{} violations", violations.len())
            };
            writeln!(f, "| {invariant} | {status} | {summary} |")?;
        }
        let describe = |usage: &ClusterUsage| {
            let process = usage.0.iter();
            let parts: Vec<_> = process
                .map(|(name, process)| {
                    format!(
                        "{name} {} MiB {} files",
                        process.resident >> 20,
                        process.files
                    )
                })
                .collect();
            parts.join(", ")
        };
        writeln!(f, "usage before: {}", describe(&self.usage.0))?;
        self.usage
            .1
            .iter()
            .try_for_each(|after| writeln!(f, "usage after: {}", describe(after)))?;
        self.violations()
            .iter()
            .try_for_each(|violation| writeln!(f, "VIOLATION {violation}"))
    }
}

fn usage_json(usage: Option<&ClusterUsage>) -> Value {
    let processes = usage.into_iter().flat_map(|usage| &usage.0);
    processes
        .map(|(name, process)| {
            (
                name.clone(),
                json!({"resident_bytes": process.resident, "files": process.files}),
            )
        })
        .collect::<serde_json::Map<_, _>>()
        .into()
}
