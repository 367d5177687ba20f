//! The invariants that hold during every fault, one file each.

use std::fmt;

use super::evidence::Evidence;

mod acknowledged;
mod bytes;
mod drained;
mod excused;
mod quorum;
mod revoked;
mod secrets;
#[cfg(test)]
mod tests;
mod veto;

/// The result of one invariant.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) invariant: &'static str,
    /// Statistics about what was checked.
    pub(super) seen: String,
    pub(super) violations: Vec<String>,
}

/// Checks all invariants.
pub(super) fn check(evidence: &Evidence) -> Vec<Finding> {
    [
        acknowledged::check,
        bytes::check,
        excused::opens,
        excused::sessions,
        veto::check,
        revoked::check,
        quorum::check,
        drained::check,
        secrets::check,
    ]
    .map(|check| check(evidence))
    .into()
}

pub(super) use secrets::leaks;

impl Finding {
    fn new(invariant: &'static str, seen: impl fmt::Display, violations: Vec<String>) -> Self {
        Self { invariant, seen: seen.to_string(), violations }
    }
}
