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
            .any(|outage| entry.invoked > outage.from && entry.returned < outage.end_time())
    };
    let calls: Vec<_> = evidence
        .history
        .calls
        .iter()
        .filter(during_outage)
        .collect();
    // The fault is recorded before the first kill, so the group may still commit edits for a
    // moment.
    const KILL_TIME: std::time::Duration = std::time::Duration::from_millis(500);
    let decided = calls.iter().filter(|entry| {
        let after_kills = outages.iter().any(|outage| {
            entry.invoked > outage.from + KILL_TIME && entry.returned < outage.end_time()
        });
        // The gateway refuses a stale edit from its own store, which takes no quorum.
        after_kills && matches!(entry.outcome, CallOutcome::Written { .. })
    });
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
