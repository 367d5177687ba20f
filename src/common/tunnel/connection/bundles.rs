//! Groups the tunnels of a process into bundles, one per peer process.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep_until},
};

use super::{
    Closed, Driver, Greeted, Handle, greet, join,
    shared::{Shared, now},
};
use crate::{
    budget::Budget,
    frame::{Hello, ResetReason},
    machine::{Bundle, Config, Role, STILL_OPEN},
    websocket::Side,
};

/// All bundles of this process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Bundles {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    role: Role,
    side: Side,
    config: Config,
    process: Budget,
    /// For each peer, the bundles of its processes that still exist, newest last.
    places: Mutex<HashMap<u64, Vec<Known>>>,
}

/// A peer process and its bundle.
#[derive(Debug)]
struct Known {
    boot_id: u64,
    bundle: Weak<Shared>,
}

impl Bundles {
    /// Creates an empty set in which the agent is the WebSocket client. All tunnels share `process_budget`.
    pub fn new(role: Role, config: Config, process: Budget) -> Self {
        Self::on(role.into(), role, config, process)
    }

    /// Like [`Self::new`], but `side` sets this process's WebSocket role independently of its tunnel role.
    pub fn on(side: Side, role: Role, config: Config, process: Budget) -> Self {
        let places = Mutex::new(HashMap::new());
        Self { inner: Arc::new(Inner { role, side, config, process, places }) }
    }

    /// Sends `hello` on `stream` and waits for the peer's. The stream's first bytes may already be in
    /// `read_buf`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, a protocol error, a version mismatch or [`Config::hello_timeout`].
    pub async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        read_buf: Bytes,
        hello: Hello,
    ) -> Result<Greeted<S>, Closed> {
        let Inner { role, side, config, process, .. } = &*self.inner;
        greet::greet(stream, read_buf, *role, *side, config.clone(), hello, process).await
    }

    /// Adds a tunnel to the bundle of its peer process, and resumes that bundle's parked sessions on it.
    ///
    /// `peer_id` identifies the peer across restarts. An agent with a higher boot ID, or a gateway with a
    /// different one, replaces the peer's previous process, whose sessions are reset.
    ///
    /// Nothing happens until the driver is polled, and dropping the driver closes the tunnel.
    pub fn join<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        place: u64,
        greeted: Greeted<S>,
    ) -> (Handle, Driver<S>) {
        let Greeted { wire, tunnel, frames, peer } = greeted;
        let (shared, gone) = self.find(place, peer.boot);
        for former in gone {
            former.peer_gone();
        }
        join(&shared, tunnel, wire, frames)
    }

    /// Waits until `deadline` if any sessions are parked, then resets those that remain and returns their
    /// number. Call this at shutdown, once the tunnels are drained and no new ones can join.
    pub async fn drain(&self, until: Instant) -> usize {
        let waiting = |bundle: &Arc<Shared>| bundle.state.lock().bundle.parked() > 0;
        if self.all().iter().any(waiting) {
            sleep_until(until).await;
        }
        self.all().iter().map(|bundle| bundle.give_up_waiting()).sum()
    }

    /// Resets the parked sessions of a peer whose process is known to have exited, and returns their number.
    /// `detail` becomes the reset message. Sessions that are still on a tunnel are not affected.
    pub fn ended(&self, place: u64, detail: &str) -> usize {
        let bundles: Vec<_> = {
            let places = self.inner.places.lock();
            places.get(&place).into_iter().flatten().filter_map(|peer| peer.bundle.upgrade()).collect()
        };
        let give_up = |bundle: &mut Bundle| bundle.give_up_waiting(ResetReason::TunnelLost, detail, now());
        bundles.iter().map(|bundle| bundle.tell(give_up)).sum()
    }

    fn all(&self) -> Vec<Arc<Shared>> {
        let places = self.inner.places.lock();
        places.values().flatten().filter_map(|peer| peer.bundle.upgrade()).collect()
    }

    /// Returns the bundle of this peer process, and the bundles of the processes that it replaces.
    fn find(&self, place: u64, boot: u64) -> (Arc<Shared>, Vec<Arc<Shared>>) {
        let mut places = self.inner.places.lock();
        places.retain(|_, bundles| {
            bundles.retain(|peer| peer.bundle.strong_count() > 0);
            !bundles.is_empty()
        });
        let bundles = places.entry(place).or_default();
        let mut gone = Vec::new();
        let mut found = None;
        for peer in bundles.iter() {
            let Some(bundle) = peer.bundle.upgrade() else { continue };
            if peer.boot_id == boot {
                found = Some(bundle);
            } else if self.inner.role == Role::Agent || peer.boot_id < boot {
                gone.push(bundle);
            }
        }
        let shared = found.unwrap_or_else(|| {
            let shared = Shared::new(Bundle::new(self.inner.config.clone(), self.inner.role));
            bundles.push(Known { boot_id: boot, bundle: Arc::downgrade(&shared) });
            shared
        });
        (shared, gone)
    }
}

impl Shared {
    fn peer_gone(&self) {
        self.tell(|bundle| bundle.peer_gone(now()));
    }

    fn give_up_waiting(&self) -> usize {
        self.tell(|bundle| bundle.give_up_waiting(ResetReason::Draining, STILL_OPEN, now()))
    }

    /// Modifies the bundle and wakes the affected tasks.
    fn tell<T>(&self, change: impl FnOnce(&mut Bundle) -> T) -> T {
        let mut wakers = Vec::new();
        let told = {
            let mut state = self.state.lock();
            let told = change(&mut state.bundle);
            state.dispatch_parked(&mut wakers);
            state.wake_touched(&mut wakers);
            told
        };
        wakers.into_iter().for_each(std::task::Waker::wake);
        told
    }
}
