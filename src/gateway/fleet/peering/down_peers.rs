//! Decides which peer gateways are known to be down, so that nothing waits for them any longer.
//!
//! A peer is down if it has neither a tunnel nor a heartbeat. A missing heartbeat means something
//! only if it could have been recorded, and this gateway's own heartbeat is the evidence for that.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use warren_core::id::GatewayId;
use warren_store::GatewayRecord;

/// How long the store must have accepted heartbeats before a missing one counts.
const MIN_WATCH_TIME: Duration = Duration::from_secs(GatewayRecord::MAX_HEARTBEAT_AGE_S);
/// A longer time between two readings, or since this gateway's heartbeat, is an outage of the store.
const MAX_GAP: Duration = Duration::from_secs(GatewayRecord::MAX_HEARTBEAT_AGE_S / 2);

#[derive(Debug, Default)]
pub(super) struct DownPeers(Option<Watch>);

/// An unbroken series of readings of the heartbeats.
#[derive(Debug)]
struct Watch {
    started: Instant,
    last_read: Instant,
    silent: BTreeSet<GatewayId>,
}

impl DownPeers {
    /// Records a reading: the peers without a tunnel or a heartbeat, and the age of this gateway's
    /// own heartbeat, if it has one.
    pub(super) fn update(
        &mut self,
        silent: BTreeSet<GatewayId>,
        own_heartbeat_age: Option<Duration>,
        now: Instant,
    ) {
        let started = self.current_watch(now).map_or(now, |watch| watch.started);
        let accepts_heartbeats = own_heartbeat_age.is_some_and(|age| age <= MAX_GAP);

        self.0 = accepts_heartbeats.then_some(Watch {
            started,
            last_read: now,
            silent,
        });
    }

    /// Returns the peers that are known to be down.
    pub(super) fn confirmed(&self, now: Instant) -> impl Iterator<Item = GatewayId> {
        self.current_watch(now)
            .filter(|watch| watch.last_read >= watch.started + MIN_WATCH_TIME)
            .into_iter()
            .flat_map(|watch| watch.silent.iter().copied())
    }

    fn current_watch(&self, now: Instant) -> Option<&Watch> {
        self.0
            .as_ref()
            .filter(|watch| now <= watch.last_read + MAX_GAP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes readings, as the second and the age of the own heartbeat, in which a peer is silent.
    /// Returns whether it is confirmed as down in the second `asked`.
    fn is_confirmed(readings: impl IntoIterator<Item = (u64, u64)>, asked: u64) -> bool {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);

        let mut down = DownPeers::default();
        for (second, own_age) in readings {
            let silent = BTreeSet::from([GatewayId::from_random(1)]);
            down.update(silent, Some(Duration::from_secs(own_age)), at(second));
        }
        down.confirmed(at(asked)).count() == 1
    }

    fn healthy(from: u64, to: u64) -> impl Iterator<Item = (u64, u64)> {
        (from..=to).step_by(2).map(|second| (second, 1))
    }

    #[test]
    fn silent_peer_is_down_while_the_store_accepts_heartbeats() {
        assert!(is_confirmed(healthy(0, 10), 11));
    }

    #[test]
    fn peer_has_time_for_a_heartbeat_after_an_outage_of_the_store() {
        assert!(!is_confirmed(healthy(0, 20).chain(healthy(40, 48)), 48));
        assert!(is_confirmed(healthy(0, 20).chain(healthy(40, 50)), 50));
    }

    #[test]
    fn store_that_reads_but_does_not_write_confirms_nothing() {
        let stalled = (1..20).map(|age| (20 + age, age));
        assert!(!is_confirmed(healthy(0, 20).chain(stalled), 39));
    }

    #[test]
    fn confirmation_expires_while_the_store_cannot_be_read() {
        assert!(!is_confirmed(healthy(0, 20), 30));
    }
}
