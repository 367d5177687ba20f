//! Limits concurrent sessions, so that no group or source address can take them all.

use std::net::IpAddr;

use warren_core::{admission::source_of, id::GroupId};
use warren_net::limiter::{KeyedLimiter, Permit};

/// With this factor, one group or source address gets at most four fifths of all sessions.
const GREED: usize = 4;

#[derive(Debug)]
pub(super) struct Room {
    groups: KeyedLimiter<GroupId>,
    callers: KeyedLimiter<IpAddr>,
    places: usize,
}

/// Counts one session against its group and its source address until it is dropped.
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

    /// Acquires a permit for one session, unless the source address or the group has used up its share.
    pub(super) fn take(&self, group: GroupId, caller: IpAddr) -> Result<Place, SessionLimitError> {
        let full = |holder, held| SessionLimitError { holder, held, limit: self.places };
        let caller =
            self.callers.try_acquire(source_of(caller)).map_err(|held| full("this source address", held))?;
        let group = self.groups.try_acquire(group).map_err(|held| full("this group", held))?;
        Ok(Place { _group: group, _caller: caller })
    }
}

/// A group or source address has used up its share of the gateway's sessions.
#[derive(Debug, thiserror::Error)]
#[error(
    "session limit reached: {holder} is using {held} of this gateway's {limit} session slots, and the rest \
     are reserved for others"
)]
pub(super) struct SessionLimitError {
    holder: &'static str,
    held: usize,
    limit: usize,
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
        let refused = take(2, 1).unwrap_err().to_string();
        assert!(refused.contains("this source address is using 80 of this gateway's 100"), "{refused}");
        assert!(take(1, 2).unwrap_err().to_string().contains("this group is using 80"));
        take(2, 2).unwrap();
        drop(greedy);
        take(1, 1).unwrap();
    }
}
