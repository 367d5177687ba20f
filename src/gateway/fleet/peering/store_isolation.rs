//! Gathers the evidence from which [`StoreState::next`] decides whether this gateway drains.
//!
//! Whatever shows that a peer has the store counts: its answer when it is asked, its own report,
//! its request for a tunnel, and its refusal of one. A peer refuses a gateway that was stopped
//! cleanly, and has not been able to register again.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::join_all;
use hyper::header::HeaderName;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use warren_api::v1;
use warren_core::{condition::ConditionKind, limits::retirement::DrainPeriod};
use warren_net::conditions::ProcessConditions;
use warren_store::{Isolation, IsolationCause, Store, StoreEvidence, StoreState, clock};

use super::{PeerGateway, PeerGateways, client::is_any_ready};

pub const ISOLATION_DETAIL: &str =
    "this gateway is out of sync with its store; connect to another gateway";
/// Marks the tunnel request of a gateway that has the store.
pub const HAS_STORE_HEADER: HeaderName = HeaderName::from_static("warren-has-store");
/// A view is fresh for this long after a read has begun.
const MAX_VIEW_AGE: Duration = Duration::from_secs(2);

/// The latest decision on the store state, and the evidence that has arrived since.
#[derive(Debug, Default)]
pub(super) struct StoreIsolation {
    /// Shared with the store.
    state: watch::Sender<StoreState>,
    /// Whether a peer, or this process's successor, has shown that it has the store.
    has_peer_shown_store: AtomicBool,
}

impl StoreIsolation {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            state: store.state().clone(),
            has_peer_shown_store: AtomicBool::new(false),
        }
    }
}

/// Follows the drains of this gateway for isolation.
#[derive(Debug)]
pub struct IsolationDrains(watch::Receiver<StoreState>);

impl IsolationDrains {
    /// Returns the drain in progress, and its reason.
    pub fn current(&mut self) -> Option<(DrainPeriod, &'static str)> {
        let drain = self.0.borrow_and_update().drain()?;
        Some((drain, ISOLATION_DETAIL))
    }

    /// Waits until a drain has begun or ended since the last call of [`Self::current`].
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl PeerGateways {
    pub fn watch_isolation_drains(&self) -> IsolationDrains {
        IsolationDrains(self.watch_store_state())
    }

    /// Keeps the gateway's store state and its conditions up to date. Never returns.
    pub async fn follow_store_state(
        self,
        store: Store,
        conditions: ProcessConditions,
        drain_timeout: Duration,
    ) {
        loop {
            sleep(self.inner.timeouts.isolation_check_interval).await;
            let evidence = self.gather_evidence(&store).await;
            let state = self
                .store_state()
                .next(evidence, Instant::now(), drain_timeout);

            // Every session watches the state, and needs waking only if it may have to end.
            self.inner.isolation.state.send_if_modified(|current| {
                std::mem::replace(current, state).isolation() != state.isolation()
            });

            let (store_detail, clock_detail) = match state.unready_cause() {
                None => (None, None),
                Some(IsolationCause::Store) => (Some("another gateway can read it"), None),
                Some(IsolationCause::Clock) => (None, Some("another gateway has the store's time")),
            };
            conditions.set(ConditionKind::StoreIsolated, store_detail);
            conditions.set(ConditionKind::ClockIsolated, clock_detail);
        }
    }

    async fn gather_evidence(&self, store: &Store) -> StoreEvidence {
        let has_peer_shown_store = self
            .inner
            .isolation
            .has_peer_shown_store
            .swap(false, Relaxed);
        if !has_store(store) {
            if has_peer_shown_store || is_any_ready(&self.reachable(), |peer| peer.has_store).await
            {
                return StoreEvidence::StaleBehindPeer;
            }
            return StoreEvidence::Stale;
        }

        // An old process has no tunnel on which to ask, and a firewall may keep a peer from having one.
        let others = [self.predecessors(), self.reachable()].concat();
        join_all(others.iter().map(PeerGateway::report_store_current)).await;

        if clock::is_skewed() && is_any_ready(&self.available(), can_replace_skewed).await {
            return StoreEvidence::FreshWithWrongClock;
        }
        StoreEvidence::Fresh
    }

    /// Records that a peer, or this process's successor, has just shown that it has the store.
    pub(crate) fn record_peer_with_store(&self) {
        self.inner
            .isolation
            .has_peer_shown_store
            .store(true, Relaxed);
    }

    pub(super) fn store_state(&self) -> StoreState {
        *self.inner.isolation.state.borrow()
    }

    pub fn is_isolated(&self) -> bool {
        self.store_state().isolation() != Isolation::None
    }

    /// Returns a receiver that is notified when [`StoreState::isolation`] changes.
    pub fn watch_store_state(&self) -> watch::Receiver<StoreState> {
        self.inner.isolation.state.subscribe()
    }

    /// Waits until this gateway is isolated, which may be never.
    pub async fn isolated(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .watch_store_state()
            .wait_for(|state| state.isolation() != Isolation::None)
            .await;
    }
}

/// Whether a peer can take over from a gateway whose clock is wrong.
fn can_replace_skewed(peer: v1::GetReadinessResponse) -> bool {
    peer.has_store && peer.has_store_time && peer.can_take_over
}

pub(crate) fn has_store(store: &Store) -> bool {
    !store.view().is_older_than(MAX_VIEW_AGE) && !store.changes().is_from_standby()
}
