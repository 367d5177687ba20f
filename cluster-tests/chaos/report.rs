//! Formats the result of a chaos run as a table or as JSON.

use std::{fmt, path::PathBuf, time::Duration};

use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    oracle::{self, InvariantResult},
};

/// The result of a chaos run. The site and its logs are kept until the report is dropped.
#[derive(Debug)]
pub struct Report {
    pub(super) seed: u64,
    pub(super) duration: Duration,
    pub(super) results: Vec<InvariantResult>,
    pub(super) cluster: Cluster,
}

impl Report {
    /// All violations. Empty if there were none.
    pub fn violations(&self) -> Vec<String> {
        oracle::violations(&self.results)
    }

    /// Returns the directory that holds each process's logs and data.
    pub fn log_dir(&self) -> PathBuf {
        self.cluster.site.path("")
    }

    /// Returns the seed, the duration and the result of each invariant.
    pub fn to_json(&self) -> Value {
        let results: Vec<_> = self.results.iter().map(|result| json!({"invariant": result.invariant, "seen": result.summary, "violations": result.violations})).collect();
        json!({"seed": self.seed, "seconds": self.duration.as_secs(), "invariants": results})
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}, {:?}", self.seed, self.duration)?;
        for result in &self.results {
            let status = if result.violations.is_empty() {
                "holds"
            } else {
                "VIOLATED"
            };
            writeln!(
                f,
                "| {} | {status} | {} |",
                result.invariant, result.summary
            )?;
        }
        self.violations()
            .iter()
            .try_for_each(|violation| writeln!(f, "VIOLATION {violation}"))
    }
}
