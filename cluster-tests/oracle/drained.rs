//! A draining or disabled member gets no new session from a gateway that has seen the change.

use std::time::Duration;

use super::{Evidence, InvariantResult};
use crate::cluster::Fault;

/// A member may be chosen just before the change and tried just after it.
const TOLERANCE: Duration = Duration::from_millis(300);

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let mut violations = Vec::new();
    let drains: Vec<_> = evidence
        .ledger
        .entries
        .iter()
        .filter(|entry| matches!(entry.fault, Fault::Drain | Fault::Disable))
        .collect();
    let mut checked = 0;
    for entry in &drains {
        // The gateway knows of the change once its status shows the member as out of service.
        let shown = evidence.snapshots.iter().find(|snapshot| {
            snapshot.at >= entry.from
                && snapshot.at < entry.end_time()
                && entry
                    .members
                    .iter()
                    .any(|id| snapshot.out_of_service.contains(id))
        });
        let Some(shown) = shown else { continue };
        checked += 1;
        let routed = evidence.records.iter().filter(|record| {
            entry.members.contains(&record.member)
                && record.attempted > shown.at + TOLERANCE
                && record.attempted + TOLERANCE < entry.end_time()
                && !evidence.gateway_recently_restarted(record.attempted)
        });
        violations.extend(routed.map(|record| {
            let from = entry.from;
            let end = entry.end_time();
            format!(
                "{}, out from {from:.1?} to {end:.1?}, was given a session at {:.1?}",
                record.member, record.attempted
            )
        }));
    }
    let summary = format!(
        "{} drained or disabled, {checked} long enough to check",
        drains.len()
    );
    InvariantResult::new(
        "a draining or disabled member gets no new session",
        summary,
        violations,
    )
}
