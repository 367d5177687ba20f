//! One shared value per key, such as a lock or a semaphore, for as long as anything uses it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

/// A map that does not keep its values alive.
#[derive(Debug)]
pub struct WeakMap<K, V> {
    entries: BTreeMap<K, Weak<V>>,
    /// The size at which unused entries are next removed. Doubling it keeps the cost per call
    /// constant.
    sweep_at: usize,
}

impl<K: Ord, V> WeakMap<K, V> {
    /// Returns the key's value if it is still in use, and otherwise `value`.
    pub fn get_or_insert(&mut self, key: K, value: V) -> Arc<V> {
        if self.entries.len() >= self.sweep_at {
            self.entries.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = 2 * self.entries.len();
        }
        let shared = self
            .entries
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(value));
        self.entries.insert(key, Arc::downgrade(&shared));
        shared
    }
}

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            sweep_at: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_shared_while_it_is_used_and_then_removed() {
        let mut map = WeakMap::default();
        let held = map.get_or_insert(0, "first");
        (1..100).for_each(|key| drop(map.get_or_insert(key, "other")));
        assert_eq!(*map.get_or_insert(0, "second"), "first");
        assert!(map.entries.len() <= 2);
        drop(held);
        assert_eq!(*map.get_or_insert(0, "second"), "second");
    }
}
