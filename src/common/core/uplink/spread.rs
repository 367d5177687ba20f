//! Chooses the gateway for each dial, and rebalances tunnels onto gateways that have none.

use std::time::{Duration, Instant};

use super::{Gateway, Phase, SEEK_MIN, Slot, Uplink};
use crate::backoff::Backoff;

impl Uplink {
    /// Picks the gateway with the fewest tunnels, and then the fewest failures. The slot's index breaks ties.
    ///
    /// A recently drained gateway is avoided only if another one has no failures, because it may be back
    /// first.
    pub(super) fn choose(&self, number: usize, now: Instant) -> usize {
        let count = self.gateways.len();
        let drained = |gateway: &Gateway| gateway.avoid_until.is_some_and(|until| now < until);
        let another = self.gateways.iter().any(|gateway| !drained(gateway) && gateway.failures == 0);
        let burden = |&gateway: &usize| {
            let known = &self.gateways[gateway];
            let avoided = another && drained(known);
            let held = self.slots.iter().filter(|slot| slot.holds(gateway)).count();
            let turn = (gateway + count - number % count) % count;
            (avoided, held, known.failures, turn)
        };
        (0..count).min_by_key(burden).unwrap_or(0)
    }

    /// Returns a slot that shares its gateway with another slot, if some gateway has no tunnel.
    pub(super) fn doubled(&self) -> Option<usize> {
        let settled = |slot: &Slot| matches!(slot.phase(), Phase::Verified { .. });
        if !self.slots.iter().all(settled) || (0..self.gateways.len()).all(|gateway| self.is_held(gateway)) {
            return None;
        }
        let shares = |number: &usize| {
            let gateway = self.slots[*number].gateway();
            self.slots.iter().filter(|slot| slot.holds(gateway)).count() > 1
        };
        (0..self.slots.len()).rev().find(shares)
    }

    pub(super) fn is_held(&self, gateway: usize) -> bool {
        self.slots.iter().any(|slot| slot.holds(gateway))
    }

    pub(super) fn plan_seek(&mut self, now: Instant) {
        if self.doubled().is_none() {
            // Only failed tries make the next wait longer.
            if !self.slots.iter().any(Slot::has_spare) {
                self.seek_backoff = seeking();
            }
            self.seek = None;
        } else if self.seek.is_none() {
            let missing = self.gateways.iter().enumerate().filter(|(gateway, _)| !self.is_held(*gateway));
            let free = missing.map(|(_, gateway)| gateway.avoid_until.unwrap_or(now)).min().unwrap_or(now);
            // All agents saw the drain at the same time. Jitter prevents a thundering herd when the gateway
            // returns.
            self.seek = Some(free.max(now) + SEEK_MIN + self.seek_backoff.next_wait(self.random));
        }
    }
}

/// The backoff between dials to a gateway that has no tunnel.
pub(super) const fn seeking() -> Backoff {
    Backoff::new(Duration::from_secs(5), Duration::from_secs(300), Duration::ZERO)
}
