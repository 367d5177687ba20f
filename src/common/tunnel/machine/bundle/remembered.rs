//! A bounded set of the most recent session IDs.

use std::collections::{HashSet, VecDeque};

/// About one second's worth of sessions on a busy tunnel.
const REMEMBERED: usize = 16 * 1024;

#[derive(Debug, Default)]
pub(super) struct Remembered {
    known: HashSet<u64>,
    order: VecDeque<u64>,
    forgotten: Option<u64>,
}

impl Remembered {
    pub(super) fn insert(&mut self, session: u64) {
        if self.known.insert(session) {
            self.order.push_back(session);
        }
        if self.order.len() > REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
            self.forgotten = self.forgotten.max(Some(oldest));
        }
    }

    pub(super) fn contains(&self, session: u64) -> bool {
        self.known.contains(&session)
    }

    /// Whether the ID was definitely never inserted. Returns `false` for an ID that may have been evicted.
    pub(super) fn never_had(&self, session: u64) -> bool {
        !self.contains(session) && self.forgotten < Some(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_forgotten_is_not_said_to_be_new() {
        let mut remembered = Remembered::default();
        let count = u64::try_from(REMEMBERED).unwrap();
        (0..count).for_each(|session| remembered.insert(2 * session));
        assert!(remembered.contains(0) && remembered.never_had(1));
        remembered.insert(2 * count);
        assert!(!remembered.contains(0) && !remembered.never_had(0), "evicted");
        remembered.insert(2 * count + 2);
        assert!(!remembered.never_had(1), "below an evicted ID");
        assert!(remembered.never_had(3) && remembered.never_had(2 * count + 3));
        assert!(!remembered.never_had(4), "still tracked");
    }
}
