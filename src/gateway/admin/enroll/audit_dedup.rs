//! Deduplicates the audit entries of clients that are rejected repeatedly.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long an identical rejection gets no further entry.
const AGAIN_AFTER: Duration = Duration::from_secs(3_600);
/// Maximum number of tracked rejections. Beyond it, new ones get no entry until old ones expire.
const REMEMBERED_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Repeats {
    written: BTreeMap<(String, &'static str, String), Instant>,
}

impl Repeats {
    /// Returns whether this rejection needs an audit entry, and if so, remembers it.
    pub(super) fn is_news(&mut self, who: &str, call: &'static str, reason: &str, now: Instant) -> bool {
        let refusal = (who.to_owned(), call, reason.to_owned());
        let is_old = |at: &Instant| now.duration_since(*at) >= AGAIN_AFTER;
        if self.written.get(&refusal).is_some_and(|at| !is_old(at)) {
            return false;
        }
        if self.written.len() >= REMEMBERED_MAX {
            self.written.retain(|_, at| !is_old(at));
        }
        if self.written.len() >= REMEMBERED_MAX {
            return false;
        }
        self.written.insert(refusal, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_entry_an_hour_for_each_refusal_and_a_bound_on_all() {
        let (mut repeats, start) = (Repeats::default(), Instant::now());
        assert!(repeats.is_news("a", "renew", "revoked", start));
        assert!(!repeats.is_news("a", "renew", "revoked", start + AGAIN_AFTER / 2));
        assert!(repeats.is_news("a", "discover", "revoked", start));
        assert!(repeats.is_news("a", "renew", "revoked", start + AGAIN_AFTER));
        let flood =
            (0..2 * REMEMBERED_MAX as u64).filter(|n| repeats.is_news(&n.to_string(), "leave", "x", start));
        assert!(flood.count() < REMEMBERED_MAX);
        assert!(
            repeats.is_news("a", "renew", "identity_cloned", start + 3 * AGAIN_AFTER),
            "old entries expire"
        );
    }
}
