//! The coming events, in order. Events at the same time happen in the order in which they were
//! planned, so that a seed always gives the same run.

use std::collections::BTreeMap;

/// Milliseconds of virtual time.
pub(crate) type Ms = u64;

#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<(Ms, u64), E>,
    next_sequence: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self {
            events: BTreeMap::new(),
            next_sequence: 0,
        }
    }
}

impl<E> EventQueue<E> {
    pub(crate) fn schedule(&mut self, at: Ms, event: E) {
        self.next_sequence += 1;
        self.events.insert((at, self.next_sequence), event);
    }

    /// The next event before this time.
    pub(crate) fn pop_before(&mut self, before: Ms) -> Option<(Ms, E)> {
        let next = self
            .events
            .first_entry()
            .filter(|next| next.key().0 < before)?;
        Some((next.key().0, next.remove()))
    }
}
