//! A revoked agent is cut off within seconds, and stays out however often it tries to connect.

use super::{Evidence, InvariantResult};
use crate::oracle::ledger::REVOCATION_TIMEOUT;

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let mut violations = Vec::new();
    let acknowledged = || {
        evidence
            .ledger
            .revocations
            .iter()
            .filter_map(|revocation| Some((&revocation.id, revocation.acknowledged?)))
    };
    for (id, at) in acknowledged() {
        let mut snapshots = evidence
            .snapshots
            .iter()
            .filter(|snapshot| snapshot.at > at + REVOCATION_TIMEOUT);
        if let Some(snapshot) = snapshots.find(|snapshot| snapshot.with_tunnel.contains(id)) {
            violations.push(format!(
                "{id}, revoked at {at:.1?}, has a tunnel at {:.1?}",
                snapshot.at
            ));
        }
        let routed = evidence
            .records
            .iter()
            .find(|record| record.member == *id && record.attempted > at + REVOCATION_TIMEOUT);
        if let Some(record) = routed {
            violations.push(format!(
                "{id}, revoked at {at:.1?}, was given a session at {:.1?}",
                record.attempted
            ));
        }
    }
    let summary = format!("{} revoked", acknowledged().count());
    InvariantResult::new("a revoked agent is out within seconds", summary, violations)
}
