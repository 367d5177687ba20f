//! Fair shares of something scarce.
//!
//! A holder may take a place while it has fewer than `greed` times the free places. With a greed of 1, a
//! single holder gets half of all places, two that want all get a third each, and later ones still find some.
//! With a greed of 4, a single holder gets four fifths.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// Cheap to clone. `K` identifies a holder of places: a group, or a caller's address.
#[derive(Debug)]
pub(crate) struct Shares<K: Ord + Copy> {
    inner: Arc<Mutex<Inner<K>>>,
}

#[derive(Debug)]
struct Inner<K> {
    greed: usize,
    free: usize,
    held: BTreeMap<K, usize>,
}

/// One place; given back when dropped.
#[derive(Debug)]
pub(crate) struct Share<K: Ord + Copy> {
    of: Shares<K>,
    holder: K,
}

impl<K: Ord + Copy> Clone for Shares<K> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<K: Ord + Copy> Shares<K> {
    pub(crate) fn new(places: usize, greed: usize) -> Self {
        Self { inner: Arc::new(Mutex::new(Inner { greed, free: places, held: BTreeMap::new() })) }
    }

    /// Takes a place for `holder`; otherwise returns how many it has already.
    pub(crate) fn take(&self, holder: K) -> Result<Share<K>, usize> {
        let mut inner = self.lock();
        let held = inner.held.get(&holder).copied().unwrap_or_default();
        if held >= inner.free.saturating_mul(inner.greed) {
            return Err(held);
        }
        inner.free -= 1;
        inner.held.insert(holder, held + 1);
        Ok(Share { of: self.clone(), holder })
    }

    fn lock(&self) -> MutexGuard<'_, Inner<K>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord + Copy> Drop for Share<K> {
    fn drop(&mut self) {
        let mut inner = self.of.lock();
        inner.free += 1;
        if let Some(held) = inner.held.get_mut(&self.holder) {
            *held -= 1;
            if *held == 0 {
                inner.held.remove(&self.holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes places until none is given.
    fn all(shares: &Shares<u64>, number: u64) -> Vec<Share<u64>> {
        std::iter::from_fn(|| shares.take(number).ok()).collect()
    }

    #[test]
    fn whoever_wants_all_leaves_places_for_those_who_come_later() {
        let shares = Shares::new(120, 1);
        let held = [all(&shares, 1), all(&shares, 2), all(&shares, 3), all(&shares, 4)];
        assert_eq!(held.each_ref().map(Vec::len), [60, 30, 15, 8]);
        let shares = Shares::new(100, 4);
        let held = [all(&shares, 1), all(&shares, 2), all(&shares, 3)];
        assert_eq!(held.each_ref().map(Vec::len), [80, 16, 4]);
    }

    #[test]
    fn what_is_given_back_is_shared_anew() {
        let shares = Shares::new(120, 1);
        let (mut first, second) = (all(&shares, 1), all(&shares, 2));
        first.truncate(10);
        assert_eq!(second.len() + all(&shares, 2).len(), 55);
        drop((first, second));
        assert_eq!(all(&shares, 3).len(), 60);
        assert!(shares.lock().held.is_empty(), "nobody holds anything");
    }
}
