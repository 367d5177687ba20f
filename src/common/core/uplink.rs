//! The state machine that keeps an agent's tunnels up: it decides which gateway each slot dials, and when.
//!
//! A slot waits, dials, and is unverified until the gateway has used its tunnel. Any failure returns it to
//! waiting.
//!
//! There is no I/O here. Report events with the `on_*` methods, call [`Uplink::handle_timeout`] when
//! [`Uplink::poll_timeout`] is due, and execute every command from [`Uplink::poll_command`]. Each connection
//! has an increasing epoch, and events for replaced connections are ignored.
//!
//! If one gateway has two tunnels and another has none, a slot periodically dials the unused gateway. It
//! keeps its old connection until the new one is verified. Behind a load balancer, one URL leads to several
//! gateways, so tunnels are also compared by the ID of the gateway that answered.

use std::{
    collections::{BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use crate::backoff::Backoff;

mod rebalance;
mod slot;

use rebalance::rebalance_backoff;
use slot::{SlotPhase, TunnelSlot};

/// A connected tunnel that the gateway has not used within this time is replaced.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a draining gateway is avoided, provided that another gateway is available.
pub const DRAINING_AVOID_PERIOD: Duration = Duration::from_secs(30);
/// Minimum delay after a failure that an operator must fix.
pub const MIN_PERMANENT_FAILURE_DELAY: Duration = Duration::from_secs(5);
/// Minimum delay before dialing an unused gateway to rebalance the tunnels.
pub const MIN_REBALANCE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of draining connections that are tracked.
const MAX_DRAINING_CONNECTIONS: usize = 32;
/// The delay between the first dials of an agent's tunnels, so that they do not all connect at once.
pub const DIAL_STAGGER: Duration = Duration::from_millis(250);

/// An action for the owner of an [`Uplink`] to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UplinkCommand {
    /// Dial the gateway with index `gateway` for the tunnel with index `slot`. `epoch` identifies the new
    /// connection: send it in the hello, and pass it with every event about that connection.
    Dial { slot: usize, gateway: usize, epoch: u64 },
    /// Close this connection: the gateway accepted it and never used it.
    Recycle { slot: usize, epoch: u64 },
    /// Close this connection, because its replacement works. Its sessions migrate to another tunnel to the
    /// same gateway.
    Release { slot: usize, epoch: u64 },
}

/// Why a connection closed or could not be established.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    Protocol,
    /// The two sides have no common protocol version: the older one must be upgraded.
    VersionMismatch,
    /// An outbound proxy refused the connection to the gateway.
    ProxyRefused,
}

impl DisconnectReason {
    /// Label for metrics and logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Lost => "lost",
            Self::Closed => "closed",
            Self::Duplicate => "duplicate",
            Self::Unauthorized => "unauthorized",
            Self::Revoked => "revoked",
            Self::Fenced => "fenced",
            Self::Protocol => "protocol_error",
            Self::VersionMismatch => "version_mismatch",
            Self::ProxyRefused => "proxy_refused",
        }
    }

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

/// Decides when and where each of an agent's tunnels connects.
#[derive(Debug)]
pub struct Uplink {
    slots: Vec<TunnelSlot>,
    gateways: Vec<GatewayHistory>,
    /// The index of the gateway that the first tunnel prefers.
    first_gateway: usize,
    epoch: u64,
    commands: VecDeque<UplinkCommand>,
    /// The epoch and gateway index of each draining connection, at most [`MAX_DRAINING_CONNECTIONS`].
    draining: VecDeque<(u64, usize)>,
    /// When to next try moving a tunnel to a gateway that has none.
    rebalance_at: Option<Instant>,
    rebalance_backoff: Backoff,
    /// The latest random number from the caller, used to jitter the next rebalance.
    random: u64,
    revoked: bool,
    /// Whether dialing has been stopped permanently.
    stopped: bool,
}

#[derive(Debug, Default)]
struct GatewayHistory {
    failures: u32,
    avoid_until: Option<Instant>,
}

impl Uplink {
    /// Creates the state for `slots` tunnels to `gateways` gateways, at least one of each. The first dial is
    /// due now.
    pub fn new(slots: usize, gateways: usize, now: Instant) -> Self {
        let start = |slot: usize| now + DIAL_STAGGER * u32::try_from(slot).unwrap_or(u32::MAX);
        Self {
            slots: (0..slots.max(1)).map(|slot| TunnelSlot::waiting_until(start(slot))).collect(),
            gateways: (0..gateways.max(1)).map(|_| GatewayHistory::default()).collect(),
            first_gateway: 0,
            epoch: 0,
            commands: VecDeque::new(),
            draining: VecDeque::new(),
            rebalance_at: None,
            rebalance_backoff: rebalance_backoff(),
            random: 0,
            revoked: false,
            stopped: false,
        }
    }

    /// If there are more gateways than tunnels, prefers those from a position that `seed` selects. With a seed of
    /// their own, agents that have the same list do not all leave out the same gateways.
    #[must_use]
    pub fn spread_by(self, seed: u64) -> Self {
        let choices = if self.slots.len() < self.gateways.len() { self.gateways.len() } else { 1 };
        Self { first_gateway: (seed % choices as u64) as usize, ..self }
    }

    /// Records that a connection has completed TLS, the upgrade and the hello exchange.
    pub fn on_connected(&mut self, slot: usize, epoch: u64, now: Instant) {
        if let Some(slot) = self.current_slot(slot, epoch) {
            slot.on_connected(now);
        }
    }

    /// Records that a connection has reached the gateway with the ID `replica`, and that its URL may also lead
    /// to other gateways.
    pub fn on_replica_identified(&mut self, slot: usize, epoch: u64, replica: u64) {
        if let Some(slot) = self.current_slot(slot, epoch) {
            slot.set_replica(replica);
        }
    }

    /// The IDs of the gateways that this slot's current dial must not reach. If it moves a working tunnel, these
    /// are the gateways that already have one.
    pub fn replicas_to_avoid(&self, slot: usize) -> BTreeSet<u64> {
        let Some(left) = self.slots.get(slot).and_then(TunnelSlot::spare_replica) else {
            return BTreeSet::new();
        };
        self.slots.iter().filter_map(TunnelSlot::replica).chain([left]).collect()
    }

    /// Records that the gateway has used a connection, which proves that it carries data.
    pub fn on_verified(&mut self, slot: usize, epoch: u64, now: Instant) {
        self.revoked = false;
        let Some(state) = self.current_slot(slot, epoch) else { return };
        let released = state.on_verified(now);
        let gateway = state.gateway();
        self.gateways[gateway] = GatewayHistory::default();
        self.commands.extend(released.map(|epoch| UplinkCommand::Release { slot, epoch }));
        self.schedule_rebalance(now);
    }

    /// Records that a gateway is draining. Its connection stays open for existing sessions, and a replacement
    /// is dialed.
    pub fn on_gateway_draining(&mut self, slot: usize, epoch: u64, now: Instant, random: u64) {
        self.random = random;
        let Some(gateway) = self.disconnect(slot, epoch, DisconnectReason::Closed, now) else { return };
        self.gateways[gateway].avoid_until = Some(now + DRAINING_AVOID_PERIOD);
        if self.draining.len() == MAX_DRAINING_CONNECTIONS {
            self.draining.pop_front();
        }
        self.draining.push_back((epoch, gateway));
        self.schedule_rebalance(now);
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
        if let Some(index) = self.draining.iter().position(|(draining, _)| *draining == epoch) {
            // The draining process has ended, and a new one may start soon.
            let gateway = self.draining.remove(index).map_or(0, |(_, gateway)| gateway);
            self.gateways[gateway].avoid_until = None;
            (self.rebalance_at, self.rebalance_backoff) = (None, rebalance_backoff());
            return self.schedule_rebalance(now);
        }
        let Some(gateway) = self.disconnect(slot, epoch, reason, now) else { return };
        self.revoked |= reason == DisconnectReason::Revoked;
        self.gateways[gateway].failures = self.gateways[gateway].failures.saturating_add(1);
        self.schedule_rebalance(now);
    }

    /// Records that the agent has a new certificate. Tunnels that were refused are redialed immediately.
    pub fn on_credential_changed(&mut self, now: Instant) {
        self.slots.iter_mut().for_each(|slot| slot.retry_if_refused(now));
    }

    /// Stops dialing. Existing connections are not affected.
    pub fn stop_dialing(&mut self) {
        self.stopped = true;
        self.commands.retain(|command| !matches!(command, UplinkCommand::Dial { .. }));
    }

    /// Returns when to call [`Self::handle_timeout`], or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let waits = self.slots.iter().filter(|slot| !(self.stopped && slot.is_waiting()));
        let rebalance_at = self.rebalance_at.filter(|_| !self.stopped);
        waits.filter_map(TunnelSlot::deadline).chain(rebalance_at).min()
    }

    /// Processes the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        for index in 0..self.slots.len() {
            if self.slots[index].deadline().is_none_or(|deadline| deadline > now) {
                continue;
            }
            match self.slots[index].phase() {
                SlotPhase::Waiting { .. } if !self.stopped => self.dial(index, now),
                SlotPhase::Unverified { .. } => {
                    let epoch = self.slots[index].epoch();
                    self.slots[index].start_recycling();
                    self.commands.push_back(UplinkCommand::Recycle { slot: index, epoch });
                }
                SlotPhase::Waiting { .. } | SlotPhase::Dialing | SlotPhase::Verified { .. } => {}
            }
        }
        if !self.stopped && self.rebalance_at.is_some_and(|due| due <= now) {
            self.rebalance_at = None;
            match self.redundant_slot() {
                Some(index) if !self.has_tunnel_to(self.choose_gateway(index, now)) => self.dial(index, now),
                Some(index) if self.uses_every_url() => self.dial(index, now),
                _ => self.schedule_rebalance(now),
            }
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
        self.slots.get(slot).filter(|slot| slot.is_waiting()).and_then(TunnelSlot::deadline)
    }

    fn dial(&mut self, index: usize, now: Instant) {
        let gateway = self.choose_gateway(index, now);
        self.epoch += 1;
        self.slots[index].start_dialing(gateway, self.epoch);
        self.commands.push_back(UplinkCommand::Dial { slot: index, gateway, epoch: self.epoch });
    }

    /// Removes the connection with this `epoch` from a tunnel slot, and returns its gateway's index. Returns
    /// `None` if the slot no longer has that connection.
    fn disconnect(
        &mut self,
        slot: usize,
        epoch: u64,
        reason: DisconnectReason,
        now: Instant,
    ) -> Option<usize> {
        let random = self.random;
        self.slots.get_mut(slot)?.remove_spare(epoch).or_else(|| {
            let slot = self.current_slot(slot, epoch)?;
            let gateway = slot.gateway();
            slot.on_disconnected(reason, now, random);
            Some(gateway)
        })
    }

    fn current_slot(&mut self, slot: usize, epoch: u64) -> Option<&mut TunnelSlot> {
        self.slots.get_mut(slot).filter(|slot| slot.epoch() == epoch && !slot.is_waiting())
    }
}

#[cfg(test)]
mod tests;
