//! A bounded set of the most recent session IDs.

use std::collections::{HashSet, VecDeque};

/// Maximum number of session IDs that are remembered. A busy tunnel opens this many in about a
/// second.
const CAPACITY: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(super) struct RecentSessions {
    ids: HashSet<u64>,
    order: VecDeque<u64>,
    highest_evicted: Option<u64>,
}

impl RecentSessions {
    pub(super) fn insert(&mut self, session: u64) {
        if self.ids.insert(session) {
            self.order.push_back(session);
        }
        if self.order.len() > CAPACITY
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
            self.highest_evicted = self.highest_evicted.max(Some(oldest));
        }
    }

    pub(super) fn contains(&self, session: u64) -> bool {
        self.ids.contains(&session)
    }

    /// Whether the ID was definitely never inserted. Returns `false` for an ID that may have been
    /// evicted.
    pub(super) fn was_never_inserted(&self, session: u64) -> bool {
        !self.contains(session) && self.highest_evicted < Some(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn possibly_evicted_id_is_not_reported_as_unseen() {
        let mut recent = RecentSessions::default();
        let count = u64::try_from(CAPACITY).unwrap();
        (0..count).for_each(|session| recent.insert(2 * session));
        assert!(recent.contains(0) && recent.was_never_inserted(1));
        recent.insert(2 * count);
        assert!(
            !recent.contains(0) && !recent.was_never_inserted(0),
            "evicted"
        );
        recent.insert(2 * count + 2);
        assert!(!recent.was_never_inserted(1), "below an evicted ID");
        assert!(recent.was_never_inserted(3) && recent.was_never_inserted(2 * count + 3));
        assert!(!recent.was_never_inserted(4), "still tracked");
    }
}
