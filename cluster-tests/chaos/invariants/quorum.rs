//! No edit is committed without a quorum. The availability invariant checks that sessions continue meanwhile.

use warren_testkit::history::{Entry, Outcome};

use super::{super::fault::Fault, Evidence, Finding};

pub(super) fn check(evidence: &Evidence) -> Finding {
    let without: Vec<_> = evidence
        .ledger
        .hurts()
        .filter(|hurt| matches!(hurt.fault, Fault::LoseQuorum | Fault::KillAll))
        .collect();
    let inside =
        |entry: &&Entry| without.iter().any(|hurt| entry.invoked > hurt.from && entry.returned < hurt.over());
    let asked: Vec<_> = evidence.told.entries.iter().filter(inside).collect();
    // The fault is recorded before the first kill, so the group may still commit edits for a moment.
    const KILLING: std::time::Duration = std::time::Duration::from_millis(500);
    let made = asked.iter().filter(|entry| {
        let begun =
            without.iter().any(|hurt| entry.invoked > hurt.from + KILLING && entry.returned < hurt.over());
        begun && matches!(entry.outcome, Outcome::Written { .. } | Outcome::Stale { .. })
    });
    let violations = made.map(|entry| format!("decided without a quorum: {entry:?}")).collect();
    let seen = format!("lost {} times on purpose, {} calls meanwhile", without.len(), asked.len());
    Finding::new("loss of quorum stops edits, never traffic", seen, violations)
}
