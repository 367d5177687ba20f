//! Deduplicates the audit entries of clients that are rejected repeatedly.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// After a rejection is audited, identical rejections get no audit entry for this long.
const DEDUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum number of rejections tracked for deduplication. A full table starts over, so that one customer's rejections
/// cannot hide another's.
const MAX_TRACKED: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct AuditDeduplicator {
    last_audited: BTreeMap<(String, &'static str, String), Instant>,
}

impl AuditDeduplicator {
    /// Returns whether this rejection has been audited lately.
    pub(super) fn is_recent(&self, actor: &str, method: &'static str, reason: &str, now: Instant) -> bool {
        let audited_at = self.last_audited.get(&(actor.to_owned(), method, reason.to_owned()));
        audited_at.is_some_and(|at| now.duration_since(*at) < DEDUP_INTERVAL)
    }

    /// Returns whether this rejection needs an audit entry, and if so, remembers it.
    pub(super) fn should_audit(
        &mut self,
        actor: &str,
        method: &'static str,
        reason: &str,
        now: Instant,
    ) -> bool {
        let key = (actor.to_owned(), method, reason.to_owned());
        if self.is_recent(actor, method, reason, now) {
            return false;
        }
        if self.last_audited.len() >= MAX_TRACKED {
            self.last_audited.clear();
        }
        self.last_audited.insert(key, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_is_audited_hourly_with_bounded_memory() {
        let (mut dedup, start) = (AuditDeduplicator::default(), Instant::now());
        assert!(dedup.should_audit("a", "renew", "revoked", start));
        assert!(!dedup.should_audit("a", "renew", "revoked", start + DEDUP_INTERVAL / 2));
        assert!(dedup.should_audit("a", "discover", "revoked", start));
        assert!(dedup.should_audit("a", "renew", "revoked", start + DEDUP_INTERVAL));
        for number in 0..2 * MAX_TRACKED {
            assert!(dedup.should_audit(&number.to_string(), "leave", "x", start));
            assert!(dedup.last_audited.len() <= MAX_TRACKED);
        }
    }
}
