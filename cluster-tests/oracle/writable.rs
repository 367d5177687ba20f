//! The config becomes writable again while one member stays down, even in a group of two, and while
//! the members can reach each other only through the gateway.

use std::time::Duration;

use warren_testkit::history::CallOutcome;

use super::{Evidence, InvariantResult, ledger::TOLERANCE};
use crate::cluster::Fault;

/// Shorter faults may end before the group has reacted.
const MIN_FAULT_DURATION: Duration = Duration::from_secs(20);

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let faults = evidence.ledger.entries.iter().filter(|entry| {
        matches!(entry.fault, Fault::Expire | Fault::PeerPartition)
            && entry.end_time() - entry.from >= MIN_FAULT_DURATION
    });
    let mut delays = Vec::new();
    let mut violations = Vec::new();
    for entry in faults {
        let edits = evidence.history.calls.iter().filter(|call| {
            matches!(call.outcome, CallOutcome::Written { .. })
                && call.invoked > entry.injected + TOLERANCE
                && call.returned < entry.end_time()
        });
        match edits.map(|call| call.returned - entry.from).min() {
            Some(delay) => delays.push(delay),
            None => violations.push(format!(
                "no edit succeeded during {:?} at {:.1?}",
                entry.fault, entry.from
            )),
        }
    }
    let summary = format!("first edit after {delays:.1?}");
    InvariantResult::new(
        "the config is writable without one member or the peer links",
        summary,
        violations,
    )
}
