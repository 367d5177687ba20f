//! Turns to ask the other gateways.
//!
//! A thousand callers may wait for a member of one group, and the answer to one of them holds for all. So one
//! caller asks, and after a refusal the next one asks a moment later. As soon as one caller is taken, all may
//! ask.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_core::id::{GroupId, Name};

const AGAIN_AFTER: Duration = Duration::from_millis(250);
/// With more resources than this, the other gateways may be asked more often.
const PLACES_MAX: usize = 10_000;

/// When other gateways were last asked for a resource, for a caller that was not taken.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<BTreeMap<(GroupId, Name), Instant>>);

impl Turns {
    /// Takes the turn, or returns when the next one is.
    pub(super) fn take(&self, group: GroupId, resource: &Name, now: Instant) -> Result<(), Instant> {
        let (place, mut asked) = ((group, resource.clone()), self.0.lock());
        if let Some(next) = asked.get(&place).map(|at| *at + AGAIN_AFTER).filter(|next| *next > now) {
            return Err(next);
        }
        if asked.len() >= PLACES_MAX {
            asked.retain(|_, at| *at + AGAIN_AFTER > now);
        }
        if asked.len() < PLACES_MAX {
            asked.insert(place, now);
        }
        Ok(())
    }

    /// Notes that all gateways refused. Returns when the next turn is.
    pub(super) fn in_vain(&self, group: GroupId, resource: &Name, now: Instant) -> Instant {
        if let Some(at) = self.0.lock().get_mut(&(group, resource.clone())) {
            *at = now;
        }
        now + AGAIN_AFTER
    }

    /// Notes that a caller was taken. Returns whether others may wait for that.
    pub(super) fn are_over(&self, group: GroupId, resource: &Name) -> bool {
        self.0.lock().remove(&(group, resource.clone())).is_some()
    }

    /// Notes that there is a new gateway to ask.
    pub(super) fn begin_anew(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{group, name};

    use super::*;

    #[test]
    fn one_asks_and_the_next_one_a_moment_later_until_one_is_taken() {
        let (turns, now, db) = (Turns::default(), Instant::now(), name("db"));
        let take = |resource: &str, after| turns.take(group(), &name(resource), now + after).is_ok();
        let moment = Duration::from_millis(1);
        assert!(take("db", Duration::ZERO));
        assert!(!take("db", moment));
        assert!(take("files", moment), "another resource may be had");
        assert!(take("db", AGAIN_AFTER) && !take("db", AGAIN_AFTER + moment));
        assert!(turns.are_over(group(), &db));
        assert!(take("db", AGAIN_AFTER + moment));
    }

    #[test]
    fn it_is_told_when_the_next_turn_is() {
        let (turns, now, db) = (Turns::default(), Instant::now(), name("db"));
        turns.take(group(), &db, now).unwrap();
        assert_eq!(turns.take(group(), &db, now), Err(now + AGAIN_AFTER));
        assert!(!turns.are_over(group(), &name("other")));
        // The refusal arrived late.
        let (late, next) = (now + AGAIN_AFTER, now + 2 * AGAIN_AFTER);
        assert_eq!(turns.in_vain(group(), &db, late), next);
        assert_eq!(turns.take(group(), &db, late), Err(next));
        turns.begin_anew();
        assert_eq!(turns.take(group(), &db, late), Ok(()));
    }
}
