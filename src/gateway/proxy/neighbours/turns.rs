//! Throttles attempts to forward sessions that the peer gateways keep declining.
//!
//! A thousand callers may be waiting for the same resource, and the peers' response to one applies to all. So
//! only one caller asks per interval. As soon as a peer accepts a session, all of them may ask.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_core::id::{GroupId, Name};

const AGAIN_AFTER: Duration = Duration::from_millis(250);
/// Maximum number of tracked resources. Further ones are not throttled.
const PLACES_MAX: usize = 10_000;

/// When the peers were last asked for each resource without accepting.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<BTreeMap<(GroupId, Name), Instant>>);

impl Turns {
    /// Claims the right to ask now, or returns when to try again.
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

    /// Records that all peers declined, and returns when to try again.
    pub(super) fn in_vain(&self, group: GroupId, resource: &Name, now: Instant) -> Instant {
        if let Some(at) = self.0.lock().get_mut(&(group, resource.clone())) {
            *at = now;
        }
        now + AGAIN_AFTER
    }

    /// Lifts the throttle for a resource. Returns whether it was throttled.
    pub(super) fn are_over(&self, group: GroupId, resource: &Name) -> bool {
        self.0.lock().remove(&(group, resource.clone())).is_some()
    }

    /// Lifts all throttles, because a new peer has connected.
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
        assert!(take("files", moment), "other resources are not throttled");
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
        // A late rejection restarts the interval.
        let (late, next) = (now + AGAIN_AFTER, now + 2 * AGAIN_AFTER);
        assert_eq!(turns.in_vain(group(), &db, late), next);
        assert_eq!(turns.take(group(), &db, late), Err(next));
        turns.begin_anew();
        assert_eq!(turns.take(group(), &db, late), Ok(()));
    }
}
