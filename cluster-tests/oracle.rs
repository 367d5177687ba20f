//! The oracle: the invariants that hold during every fault, one file each. They are pure functions
//! of the [`Evidence`].

use std::fmt;

use crate::oracle::evidence::Evidence;

mod availability;
mod data_integrity;
mod drained;
mod egress;
pub(crate) mod evidence;
pub(crate) mod gateway_log;
pub(crate) mod ledger;
mod linearizability;
mod quorum;
mod revoked;
mod secrets;
#[cfg(test)]
mod tests;
mod writable;

/// The result of one invariant.
#[derive(Debug, Clone)]
pub(crate) struct InvariantResult {
    pub(crate) invariant: &'static str,
    /// Statistics about what was checked.
    pub(crate) summary: String,
    pub(crate) violations: Vec<String>,
}

/// Checks all invariants.
pub(crate) fn check(evidence: &Evidence) -> Vec<InvariantResult> {
    [
        linearizability::check,
        data_integrity::check,
        availability::check_failed_opens,
        availability::check_lost_sessions,
        egress::check,
        revoked::check,
        quorum::check,
        writable::check,
        drained::check,
        secrets::check,
    ]
    .map(|check| check(evidence))
    .into()
}

pub(crate) use secrets::find_leaks;

/// Lists the violations of all invariants.
pub(crate) fn violations(results: &[InvariantResult]) -> Vec<String> {
    let mut all = Vec::new();
    for result in results {
        all.extend(
            result
                .violations
                .iter()
                .map(|violation| format!("{}: {violation}", result.invariant)),
        );
    }
    all
}

impl InvariantResult {
    pub(crate) fn new(
        invariant: &'static str,
        summary: impl fmt::Display,
        violations: Vec<String>,
    ) -> Self {
        Self {
            invariant,
            summary: summary.to_string(),
            violations,
        }
    }
}
