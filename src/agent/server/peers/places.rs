//! How many connections one agent may have to this member.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use warren_core::id::AgentId;

/// A member keeps one connection, and opens another while an old one dies.
const CONNECTIONS_MAX: usize = 8;

type Counts = Arc<Mutex<BTreeMap<AgentId, usize>>>;

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Places(Counts);

/// Held for as long as the connection lives.
#[derive(Debug)]
pub(super) struct Place {
    counts: Counts,
    agent: AgentId,
}

impl Places {
    /// `None` if the agent has too many connections already.
    pub(super) fn take(&self, agent: AgentId) -> Option<Place> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(agent).or_default();
        (*count < CONNECTIONS_MAX).then(|| {
            *count += 1;
            Place { counts: self.0.clone(), agent }
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.agent) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.agent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_agent_leaves_room_to_the_others() {
        let (places, [greedy, other]) = (Places::default(), [1, 2].map(AgentId::from_random));
        let mut held: Vec<_> = std::iter::from_fn(|| places.take(greedy)).collect();
        assert_eq!(held.len(), CONNECTIONS_MAX);
        assert!(places.take(other).is_some());
        held.pop();
        assert!(places.take(greedy).is_some());
        drop(held);
        assert!(places.0.lock().unwrap().is_empty());
    }
}
