//! No edit is committed without a quorum. The availability invariant checks that sessions continue
//! meanwhile.

use warren_testkit::history::{CallOutcome, CallRecord};

use super::{Evidence, InvariantResult};
use crate::cluster::Fault;

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let outages: Vec<_> = evidence
        .ledger
        .entries
        .iter()
        .filter(|outage| {
            matches!(
                outage.fault,
                Fault::LoseQuorum | Fault::KillAll | Fault::RestoreAll
            )
        })
        .collect();
    let during_outage = |entry: &&CallRecord| {
        outages
            .iter()
            .any(|outage| entry.invoked > outage.injected && entry.returned < outage.end_time())
    };
    let calls: Vec<_> = evidence
        .history
        .calls
        .iter()
        .filter(during_outage)
        .collect();
    // The gateway refuses a stale edit from its own store, which takes no quorum.
    let decided = calls
        .iter()
        .filter(|entry| matches!(entry.outcome, CallOutcome::Written { .. }));
    let violations = decided
        .map(|entry| format!("decided without a quorum: {entry:?}"))
        .collect();
    let summary = format!(
        "lost {} times on purpose, {} calls meanwhile",
        outages.len(),
        calls.len()
    );
    InvariantResult::new(
        "loss of quorum stops edits, never traffic",
        summary,
        violations,
    )
}
