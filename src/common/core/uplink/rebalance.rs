//! Chooses the gateway for each dial, and rebalances tunnels onto gateways that have none.

use std::time::{Duration, Instant};

use super::{GatewayHistory, MIN_REBALANCE_DELAY, SlotPhase, TunnelSlot, Uplink};
use crate::backoff::Backoff;

impl Uplink {
    /// Picks the gateway to dial: the one with the fewest tunnels, and then the fewest failures. The tunnel's
    /// `index` breaks ties.
    ///
    /// A recently drained gateway is avoided only if there is a healthy alternative, because it may restart
    /// before the failing gateways recover.
    pub(super) fn choose_gateway(&self, index: usize, now: Instant) -> usize {
        let count = self.gateways.len();
        let drained = |gateway: &GatewayHistory| gateway.avoid_until.is_some_and(|until| now < until);
        let has_alternative = self.gateways.iter().any(|gateway| !drained(gateway) && gateway.failures == 0);
        let cost = |&gateway: &usize| {
            let known = &self.gateways[gateway];
            let avoided = has_alternative && drained(known);
            let tunnels = self.slots.iter().filter(|slot| slot.uses_gateway(gateway)).count();
            let turn = (gateway + count - (self.first_gateway + index) % count) % count;
            (avoided, tunnels, known.failures, turn)
        };
        (0..count).min_by_key(cost).unwrap_or(0)
    }

    /// Returns the index of a tunnel that could move to an unused gateway, because another tunnel already
    /// goes to its current one. The unused gateway has either its own URL, or the same one.
    pub(super) fn redundant_slot(&self) -> Option<usize> {
        let settled = |slot: &TunnelSlot| matches!(slot.phase(), SlotPhase::Verified { .. });
        if !self.slots.iter().all(settled) {
            return None;
        }
        if self.uses_every_url() {
            return (0..self.slots.len()).rev().find(|index| self.shares_replica(*index));
        }
        let shares = |index: &usize| {
            let gateway = self.slots[*index].gateway();
            self.slots.iter().filter(|slot| slot.uses_gateway(gateway)).count() > 1
        };
        (0..self.slots.len()).rev().find(shares)
    }

    /// Whether another tunnel has reached the same replica as the one with this index.
    fn shares_replica(&self, index: usize) -> bool {
        let replica = self.slots[index].replica();
        replica.is_some() && self.slots.iter().filter(|slot| slot.replica() == replica).count() > 1
    }

    pub(super) fn uses_every_url(&self) -> bool {
        (0..self.gateways.len()).all(|gateway| self.has_tunnel_to(gateway))
    }

    pub(super) fn has_tunnel_to(&self, gateway: usize) -> bool {
        self.slots.iter().any(|slot| slot.uses_gateway(gateway))
    }

    pub(super) fn schedule_rebalance(&mut self, now: Instant) {
        if self.redundant_slot().is_none() {
            // Only failed tries make the next wait longer.
            if !self.slots.iter().any(TunnelSlot::has_spare) {
                self.rebalance_backoff = rebalance_backoff();
            }
            self.rebalance_at = None;
        } else if self.rebalance_at.is_none() {
            let missing =
                self.gateways.iter().enumerate().filter(|(gateway, _)| !self.has_tunnel_to(*gateway));
            let free = missing.map(|(_, gateway)| gateway.avoid_until.unwrap_or(now)).min().unwrap_or(now);
            // All agents saw the drain at the same time. Jitter prevents a thundering herd when the gateway
            // returns.
            self.rebalance_at =
                Some(free.max(now) + MIN_REBALANCE_DELAY + self.rebalance_backoff.next_delay(self.random));
        }
    }
}

/// The backoff between dials to a gateway that has no tunnel.
pub(super) const fn rebalance_backoff() -> Backoff {
    Backoff::new(Duration::from_secs(5), Duration::from_secs(300), Duration::ZERO)
}
