//! Peering between gateways that share a store. Sessions and API requests are forwarded to a peer when their
//! group has no local tunnel.
//!
//! ```text
//! caller ─▶ this gateway (dialer) ══ tunnel, mTLS ══▶ peer gateway (peer_listener) ══▶ agent ─▶ target
//! ```
//! Only the gateway that dials a tunnel opens sessions on it, so each pair of gateways has one tunnel in each
//! direction. As with agents, sessions resume on the next tunnel if one breaks.
//!
//! Nothing records which gateway has which group. A gateway without an agent for a group tries its peers,
//! starting with the one that accepted the group's last session. A peer without an agent declines
//! immediately.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::RwLock;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::Instant,
};
use warren_core::id::{GatewayId, GroupId, Name};
use warren_net::limiter::KeyedLimiter;
use warren_tunnel::{Bundles, Config, Handle, Liveness, Status};

use crate::metrics;

pub mod calls;
mod links;
mod turns;

pub use links::Links;
use turns::Turns;

/// Maximum number of groups with a preferred peer. The map is cleared when it is full.
const TAKERS_MAX: usize = 100_000;

/// The peer gateways that this gateway has a tunnel to. Cheap to clone, and empty by default.
#[derive(Debug, Clone, Default)]
pub struct Neighbours {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The newest tunnel to each peer, with its sequence number.
    links: RwLock<BTreeMap<GatewayId, (u64, Handle)>>,
    links_made: AtomicU64,
    takers: RwLock<BTreeMap<GroupId, GatewayId>>,
    turns: Turns,
    /// Incremented whenever a tunnel to a peer comes up.
    came: watch::Sender<u64>,
    /// The limits for each peer. They outlive a tunnel, because its sessions resume on the next one.
    rooms: RwLock<BTreeMap<GatewayId, Room>>,
    /// The session state of all outbound peer tunnels.
    bundles: OnceLock<Bundles>,
    /// Whether peer gateways may exist.
    sought: AtomicBool,
    /// Limits concurrent API requests that fan out to all peers.
    wide: Wide,
}

/// Maximum number of concurrent fan-out requests. Each may fetch a long list from every peer.
const WIDE_MAX: usize = 4;

#[derive(Debug)]
struct Wide(Semaphore);

impl Default for Wide {
    fn default() -> Self {
        Self(Semaphore::new(WIDE_MAX))
    }
}

/// A peer gateway and the tunnel to it.
#[derive(Debug, Clone)]
pub struct Neighbour {
    pub gateway: GatewayId,
    pub tunnel: Handle,
    pub(crate) room: Room,
}

/// Divides the capacity of the tunnel to one peer fairly among groups.
#[derive(Debug, Clone)]
pub(crate) struct Room {
    /// Open requests that are waiting for a response.
    pub(crate) opens: KeyedLimiter<GroupId>,
    pub(crate) sessions: KeyedLimiter<GroupId>,
}

impl Default for Room {
    fn default() -> Self {
        let Config { sessions_max, pending_opens_max, .. } = Config::default();
        Self {
            opens: KeyedLimiter::fair_share(pending_opens_max, 1),
            sessions: KeyedLimiter::fair_share(sessions_max, 1),
        }
    }
}

impl Neighbours {
    /// Returns the peers to try for a group, starting with the one that accepted its last session.
    pub fn choices(&self, group: GroupId) -> Vec<Neighbour> {
        let mut choices = self.all();
        let taker = self.shared.takers.read().get(&group).copied();
        choices.sort_by_key(|choice| Some(choice.gateway) != taker);
        choices
    }

    /// Returns the peers that accept new sessions.
    pub fn all(&self) -> Vec<Neighbour> {
        self.with(|status| status.peer_drain.is_none())
    }

    /// Returns the peers that can be queried, including those that are draining.
    pub fn hearing(&self) -> Vec<Neighbour> {
        self.with(|_| true)
    }

    fn with(&self, wanted: impl Fn(&Status) -> bool) -> Vec<Neighbour> {
        let links = self.shared.links.read();
        let fits = |tunnel: &Handle| {
            let status = tunnel.status();
            let status = status.borrow();
            status.closed.is_none() && status.liveness == Liveness::Alive && wanted(&status)
        };
        links
            .iter()
            .filter(|(_, (_, tunnel))| fits(tunnel))
            .map(|(gateway, (_, tunnel))| (*gateway, tunnel.clone()))
            .map(|(gateway, tunnel)| Neighbour { gateway, tunnel, room: self.room(gateway) })
            .collect()
    }

    /// Claims the right to ask the peers about this resource now, or returns when to try again.
    pub(crate) fn turn(&self, group: GroupId, resource: &Name) -> Result<(), Instant> {
        self.shared.turns.take(group, resource, Instant::now())
    }

    /// Records that all peers declined a session for the resource, and returns when to try again.
    pub(crate) fn asked_in_vain(&self, group: GroupId, resource: &Name) -> Instant {
        self.shared.turns.in_vain(group, resource, Instant::now())
    }

    /// Returns a receiver that is notified whenever a peer connects.
    pub(crate) fn came(&self) -> watch::Receiver<u64> {
        self.shared.came.subscribe()
    }

    /// Lifts the throttle after a peer has accepted a session. Returns whether other callers may be waiting
    /// on it.
    pub(crate) fn turns_are_over(&self, group: GroupId, resource: &Name) -> bool {
        self.shared.turns.are_over(group, resource)
    }

    /// Records that `gateway` accepted a session for the group, so that it is tried first next time.
    pub fn took(&self, group: GroupId, gateway: GatewayId) {
        if self.shared.takers.read().get(&group) == Some(&gateway) {
            return;
        }
        let mut takers = self.shared.takers.write();
        if takers.len() >= TAKERS_MAX {
            takers.clear();
        }
        takers.insert(group, gateway);
    }

    /// Returns the session state of the outbound peer tunnels, creating it on the first call.
    fn bundles(&self, make: impl FnOnce() -> Bundles) -> Bundles {
        self.shared.bundles.get_or_init(make).clone()
    }

    /// Returns whether this gateway runs without peering.
    pub fn is_alone(&self) -> bool {
        !self.shared.sought.load(Relaxed)
    }

    /// Records that peer gateways may exist, even if none is connected yet.
    pub fn seek(&self) {
        self.shared.sought.store(true, Relaxed);
        self.show();
    }

    /// Updates the gauge of connected peers, if peering is enabled.
    pub fn show(&self) {
        if !self.is_alone() {
            metrics::neighbours(self.shared.links.read().len());
        }
    }

    /// Sets the tunnel to `gateway`, replacing any earlier one. Returns the tunnel's sequence number.
    pub fn up(&self, gateway: GatewayId, tunnel: Handle) -> u64 {
        let number = self.shared.links_made.fetch_add(1, Relaxed) + 1;
        let mut links = self.shared.links.write();
        links.insert(gateway, (number, tunnel));
        metrics::neighbours(links.len());
        drop(links);
        self.shared.turns.begin_anew();
        self.shared.came.send_modify(|came| *came += 1);
        number
    }

    fn down(&self, gateway: GatewayId, number: u64) {
        let mut links = self.shared.links.write();
        if links.get(&gateway).is_some_and(|(newest, _)| *newest == number) {
            links.remove(&gateway);
        }
        metrics::neighbours(links.len());
    }

    /// Drops the limiters of gateways that no longer exist. Outstanding permits stay valid.
    pub(crate) fn keep_rooms(&self, of: &BTreeSet<GatewayId>) {
        self.shared.rooms.write().retain(|gateway, _| of.contains(gateway));
    }

    fn room(&self, gateway: GatewayId) -> Room {
        if let Some(room) = self.shared.rooms.read().get(&gateway) {
            return room.clone();
        }
        self.shared.rooms.write().entry(gateway).or_default().clone()
    }

    /// Waits for a permit to send a request to all peers at once.
    pub async fn wide(&self) -> Option<SemaphorePermit<'_>> {
        self.shared.wide.0.acquire().await.ok()
    }

    fn tunnels(&self) -> Vec<Handle> {
        self.shared.links.read().values().map(|(_, tunnel)| tunnel.clone()).collect()
    }
}

/// Formats a resource as `GROUP_ID/NAME`, which identifies it between gateways.
pub(crate) fn place(group: GroupId, resource: &Name) -> String {
    format!("{group}/{resource}")
}

pub(crate) fn of_place(text: &str) -> Option<(GroupId, Name)> {
    let (group, resource) = text.split_once('/')?;
    Some((group.parse().ok()?, resource.parse().ok()?))
}
