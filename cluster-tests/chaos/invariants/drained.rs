//! A draining or disabled member gets no new session from a gateway that has seen the change.

use std::time::Duration;

use super::{super::fault::Fault, Evidence, Finding};

/// A member may be chosen just before the change and tried just after it.
const MOMENT: Duration = Duration::from_millis(300);

pub(super) fn check(evidence: &Evidence) -> Finding {
    let mut violations = Vec::new();
    let out: Vec<_> = evidence
        .ledger
        .hurts()
        .filter(|hurt| matches!(hurt.fault, Fault::Drain(_) | Fault::Disable(_)))
        .collect();
    let mut seen = 0;
    for hurt in &out {
        // The gateway knows of the change once its status shows the member as out of service.
        let shown = evidence.looks.iter().find(|look| {
            look.at >= hurt.from
                && look.at < hurt.over()
                && hurt.members.iter().any(|id| look.out.contains(id))
        });
        let Some(shown) = shown else { continue };
        seen += 1;
        let given = evidence.records.iter().filter(|record| {
            hurt.members.contains(&record.member)
                && record.tried > shown.at + MOMENT
                && record.tried + MOMENT < hurt.over()
                && !evidence.is_gateway_new(record.tried)
        });
        violations.extend(given.map(|record| {
            let (from, over) = (hurt.from, hurt.over());
            format!(
                "{}, out from {from:.1?} to {over:.1?}, was given a session at {:.1?}",
                record.member, record.tried
            )
        }));
    }
    let summary = format!("{} drained or disabled, {seen} long enough to check", out.len());
    Finding::new("a draining or disabled member gets no new session", summary, violations)
}
