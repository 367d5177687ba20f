//! Things made before they are asked for, as many as were lately missing.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio::sync::{oneshot, watch};
use warren_core::id::{GroupId, Name};

use crate::sessions::Wanted;

/// How long after it was last asked for something there is still something ready.
const LASTS: Duration = Duration::from_secs(30);
/// Things in all.
const ALL_MAX: usize = 256;

/// The resource, and who will ask for it.
pub(super) type Key = (GroupId, Name, Vec<u8>);

/// What is ready. For each thing there is a keeper, who makes the next one when it was taken.
pub(super) struct Shelves<T> {
    all: BTreeMap<Key, Shelf<T>>,
    keepers: usize,
    /// Things under one key.
    pub(super) each_max: usize,
}

struct Shelf<T> {
    ready: Vec<Ready<T>>,
    keepers: usize,
    asked: Instant,
    /// True when its keepers must leave. Each keeper holds a receiver until it has left.
    closed: watch::Sender<bool>,
}

struct Ready<T> {
    thing: T,
    /// Tells the keeper that somebody took the thing.
    taken: oneshot::Sender<()>,
}

impl<T> Default for Shelves<T> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), keepers: 0, each_max: 0 }
    }
}

impl<T> Shelves<T> {
    pub(super) fn take(&mut self, key: &Key) -> Option<T> {
        let Ready { thing, taken } = self.all.get_mut(key)?.ready.pop()?;
        // A keeper that is gone makes no other one.
        let _ = taken.send(());
        Some(thing)
    }

    /// Notes that somebody asked. `Some` means that another keeper shall begin. The receiver tells that keeper when to leave.
    pub(super) fn asked(
        &mut self,
        key: &Key,
        was_ready: bool,
        now: Instant,
    ) -> Option<watch::Receiver<bool>> {
        let new = || Shelf { ready: Vec::new(), keepers: 0, asked: now, closed: watch::Sender::new(false) };
        let shelf = self.all.entry(key.clone()).or_insert_with(new);
        shelf.asked = now;
        let more =
            !was_ready && !*shelf.closed.borrow() && shelf.keepers < self.each_max && self.keepers < ALL_MAX;
        shelf.keepers += usize::from(more);
        self.keepers += usize::from(more);
        let closed = more.then(|| shelf.closed.subscribe());
        if shelf.keepers == 0 {
            self.all.remove(key);
        }
        closed
    }

    pub(super) fn put(&mut self, key: &Key, thing: T) -> oneshot::Receiver<()> {
        let (taken, told) = oneshot::channel();
        if let Some(shelf) = self.all.get_mut(key) {
            shelf.ready.push(Ready { thing, taken });
        }
        told
    }

    /// Takes back what nobody asked for. `None` if somebody was faster.
    pub(super) fn withdraw(&mut self, key: &Key, told: &mut oneshot::Receiver<()>) -> Option<T> {
        told.close();
        let ready = &mut self.all.get_mut(key)?.ready;
        let place = ready.iter().position(|ready| ready.taken.is_closed())?;
        Some(ready.remove(place).thing)
    }

    /// Whether the resource has a keeper, whose thing may be ready or not.
    pub(super) fn keeps(&self, wanted: &Wanted) -> bool {
        self.of(wanted).next().is_some()
    }

    /// Tells all keepers of a resource to leave. They have left when the senders have no receivers.
    pub(super) fn close(&self, wanted: &Wanted) -> Vec<watch::Sender<bool>> {
        let shelves: Vec<_> = self.of(wanted).map(|shelf| shelf.closed.clone()).collect();
        shelves.iter().for_each(|closed| closed.send_modify(|closed| *closed = true));
        shelves
    }

    fn of(&self, wanted: &Wanted) -> impl Iterator<Item = &Shelf<T>> {
        let from = self.all.range((wanted.group, wanted.resource.clone(), Vec::new())..);
        from.take_while(|(key, _)| key.0 == wanted.group && key.1 == wanted.resource).map(|(_, shelf)| shelf)
    }

    /// Whether a keeper for whose thing nobody came goes on. The last one does, for a while. Another one has left.
    pub(super) fn goes_on(&mut self, key: &Key, now: Instant) -> bool {
        let Some(shelf) = self.all.get(key) else { return false };
        let goes_on = shelf.keepers == 1 && now.duration_since(shelf.asked) < LASTS;
        if !goes_on {
            self.leave(key);
        }
        goes_on
    }

    pub(super) fn leave(&mut self, key: &Key) {
        let Some(shelf) = self.all.get_mut(key) else { return };
        shelf.keepers -= 1;
        self.keepers -= 1;
        if shelf.keepers == 0 {
            self.all.remove(key);
        }
    }

    pub(super) fn keepers(&self) -> usize {
        self.keepers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted() -> Wanted {
        Wanted { group: GroupId::from_random(1), resource: "shop".parse().unwrap() }
    }

    fn key() -> Key {
        (wanted().group, wanted().resource, b"etl".to_vec())
    }

    #[test]
    fn as_many_are_ready_as_were_missing_and_fewer_when_nobody_asks() {
        let (mut shelves, key, now) = (Shelves::<u8>::default(), key(), Instant::now());
        assert!(shelves.asked(&key, false, now).is_none() && shelves.all.is_empty(), "it can be turned off");
        shelves.each_max = 8;
        let begun = (0..20).filter_map(|_| shelves.asked(&key, false, now)).count();
        assert_eq!(begun, 8);
        assert!(shelves.asked(&key, true, now).is_none());
        for _ in 1..8 {
            assert!(!shelves.goes_on(&key, now));
        }
        assert!(shelves.goes_on(&key, now + LASTS / 2), "the last one stays for a while");
        assert!(!shelves.goes_on(&key, now + LASTS));
        assert!(shelves.all.is_empty() && shelves.keepers == 0);
    }

    #[test]
    fn a_thing_is_given_once() {
        let (mut shelves, key, now) = (Shelves::default(), key(), Instant::now());
        shelves.each_max = 8;
        (0..3).for_each(|_| assert!(shelves.asked(&key, false, now).is_some()));
        let [mut first, mut second, mut third] = [1, 2, 3].map(|thing| shelves.put(&key, thing));
        assert_eq!(shelves.withdraw(&key, &mut first), Some(1));
        assert_eq!(shelves.take(&key), Some(3));
        assert_eq!(shelves.withdraw(&key, &mut third), None);
        assert_eq!(third.try_recv(), Ok(()), "its keeper makes another one");
        assert_eq!(shelves.withdraw(&key, &mut second), Some(2));
        assert_eq!(shelves.take(&key), None);
    }

    #[test]
    fn a_keeper_is_told_to_leave_though_its_thing_is_not_ready() {
        let (mut shelves, key, now) = (Shelves::<u8>::default(), key(), Instant::now());
        shelves.each_max = 8;
        let other = (key.0, "shop-2".parse().unwrap(), Vec::new());
        let [own, others] = [&key, &other].map(|key| shelves.asked(key, false, now).unwrap());
        assert_eq!(shelves.close(&wanted()).len(), 1);
        assert!(*own.borrow() && !*others.borrow());
        assert!(shelves.asked(&key, false, now).is_none() && shelves.keeps(&wanted()));
        shelves.leave(&key);
        assert!(!shelves.keeps(&wanted()) && shelves.asked(&key, false, now).is_some());
    }
}
