//! The state machine that keeps an agent's tunnels up: it decides which gateway each slot dials,
//! and when.
//!
//! A slot waits, dials, and is unverified until the gateway has used its tunnel. Any failure
//! returns it to waiting.
//!
//! There is no I/O here. Report events with the `on_*` methods, call [`Uplink::handle_timeout`]
//! when [`Uplink::poll_timeout`] is due, and execute every command from [`Uplink::poll_command`].
//! Each connection has an increasing epoch, and events for replaced connections are ignored.
//!
//! If one gateway has two tunnels and another has none, a slot periodically dials the unused
//! gateway. It keeps its old connection until the new one is verified. Behind a load balancer, one
//! URL leads to several gateways, so tunnels are also compared by the ID of the gateway that
//! answered.
//!
//! Gateways advertise their URLs, and tunnels move to those in the same way. A learned URL may be
//! blocked at the site, so until it has worked, only a slot that still has its tunnel dials it. If
//! no other URL works, the last slot also tries it on every other attempt.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::{BTreeSet, VecDeque},
    ops::RangeInclusive,
    time::Instant,
};

use warren_core::limits::backoff::Backoff;

mod addresses;
mod rebalance;
mod slot;
pub mod timeouts;

use crate::timeouts::UplinkTimeouts;
pub use addresses::GatewayAddress;
use rebalance::REBALANCE_BACKOFF;
use slot::{SlotPhase, TunnelSlot};

/// Maximum number of draining connections that are tracked.
const MAX_DRAINING_CONNECTIONS: usize = 32;

/// An action for the owner of an [`Uplink`] to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UplinkCommand {
    /// Dial the gateway with index `gateway` for the tunnel with index `slot`. `epoch` identifies
    /// the new connection: send it in the hello, and pass it with every event about that
    /// connection.
    Dial {
        slot: usize,
        gateway: usize,
        epoch: u64,
    },
    /// Close this connection: the gateway accepted it and never used it.
    Recycle { slot: usize, epoch: u64 },
    /// Close this connection, because its replacement works. Its sessions migrate to another tunnel
    /// to the same gateway.
    Release { slot: usize, epoch: u64 },
}

/// Why a connection closed or could not be established.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum DisconnectReason {
    /// No connection was made: no route, no answer, or failed TLS.
    Unreachable,
    /// An established tunnel broke or fell silent.
    Lost,
    /// The gateway closed it cleanly.
    Closed,
    /// The agent already has a tunnel to this gateway.
    Duplicate,
    /// The gateway does not accept this agent's certificate.
    Unauthorized,
    /// The agent's identity was revoked.
    Revoked,
    /// A newer process with this agent's identity replaced it.
    Fenced,
    /// The peer violated the tunnel protocol.
    #[strum(serialize = "protocol_error")]
    Protocol,
    /// The two sides have no common protocol version: the older one must be upgraded.
    VersionMismatch,
    /// An outbound proxy refused the connection to the gateway.
    ProxyRefused,
}

impl DisconnectReason {
    /// Whether an operator must fix something first, which makes fast retries pointless.
    pub const fn needs_operator(self) -> bool {
        matches!(
            self,
            Self::Unauthorized
                | Self::Revoked
                | Self::Fenced
                | Self::Protocol
                | Self::VersionMismatch
                | Self::ProxyRefused
        )
    }
}

/// Decides when and where each of an agent's tunnels connects. `U` is the type of a gateway's URL.
#[derive(Debug)]
pub struct Uplink<U = usize> {
    slots: Vec<TunnelSlot>,
    /// Up to this number, there is a slot for each advertised URL.
    max_slots: usize,
    gateways: Vec<GatewayHistory<U>>,
    /// The index of the gateway at which a tunnel was last verified.
    last_verified: usize,
    /// The index of the gateway that the first tunnel prefers.
    first_gateway: usize,
    epoch: u64,
    commands: VecDeque<UplinkCommand>,
    /// Oldest first, and at most [`MAX_DRAINING_CONNECTIONS`].
    draining: VecDeque<DrainingConnection>,
    /// When to next try moving a tunnel to a gateway that has none.
    rebalance_at: Option<Instant>,
    rebalance_backoff: Backoff,
    /// The number of moves that were tried since one last succeeded. It selects the next one.
    move_attempts: usize,
    /// The latest random number from the caller, used to jitter the next rebalance.
    random: u64,
    revoked: bool,
    /// Whether dialing has been stopped permanently.
    stopped: bool,
    timeouts: UplinkTimeouts,
}

/// A connection to a draining gateway, which stays open for its sessions.
#[derive(Debug, Clone, Copy)]
struct DrainingConnection {
    epoch: u64,
    gateway: usize,
}

#[derive(Debug)]
struct GatewayHistory<U> {
    address: GatewayAddress<U>,
    failures: u32,
    /// Whether a dial has failed since a tunnel was last verified.
    is_failing: bool,
    /// The epoch of the latest dial.
    last_dial: Option<u64>,
    avoid_until: Option<Instant>,
}

impl<U> GatewayHistory<U> {
    const fn new(address: GatewayAddress<U>) -> Self {
        Self {
            address,
            failures: 0,
            is_failing: false,
            last_dial: None,
            avoid_until: None,
        }
    }

    const fn on_verified(&mut self) {
        self.address.is_proven = true;
        self.failures = 0;
        self.is_failing = false;
        self.avoid_until = None;
    }
}

impl Uplink {
    /// Creates the state for `slots` tunnels to `gateways` gateways, at least one of each, whose
    /// URLs are their indexes. The first dial is due now.
    pub fn new(slots: usize, gateways: usize, now: Instant) -> Self {
        Self::with_addresses(
            slots..=slots,
            (0..gateways.max(1))
                .map(GatewayAddress::configured)
                .collect(),
            now,
        )
    }
}

impl<U: Clone + PartialEq> Uplink<U> {
    /// Creates the state for one tunnel per current URL, within the bounds of `slots`, and at least
    /// one. `addresses` must include a configured URL. The first dial is due now.
    pub fn with_addresses(
        slots: RangeInclusive<usize>,
        addresses: Vec<GatewayAddress<U>>,
        now: Instant,
    ) -> Self {
        let preferred = addresses
            .iter()
            .position(|address| address.is_proven && address.is_current());
        let mut uplink = Self {
            slots: Vec::new(),
            max_slots: *slots.end(),
            gateways: addresses.into_iter().map(GatewayHistory::new).collect(),
            last_verified: preferred.unwrap_or(0),
            first_gateway: 0,
            epoch: 0,
            commands: VecDeque::new(),
            draining: VecDeque::new(),
            rebalance_at: None,
            rebalance_backoff: REBALANCE_BACKOFF,
            move_attempts: 0,
            random: 0,
            revoked: false,
            stopped: false,
            timeouts: UplinkTimeouts::DEFAULT,
        };
        uplink.add_slots((*slots.start()).max(1), now);
        uplink
    }

    /// If there are more gateways than tunnels, prefers those from a position that `seed` selects.
    /// With a seed of their own, agents that have the same list do not all leave out the same
    /// gateways.
    #[must_use]
    pub fn spread_by(self, seed: u64) -> Self {
        let choices = if self.slots.len() < self.gateways.len() {
            self.gateways.len()
        } else {
            1
        };
        Self {
            first_gateway: (seed % choices as u64) as usize,
            ..self
        }
    }

    /// Records that a connection has completed TLS, the upgrade and the hello exchange.
    pub fn on_connected(&mut self, slot: usize, epoch: u64, now: Instant) {
        let verify_timeout = self.timeouts.verify;
        if let Some(slot) = self.current_slot(slot, epoch) {
            slot.on_connected(now, verify_timeout);
        }
    }

    /// Records that a connection has reached the gateway with the ID `replica`, and that its URL
    /// may also lead to other gateways.
    pub fn on_replica_identified(&mut self, slot: usize, epoch: u64, replica: u64) {
        if let Some(slot) = self.current_slot(slot, epoch) {
            slot.connection.replica = Some(replica);
        }
    }

    /// The IDs of the gateways that this slot's current dial must not reach. If it moves a working
    /// tunnel, these are the gateways that already have one, except its own if the purpose is to
    /// change the URL.
    pub fn replicas_to_avoid(&self, slot: usize) -> BTreeSet<u64> {
        let Some(left) = self.slots.get(slot).and_then(TunnelSlot::spare_replica) else {
            return BTreeSet::new();
        };
        let mut replicas: BTreeSet<_> = self
            .slots
            .iter()
            .filter_map(|slot| slot.connection.replica)
            .chain([left])
            .collect();
        if self.slots[slot].is_changing_url() {
            replicas.remove(&left);
        }
        replicas
    }

    /// The slot number for the hello of this slot's current dial. A gateway fences an earlier
    /// tunnel that has the same number, so a slot alternates between two numbers when it changes
    /// its URL.
    pub fn hello_slot(&self, slot: usize) -> usize {
        if self.slots[slot].connection.has_alternate_number {
            slot + self.max_slots
        } else {
            slot
        }
    }

    /// Whether the dial with this `epoch` only tries out a URL that the agent does not depend on.
    /// Its failure is then no reason to alarm anyone.
    pub fn is_trial(&self, slot: usize, epoch: u64) -> bool {
        self.connecting_slot(slot, epoch).is_some_and(|slot| {
            !self.gateways[slot.connection.gateway].address.is_required()
                && (slot.has_spare() || slot.connection.gateway != self.last_verified)
        })
    }

    /// Whether the dial with this `epoch` is to a URL that has failed before, and has not worked
    /// since.
    pub fn is_retry(&self, slot: usize, epoch: u64) -> bool {
        self.connecting_slot(slot, epoch)
            .is_some_and(|slot| self.gateways[slot.connection.gateway].is_failing)
    }

    /// Records that the gateway has used a connection, which proves that it carries data.
    pub fn on_verified(&mut self, slot: usize, epoch: u64, now: Instant) {
        self.revoked = false;
        let Some(state) = self.current_slot(slot, epoch) else {
            return;
        };

        let released = state.on_verified(now);
        let gateway = state.connection.gateway;
        self.gateways[gateway].on_verified();
        self.last_verified = gateway;

        if let Some(epoch) = released {
            self.commands
                .push_back(UplinkCommand::Release { slot, epoch });
            return self.restart_rebalance(now);
        }
        self.schedule_rebalance(now);
    }

    /// Records that a gateway is draining. Its connection stays open for existing sessions, and a
    /// replacement is dialed.
    pub fn on_gateway_draining(&mut self, slot: usize, epoch: u64, now: Instant, random: u64) {
        self.random = random;
        let Some(gateway) = self.disconnect(slot, epoch, DisconnectReason::Closed, now) else {
            return;
        };

        self.gateways[gateway].avoid_until = Some(now + self.timeouts.draining_avoid_period);

        if self.draining.len() == MAX_DRAINING_CONNECTIONS {
            self.draining.pop_front();
        }
        self.draining
            .push_back(DrainingConnection { epoch, gateway });
        self.schedule_rebalance(now);
    }

    /// Records that a gateway has handed over to its successor. A replacement is dialed at once, at
    /// the same address. The old connection stays open for its sessions, and counts as verified
    /// until that dial has succeeded or failed.
    pub fn on_gateway_handover(&mut self, slot: usize, epoch: u64, now: Instant) {
        let next_epoch = self.epoch + 1;
        let current = match self.current_slot(slot, epoch) {
            Some(current) if matches!(current.phase, SlotPhase::Verified { .. }) => current,
            _ => {
                self.disconnect(slot, epoch, DisconnectReason::Closed, now);
                return;
            }
        };

        let gateway = current.connection.gateway;
        current.start_replacing(next_epoch);
        self.epoch = next_epoch;
        self.commands.push_back(UplinkCommand::Dial {
            slot,
            gateway,
            epoch: next_epoch,
        });
    }

    /// Records that a connection closed or a dial failed. `random` must be uniformly distributed.
    pub fn on_disconnected(
        &mut self,
        slot: usize,
        epoch: u64,
        reason: DisconnectReason,
        now: Instant,
        random: u64,
    ) {
        self.random = random;

        if let Some(index) = self
            .draining
            .iter()
            .position(|draining| draining.epoch == epoch)
            && let Some(DrainingConnection { gateway, .. }) = self.draining.remove(index)
        {
            // The draining process has ended, and a new one may start soon.
            self.gateways[gateway].avoid_until = None;
            return self.restart_rebalance(now);
        }

        let has_dial_failed =
            self.connecting_slot(slot, epoch).is_some() && reason != DisconnectReason::Duplicate;
        // A proxy that allows only some URLs must not slow down the dials to those.
        let is_blocked_trial =
            reason == DisconnectReason::ProxyRefused && self.is_trial(slot, epoch);
        let reason = if is_blocked_trial {
            DisconnectReason::Unreachable
        } else {
            reason
        };

        let Some(gateway) = self.disconnect(slot, epoch, reason, now) else {
            return;
        };

        self.gateways[gateway].is_failing |= has_dial_failed;
        self.revoked |= reason == DisconnectReason::Revoked;
        self.gateways[gateway].failures = self.gateways[gateway].failures.saturating_add(1);
        self.schedule_rebalance(now);
    }

    /// Records that the agent has a new certificate. Tunnels that were refused are redialed
    /// immediately.
    pub fn on_credential_changed(&mut self, now: Instant) {
        for slot in &mut self.slots {
            slot.retry_if_refused(now);
        }
    }

    /// Stops dialing. Existing connections are not affected.
    pub fn stop_dialing(&mut self) {
        self.stopped = true;
        self.commands
            .retain(|command| !matches!(command, UplinkCommand::Dial { .. }));
    }

    /// Returns when to call [`Self::handle_timeout`], or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let waits = self
            .slots
            .iter()
            .filter(|slot| !(self.stopped && slot.is_waiting()));
        let rebalance_at = if self.stopped {
            None
        } else {
            self.rebalance_at
        };

        waits
            .filter_map(TunnelSlot::deadline)
            .chain(rebalance_at)
            .min()
    }

    /// Processes the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        for index in 0..self.slots.len() {
            if self.slots[index]
                .deadline()
                .is_none_or(|deadline| deadline > now)
            {
                continue;
            }

            match self.slots[index].phase {
                SlotPhase::Waiting { .. } if !self.stopped => {
                    let gateway = self
                        .choose_fallback(index)
                        .unwrap_or_else(|| self.choose_gateway(index, now));
                    self.dial(index, gateway);
                }
                SlotPhase::Unverified { .. } => {
                    let epoch = self.slots[index].connection.epoch;
                    self.slots[index].start_recycling();
                    self.commands
                        .push_back(UplinkCommand::Recycle { slot: index, epoch });
                }
                SlotPhase::Waiting { .. } | SlotPhase::Dialing | SlotPhase::Verified { .. } => {}
            }
        }

        if !self.stopped && self.rebalance_at.is_some_and(|due| due <= now) {
            self.rebalance_at = None;
            self.rebalance(now);
        }
    }

    /// Returns the next command. After calling any other method, call this until it returns `None`.
    pub fn poll_command(&mut self) -> Option<UplinkCommand> {
        self.commands.pop_front()
    }

    /// The number of tunnels that their gateway has used, which proves that they carry data.
    pub fn verified_tunnel_count(&self) -> usize {
        self.slots.iter().filter(|slot| slot.is_verified()).count()
    }

    /// Whether a gateway has reported this agent as revoked since a tunnel was last verified.
    pub fn is_revoked(&self) -> bool {
        self.revoked
    }

    /// When the tunnel with index `slot` is dialed next, or `None` if it is not waiting to dial.
    pub fn next_dial_time(&self, slot: usize) -> Option<Instant> {
        self.slots
            .get(slot)
            .filter(|slot| slot.is_waiting())
            .and_then(TunnelSlot::deadline)
    }

    /// Adds slots until there are `min_slots`, and one for each current URL as far as that is
    /// allowed.
    fn add_slots(&mut self, min_slots: usize, now: Instant) {
        let urls = self
            .gateways
            .iter()
            .filter(|gateway| gateway.address.is_current())
            .count();
        let mut start = now;
        while self.slots.len() < urls.min(self.max_slots).max(min_slots) {
            self.slots.push(TunnelSlot::waiting_until(start));
            start += self.timeouts.dial_stagger;
        }
    }

    fn dial(&mut self, index: usize, gateway: usize) {
        self.epoch += 1;
        self.gateways[gateway].last_dial = Some(self.epoch);
        self.slots[index].start_dialing(gateway, self.epoch);
        self.commands.push_back(UplinkCommand::Dial {
            slot: index,
            gateway,
            epoch: self.epoch,
        });
    }

    /// Removes the connection with this `epoch` from a tunnel slot, and returns its gateway's
    /// index. Returns `None` if the slot no longer has that connection.
    fn disconnect(
        &mut self,
        slot: usize,
        epoch: u64,
        reason: DisconnectReason,
        now: Instant,
    ) -> Option<usize> {
        if let Some(gateway) = self.slots.get_mut(slot)?.remove_spare(epoch) {
            return Some(gateway);
        }

        let timeouts = self.timeouts;
        let random = self.random;
        let slot = self.current_slot(slot, epoch)?;
        let gateway = slot.connection.gateway;
        slot.on_disconnected(reason, now, random, timeouts);
        Some(gateway)
    }

    /// Returns the slot if its connection has this `epoch` and is not verified yet.
    fn connecting_slot(&self, slot: usize, epoch: u64) -> Option<&TunnelSlot> {
        let slot = self
            .slots
            .get(slot)
            .filter(|slot| slot.connection.epoch == epoch)?;
        matches!(
            slot.phase,
            SlotPhase::Dialing | SlotPhase::Unverified { .. }
        )
        .then_some(slot)
    }

    fn current_slot(&mut self, slot: usize, epoch: u64) -> Option<&mut TunnelSlot> {
        self.slots
            .get_mut(slot)
            .filter(|slot| slot.connection.epoch == epoch && !slot.is_waiting())
    }
}

#[cfg(test)]
mod tests;
