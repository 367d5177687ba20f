//! The other gateways on the same store. Callers and API calls are passed on to them when the group has no
//! tunnel here.
//!
//! ```text
//! caller ─▶ this gateway ══ tunnel, mutual TLS ══▶ another one ══▶ agent ─▶ target
//!              links: dials every other one          guests: takes what they pass on
//! ```
//! The gateway that dials a tunnel opens the sessions on it, as it does on an agent's tunnel. So each gateway
//! has a tunnel *to* every other one, and one *from* it. As with agents, sessions survive a broken tunnel and
//! continue over the next one. No record says which gateway holds which group. A gateway without a member for
//! a group asks the others, first the one that took the group's last caller. A gateway without a member
//! refuses at once.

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

/// Groups for which the taker of the last caller is remembered; with more, the list is cleared.
const TAKERS_MAX: usize = 100_000;

/// The other gateways that can be reached. Cheap to clone; empty by default.
#[derive(Debug, Clone, Default)]
pub struct Neighbours {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The newest tunnel to each, with its number.
    links: RwLock<BTreeMap<GatewayId, (u64, Handle)>>,
    links_made: AtomicU64,
    takers: RwLock<BTreeMap<GroupId, GatewayId>>,
    turns: Turns,
    /// Counts tunnels that came up.
    came: watch::Sender<u64>,
    /// Shares of the tunnel to each gateway. They outlive a tunnel: its sessions continue over the next one.
    rooms: RwLock<BTreeMap<GatewayId, Room>>,
    /// Sessions of the tunnels to all of them.
    bundles: OnceLock<Bundles>,
    /// Whether other gateways may exist.
    sought: AtomicBool,
    /// Limits calls that ask all other gateways at once.
    wide: Wide,
}

/// Few, because each call may bring a long list from each gateway.
const WIDE_MAX: usize = 4;

#[derive(Debug)]
struct Wide(Semaphore);

impl Default for Wide {
    fn default() -> Self {
        Self(Semaphore::new(WIDE_MAX))
    }
}

/// Another gateway, and the tunnel to it.
#[derive(Debug, Clone)]
pub struct Neighbour {
    pub gateway: GatewayId,
    pub tunnel: Handle,
    pub(crate) room: Room,
}

/// What groups share of the tunnel to a gateway.
#[derive(Debug, Clone)]
pub(crate) struct Room {
    /// Opens that wait for an answer.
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
    /// Gateways to ask for a member of the group, in this order.
    pub fn choices(&self, group: GroupId) -> Vec<Neighbour> {
        let mut choices = self.all();
        let taker = self.shared.takers.read().get(&group).copied();
        choices.sort_by_key(|choice| Some(choice.gateway) != taker);
        choices
    }

    /// Gateways that take new sessions.
    pub fn all(&self) -> Vec<Neighbour> {
        self.with(|status| status.peer_drain.is_none())
    }

    /// Gateways that can be queried, including those that take no new sessions.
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

    /// Takes the turn to ask for the resource, or returns when the next turn is.
    pub(crate) fn turn(&self, group: GroupId, resource: &Name) -> Result<(), Instant> {
        self.shared.turns.take(group, resource, Instant::now())
    }

    /// Notes that all gateways refused the caller that had the turn. Returns when the next turn is.
    pub(crate) fn asked_in_vain(&self, group: GroupId, resource: &Name) -> Instant {
        self.shared.turns.in_vain(group, resource, Instant::now())
    }

    /// Changes whenever there is a new gateway to ask.
    pub(crate) fn came(&self) -> watch::Receiver<u64> {
        self.shared.came.subscribe()
    }

    /// Notes that a caller of the resource was taken. Returns whether other callers may wait for that.
    pub(crate) fn turns_are_over(&self, group: GroupId, resource: &Name) -> bool {
        self.shared.turns.are_over(group, resource)
    }

    /// Notes that `gateway` has taken a caller of the group.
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

    /// Carries the sessions of the tunnels to other gateways; made once.
    fn bundles(&self, make: impl FnOnce() -> Bundles) -> Bundles {
        self.shared.bundles.get_or_init(make).clone()
    }

    /// Whether no other gateway uses the store.
    pub fn is_alone(&self) -> bool {
        !self.shared.sought.load(Relaxed)
    }

    /// Notes that other gateways may exist, even if no tunnel to one is up yet.
    pub fn seek(&self) {
        self.shared.sought.store(true, Relaxed);
        self.show();
    }

    /// Updates the metric of connected gateways, if others may exist.
    pub fn show(&self) {
        if !self.is_alone() {
            metrics::neighbours(self.shared.links.read().len());
        }
    }

    /// Sets the tunnel to `gateway`, in place of an earlier one. Returns the tunnel's number.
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

    /// Forgets the shares of tunnels to gateways that no longer exist. Shares still held keep working until
    /// released.
    pub(crate) fn keep_rooms(&self, of: &BTreeSet<GatewayId>) {
        self.shared.rooms.write().retain(|gateway, _| of.contains(gateway));
    }

    fn room(&self, gateway: GatewayId) -> Room {
        if let Some(room) = self.shared.rooms.read().get(&gateway) {
            return room.clone();
        }
        self.shared.rooms.write().entry(gateway).or_default().clone()
    }

    /// Waits for the right to ask all other gateways at once; it lasts while the permit is held.
    pub async fn wide(&self) -> Option<SemaphorePermit<'_>> {
        self.shared.wide.0.acquire().await.ok()
    }

    fn tunnels(&self) -> Vec<Handle> {
        self.shared.links.read().values().map(|(_, tunnel)| tunnel.clone()).collect()
    }
}

/// How a gateway names a resource to another one.
pub(crate) fn place(group: GroupId, resource: &Name) -> String {
    format!("{group}/{resource}")
}

pub(crate) fn of_place(text: &str) -> Option<(GroupId, Name)> {
    let (group, resource) = text.split_once('/')?;
    Some((group.parse().ok()?, resource.parse().ok()?))
}
