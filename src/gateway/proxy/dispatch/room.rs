//! Places for callers. Neither one group nor one caller's address can hold all of them.

use std::net::IpAddr;

use warren_core::{admission::source_of, id::GroupId};
use warren_net::limiter::{KeyedLimiter, Permit};

/// A single group or address gets four fifths of all places.
const GREED: usize = 4;

#[derive(Debug)]
pub(super) struct Room {
    groups: KeyedLimiter<GroupId>,
    callers: KeyedLimiter<IpAddr>,
    places: usize,
}

/// Held for as long as the caller is served.
#[derive(Debug)]
pub(super) struct Place {
    _group: Permit<GroupId>,
    _caller: Permit<IpAddr>,
}

impl Room {
    pub(super) fn new(places: usize) -> Self {
        Self {
            groups: KeyedLimiter::fair_share(places, GREED),
            callers: KeyedLimiter::fair_share(places, GREED),
            places,
        }
    }

    /// Takes a place, or returns a sentence that says who holds too many.
    pub(super) fn take(&self, group: GroupId, caller: IpAddr) -> Result<Place, String> {
        let places = self.places;
        let full = |who: &str, held: usize| {
            format!(
                "session limit reached: {who} is using {held} of this gateway's {places} session slots, \
                 and the rest are reserved for others"
            )
        };
        let caller =
            self.callers.try_acquire(source_of(caller)).map_err(|held| full("this source address", held))?;
        let group = self.groups.try_acquire(group).map_err(|held| full("this group", held))?;
        Ok(Place { _group: group, _caller: caller })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_leaves_places_to_others() {
        let room = Room::new(100);
        let group = GroupId::from_random;
        let take = |number, last| room.take(group(number), IpAddr::from([10, 0, 0, last]));
        let greedy: Vec<_> = std::iter::from_fn(|| take(1, 1).ok()).collect();
        assert_eq!(greedy.len(), 80);
        let refused = take(2, 1).unwrap_err();
        assert!(refused.contains("this source address is using 80 of this gateway's 100"), "{refused}");
        assert!(take(1, 2).unwrap_err().contains("this group is using 80"));
        take(2, 2).unwrap();
        drop(greedy);
        take(1, 1).unwrap();
    }
}
