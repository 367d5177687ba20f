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
//! keeps its old connection until the new one is verified.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use crate::backoff::Backoff;

mod slot;
mod spread;

use slot::{Phase, Slot};
use spread::seeking;

/// A connected tunnel that the gateway has not used within this time is replaced.
pub const VERIFY_WITHIN: Duration = Duration::from_secs(20);
/// A draining gateway is avoided for this long if there is another.
pub const AVOID_DRAINING: Duration = Duration::from_secs(30);
/// Minimum delay after a failure that an operator must fix.
pub const PATIENT_MIN: Duration = Duration::from_secs(5);
/// Minimum delay before dialing an unused gateway to rebalance the tunnels.
pub const SEEK_MIN: Duration = Duration::from_secs(2);
/// Maximum number of draining connections that are tracked.
const LEAVING_MAX: usize = 32;
/// The delay between the first dials of consecutive slots.
pub const STAGGER: Duration = Duration::from_millis(250);

/// An action for the owner of an [`Uplink`] to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Dial gateway number `gateway` for `slot`. Send `epoch` in the hello, and pass it with every event.
    Dial { slot: usize, gateway: usize, epoch: u64 },
    /// Close this connection: the gateway accepted it and never used it.
    Recycle { slot: usize, epoch: u64 },
    /// Close this connection, which the slot has replaced. Its sessions migrate to that gateway's other
    /// tunnel.
    Release { slot: usize, epoch: u64 },
}

/// Why a connection closed or could not be established.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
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

impl Ending {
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
    pub const fn needs_people(self) -> bool {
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
    slots: Vec<Slot>,
    gateways: Vec<Gateway>,
    epoch: u64,
    commands: VecDeque<Command>,
    /// Draining connections with their gateways, by epoch, at most [`LEAVING_MAX`].
    leaving: VecDeque<(u64, usize)>,
    /// When a slot next dials a gateway that has no tunnel.
    seek: Option<Instant>,
    seek_backoff: Backoff,
    /// The latest random number from the caller, used to jitter the next rebalance.
    random: u64,
    revoked: bool,
    /// No further dials.
    stopped: bool,
}

#[derive(Debug, Default)]
struct Gateway {
    failures: u32,
    avoid_until: Option<Instant>,
}

impl Uplink {
    /// Creates the state for `slots` tunnels to `gateways` gateways, at least one of each. The first dial is
    /// due now.
    pub fn new(slots: usize, gateways: usize, now: Instant) -> Self {
        let start = |slot: usize| now + STAGGER * u32::try_from(slot).unwrap_or(u32::MAX);
        Self {
            slots: (0..slots.max(1)).map(|slot| Slot::waiting_until(start(slot))).collect(),
            gateways: (0..gateways.max(1)).map(|_| Gateway::default()).collect(),
            epoch: 0,
            commands: VecDeque::new(),
            leaving: VecDeque::new(),
            seek: None,
            seek_backoff: seeking(),
            random: 0,
            revoked: false,
            stopped: false,
        }
    }

    /// The connection is up: TLS, upgrade and hello are done.
    pub fn connected(&mut self, slot: usize, epoch: u64, now: Instant) {
        if let Some(slot) = self.current(slot, epoch) {
            slot.connected(now);
        }
    }

    /// The gateway has used the connection: it carries data.
    pub fn verified(&mut self, slot: usize, epoch: u64, now: Instant) {
        self.revoked = false;
        let Some(known) = self.current(slot, epoch) else { return };
        let released = known.verified(now);
        let gateway = known.gateway();
        self.gateways[gateway] = Gateway::default();
        self.commands.extend(released.map(|epoch| Command::Release { slot, epoch }));
        self.plan_seek(now);
    }

    /// The gateway is draining. The connection stays open for its sessions, and the slot dials a new one.
    pub fn draining(&mut self, slot: usize, epoch: u64, now: Instant, random: u64) {
        self.random = random;
        let Some(gateway) = self.spare_ended(slot, epoch).or_else(|| {
            let slot = self.current(slot, epoch)?;
            let gateway = slot.gateway();
            slot.ended(Ending::Closed, now, random);
            Some(gateway)
        }) else {
            return;
        };
        self.gateways[gateway].avoid_until = Some(now + AVOID_DRAINING);
        if self.leaving.len() == LEAVING_MAX {
            self.leaving.pop_front();
        }
        self.leaving.push_back((epoch, gateway));
        self.plan_seek(now);
    }

    /// The connection closed or the dial failed. `random` must be uniformly distributed.
    pub fn ended(&mut self, slot: usize, epoch: u64, ending: Ending, now: Instant, random: u64) {
        self.random = random;
        if let Some(left) = self.leaving.iter().position(|(left, _)| *left == epoch) {
            // The draining process has ended, and a new one may start soon.
            let gateway = self.leaving.remove(left).map_or(0, |(_, gateway)| gateway);
            self.gateways[gateway].avoid_until = None;
            (self.seek, self.seek_backoff) = (None, seeking());
            return self.plan_seek(now);
        }
        let Some(gateway) = self.spare_ended(slot, epoch).or_else(|| {
            let slot = self.current(slot, epoch)?;
            let gateway = slot.gateway();
            slot.ended(ending, now, random);
            Some(gateway)
        }) else {
            return;
        };
        self.revoked |= ending == Ending::Revoked;
        self.gateways[gateway].failures = self.gateways[gateway].failures.saturating_add(1);
        self.plan_seek(now);
    }

    /// The agent has a new certificate, so slots that were refused retry immediately.
    pub fn credential_changed(&mut self, now: Instant) {
        self.slots.iter_mut().for_each(|slot| slot.retry_refused(now));
    }

    /// Stops dialing. Existing connections are not affected.
    pub fn stop(&mut self) {
        self.stopped = true;
        self.commands.retain(|command| !matches!(command, Command::Dial { .. }));
    }

    /// When [`Self::handle_timeout`] is due; `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let waits = self.slots.iter().filter(|slot| !(self.stopped && slot.is_waiting()));
        let seek = self.seek.filter(|_| !self.stopped);
        waits.filter_map(Slot::deadline).chain(seek).min()
    }

    /// Processes the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        for number in 0..self.slots.len() {
            if self.slots[number].deadline().is_none_or(|deadline| deadline > now) {
                continue;
            }
            match self.slots[number].phase() {
                Phase::Waiting { .. } if !self.stopped => self.dial(number, now),
                Phase::Unproven { .. } => {
                    let epoch = self.slots[number].epoch();
                    self.slots[number].recycling();
                    self.commands.push_back(Command::Recycle { slot: number, epoch });
                }
                Phase::Waiting { .. } | Phase::Dialling | Phase::Verified { .. } => {}
            }
        }
        if !self.stopped && self.seek.is_some_and(|due| due <= now) {
            self.seek = None;
            match self.doubled() {
                Some(number) if !self.is_held(self.choose(number, now)) => self.dial(number, now),
                _ => self.plan_seek(now),
            }
        }
    }

    /// The next command. After every other call, call this until it returns `None`.
    pub fn poll_command(&mut self) -> Option<Command> {
        self.commands.pop_front()
    }

    /// The number of verified tunnels.
    pub fn verified_count(&self) -> usize {
        self.slots.iter().filter(|slot| slot.is_verified()).count()
    }

    /// Whether a gateway has reported this agent as revoked since a tunnel was last verified.
    pub fn is_revoked(&self) -> bool {
        self.revoked
    }

    /// When `slot` dials next, if it waits.
    pub fn next_dial(&self, slot: usize) -> Option<Instant> {
        self.slots.get(slot).filter(|slot| slot.is_waiting()).and_then(Slot::deadline)
    }

    fn dial(&mut self, number: usize, now: Instant) {
        let gateway = self.choose(number, now);
        self.epoch += 1;
        self.slots[number].dial(gateway, self.epoch);
        self.commands.push_back(Command::Dial { slot: number, gateway, epoch: self.epoch });
    }

    /// Handles the end of the old connection that a slot kept while dialling a new one. Returns its gateway.
    fn spare_ended(&mut self, slot: usize, epoch: u64) -> Option<usize> {
        self.slots.get_mut(slot)?.spare_ended(epoch)
    }

    fn current(&mut self, slot: usize, epoch: u64) -> Option<&mut Slot> {
        self.slots.get_mut(slot).filter(|slot| slot.epoch() == epoch && !slot.is_waiting())
    }
}

/// The backoff for transient failures.
const fn quick() -> Backoff {
    Backoff::new(Duration::from_millis(500), Duration::from_secs(30), Duration::from_secs(15))
}

/// The backoff for failures that an operator must fix.
const fn patient() -> Backoff {
    Backoff::new(Duration::from_secs(10), Duration::from_secs(300), Duration::from_secs(15))
}

#[cfg(test)]
mod tests;
