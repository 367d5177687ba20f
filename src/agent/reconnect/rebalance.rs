//! Chooses the gateway for each dial, and rebalances tunnels onto gateways that have none and onto
//! the URLs that gateways advertise.

use std::time::Instant;

use warren_core::limits::backoff::Backoff;

use super::{GatewayHistory, SlotPhase, TunnelSlot, Uplink};

/// The backoff between dials to a gateway that has no tunnel.
pub(super) const REBALANCE_BACKOFF: Backoff = Backoff::from_millis(0, 5_000, 300_000);

/// A dial that replaces a slot's working tunnel if it succeeds.
#[derive(Debug, Clone, Copy)]
struct TunnelMove {
    slot: usize,
    gateway: usize,
}

impl<U> GatewayHistory<U> {
    /// Returns whether this URL is proven, and dials to it are not failing now.
    fn works(&self) -> bool {
        self.address.is_proven && !self.is_failing
    }

    fn was_drained_recently(&self, now: Instant) -> bool {
        self.avoid_until.is_some_and(|until| now < until)
    }
}

impl<U: Clone + PartialEq> Uplink<U> {
    /// Returns the gateways that a slot without a tunnel dials: the current URLs that are known to
    /// work, or else the withdrawn ones that are, or else the one that worked last. Required URLs
    /// count even while they fail.
    fn candidates(&self) -> Vec<usize> {
        let has_working = self.gateways.iter().any(GatewayHistory::works);
        let has_working_current = self
            .gateways
            .iter()
            .any(|gateway| gateway.works() && gateway.address.is_current());

        let mut candidates = Vec::new();
        for (index, gateway) in self.gateways.iter().enumerate() {
            let address = &gateway.address;
            let is_candidate = if has_working_current {
                address.is_required() || (address.is_current() && gateway.works())
            } else if has_working {
                gateway.works()
            } else {
                address.is_required() || index == self.last_verified
            };
            if is_candidate {
                candidates.push(index);
            }
        }
        candidates
    }

    /// While every candidate fails, the last slot tries the other URLs in turn, on every other
    /// attempt.
    pub(super) fn choose_fallback(&self, index: usize) -> Option<usize> {
        let candidates = self.candidates();
        let is_its_turn = index + 1 == self.slots.len()
            && candidates.contains(&self.slots[index].connection.gateway);
        if !is_its_turn
            || candidates
                .iter()
                .any(|gateway| !self.gateways[*gateway].is_failing)
        {
            return None;
        }
        let others = (0..self.gateways.len()).filter(|gateway| !candidates.contains(gateway));
        others.min_by_key(|gateway| self.gateways[*gateway].last_dial)
    }

    /// Picks the candidate to dial: the one with the fewest tunnels, and then the fewest failures.
    /// The tunnel's `index` breaks ties.
    ///
    /// A recently drained gateway is avoided only if there is a healthy alternative, because it may
    /// restart before the failing gateways recover.
    pub(super) fn choose_gateway(&self, index: usize, now: Instant) -> usize {
        let candidates = self.candidates();
        let has_alternative = candidates
            .iter()
            .map(|gateway| &self.gateways[*gateway])
            .any(|history| !history.was_drained_recently(now) && history.failures == 0);

        candidates
            .into_iter()
            .min_by_key(|&gateway| {
                let history = &self.gateways[gateway];
                let is_avoided = has_alternative && history.was_drained_recently(now);
                (
                    is_avoided,
                    self.tunnel_count(gateway),
                    history.failures,
                    self.turn(index, gateway),
                )
            })
            .unwrap_or(0)
    }

    /// Returns the position of `gateway` in the order that the tunnel with this `index` prefers.
    fn turn(&self, index: usize, gateway: usize) -> usize {
        let count = self.gateways.len();
        (gateway + count - (self.first_gateway + index) % count) % count
    }

    /// Tries the next of the possible moves. They take turns, so that one that always fails does
    /// not block the rest.
    pub(super) fn rebalance(&mut self, now: Instant) {
        let mut moves = self.moves_to_other_urls();
        moves.extend(self.move_to_candidate(now));
        moves.sort_by_key(|next| !self.gateways[next.gateway].address.is_current());
        if moves.is_empty() {
            return self.schedule_rebalance(now);
        }
        let next = moves[self.move_attempts % moves.len()];
        self.move_attempts += 1;
        let changes_url = self.leaves_withdrawn_url(next);
        self.dial(next.slot, next.gateway);
        if changes_url {
            self.slots[next.slot].start_changing_url();
        }
    }

    fn move_to_candidate(&self, now: Instant) -> Option<TunnelMove> {
        let slot = self.redundant_slot()?;
        let gateway = self.choose_gateway(slot, now);
        (!self.has_tunnel_to(gateway) || self.uses_every_url())
            .then_some(TunnelMove { slot, gateway })
    }

    /// Returns the moves away from withdrawn URLs, and those of redundant tunnels to URLs that are
    /// not candidates.
    fn moves_to_other_urls(&self) -> Vec<TunnelMove> {
        if !self.is_settled() {
            return Vec::new();
        }

        let candidates = self.candidates();
        let mut moves = Vec::new();
        for slot in (0..self.slots.len()).rev() {
            let mut gateways: Vec<_> = (0..self.gateways.len()).collect();
            gateways
                .sort_by_key(|gateway| (self.tunnel_count(*gateway), self.turn(slot, *gateway)));
            for gateway in gateways {
                let next = TunnelMove { slot, gateway };
                if self.leaves_withdrawn_url(next)
                    || (!candidates.contains(&gateway) && self.may_add_gateway(next))
                {
                    moves.push(next);
                }
            }
        }

        moves
    }

    fn leaves_withdrawn_url(&self, TunnelMove { slot, gateway }: TunnelMove) -> bool {
        !self.gateways[self.slots[slot].connection.gateway]
            .address
            .is_current()
            && self.gateways[gateway].address.is_current()
    }

    /// Whether a move could take a redundant tunnel to one more gateway. A withdrawn URL may be
    /// just another name for the same gateway, which only the gateway's ID can rule out.
    fn may_add_gateway(&self, TunnelMove { slot, gateway }: TunnelMove) -> bool {
        let address = &self.gateways[gateway].address;
        let is_redundant = if address.is_current() {
            self.shares_url(slot) || self.shares_replica(slot)
        } else {
            address.is_configured && self.shares_replica(slot)
        };
        is_redundant && !self.has_tunnel_to(gateway)
    }

    /// Returns the index of a tunnel that could move to an unused gateway, because another tunnel
    /// already goes to its current one. The unused gateway has either its own URL, or the same one.
    fn redundant_slot(&self) -> Option<usize> {
        if !self.is_settled() {
            return None;
        }
        if self.uses_every_url() {
            return (0..self.slots.len())
                .rev()
                .find(|index| self.shares_replica(*index));
        }
        (0..self.slots.len())
            .rev()
            .find(|index| self.shares_url(*index))
    }

    fn is_settled(&self) -> bool {
        self.slots
            .iter()
            .all(|slot| matches!(slot.phase, SlotPhase::Verified { .. }))
    }

    /// Whether another tunnel has the same URL as the one with this index.
    fn shares_url(&self, index: usize) -> bool {
        self.tunnel_count(self.slots[index].connection.gateway) > 1
    }

    /// Whether another tunnel has reached the same replica as the one with this index.
    fn shares_replica(&self, index: usize) -> bool {
        let replica = self.slots[index].connection.replica;
        replica.is_some()
            && self
                .slots
                .iter()
                .filter(|slot| slot.connection.replica == replica)
                .count()
                > 1
    }

    fn uses_every_url(&self) -> bool {
        self.candidates()
            .into_iter()
            .all(|gateway| self.has_tunnel_to(gateway))
    }

    fn has_tunnel_to(&self, gateway: usize) -> bool {
        self.tunnel_count(gateway) > 0
    }

    fn tunnel_count(&self, gateway: usize) -> usize {
        self.slots
            .iter()
            .filter(|slot| slot.uses_gateway(gateway))
            .count()
    }

    /// Schedules the next move as if none had failed.
    pub(super) fn restart_rebalance(&mut self, now: Instant) {
        self.rebalance_at = None;
        self.rebalance_backoff = REBALANCE_BACKOFF;
        self.move_attempts = 0;
        self.schedule_rebalance(now);
    }

    pub(super) fn schedule_rebalance(&mut self, now: Instant) {
        if self.redundant_slot().is_none() && self.moves_to_other_urls().is_empty() {
            // Only failed tries make the next wait longer.
            if !self.slots.iter().any(TunnelSlot::has_spare) {
                self.rebalance_backoff = REBALANCE_BACKOFF;
            }
            self.rebalance_at = None;
        } else if self.rebalance_at.is_none() {
            let missing = self
                .gateways
                .iter()
                .enumerate()
                .filter(|(gateway, _)| !self.has_tunnel_to(*gateway));
            let free = missing
                .map(|(_, gateway)| gateway.avoid_until.unwrap_or(now))
                .min()
                .unwrap_or(now);

            // All agents saw the drain at the same time. Jitter prevents a thundering herd when the
            // gateway returns.
            self.rebalance_at = Some(
                free.max(now)
                    + self.timeouts.min_rebalance_delay
                    + self.rebalance_backoff.next_delay(self.random),
            );
        }
    }
}
