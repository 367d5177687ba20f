//! The state that a bundle's drivers, handles and streams share.

use std::{
    collections::{HashMap, VecDeque},
    hash::BuildHasherDefault,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use warren_core::limits::retirement::DrainPeriod;

use super::{
    PeerDrain, ProcessDrain, RetirementRequest, SessionError, TunnelClosed, TunnelHandle,
    TunnelStatus, resume_timeout,
    session_slot::{OpenState, SessionSink, SessionSlot},
};
use crate::{
    compression::FastLinkDetector,
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::{BulkCounts, Bundle, Liveness, SessionIdHasher, Tunnel, TunnelEvent, TunnelKey},
    metrics,
};

/// The driver serves this many sessions' sinks after one read, and wakes the readers of the others.
/// That bounds its turn, and lets other threads share the work of a busy tunnel.
const MAX_SINKS_PER_READ: usize = 4;

/// Returns the current time from tokio's clock, which tests can pause.
pub(super) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Stores the task's waker in `slot`, and avoids the clone if it is already there.
pub(super) fn register_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot
        .as_ref()
        .is_some_and(|waker| waker.will_wake(cx.waker()))
    {
        *slot = Some(cx.waker().clone());
    }
}

#[derive(Debug)]
pub(super) struct SharedBundle {
    pub(super) state: Mutex<BundleState>,
    /// Held by the task that dials the bundle's bulk connections.
    pub(super) bulk_dialer: tokio::sync::Mutex<()>,
    pub(super) sockets: super::tcp_stats::TrackedSockets,
}

/// The channels through which a tunnel's driver notifies its handles.
#[derive(Debug)]
pub(super) struct TunnelSignals {
    pub(super) key: TunnelKey,
    /// Only the driver writes this, so changes are observed in order.
    pub(super) status: watch::Sender<TunnelStatus>,
    /// Notified when a session arrives or the tunnel closes.
    pub(super) incoming: Notify,
}

#[derive(Debug)]
pub(super) struct BundleState {
    pub(super) bundle: Bundle,
    pub(super) slots: HashMap<u64, SessionSlot, BuildHasherDefault<SessionIdHasher>>,
    pub(super) tunnels: HashMap<TunnelKey, TunnelState, BuildHasherDefault<SessionIdHasher>>,
    /// Whether the background task is running that resets sessions that have waited too long for a
    /// new tunnel.
    pub(super) has_expiry_task: bool,
    /// Set while a task dials the bundle's bulk connections.
    pub(super) bulk_counts: Option<watch::Sender<BulkCounts>>,
    /// The drain with the earliest deadline that either side has announced. A process drains as a
    /// whole.
    pub(super) drain: watch::Sender<Option<ProcessDrain>>,
    pub(super) fast_link: FastLinkDetector,
}

/// Per-tunnel state outside the state machine.
#[derive(Debug, Default)]
pub(super) struct TunnelState {
    signals: Weak<TunnelSignals>,
    /// Sessions that the peer has opened and the application has not taken yet. The limit on
    /// pending opens bounds the queue.
    pub(super) incoming: VecDeque<(u64, OpenRequest)>,
    pub(super) closed: Option<TunnelClosed>,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
    driver: Option<Waker>,
    /// When the driver's own timer fires.
    timer_deadline: Option<Instant>,
}

/// Work that the driver does after it releases the lock.
#[derive(Debug, Default)]
pub(super) struct DeferredActions {
    pub(super) wakers: Vec<Waker>,
    /// Sinks that have data to read, each with the reader that it reads for.
    sinks: Vec<(Weak<dyn SessionSink>, Waker)>,
    incoming: usize,
    changes: Vec<StatusChange>,
    start_expiry_task: bool,
}

#[derive(Debug)]
enum StatusChange {
    Ready(crate::frame::Hello),
    Liveness(Liveness),
    PeerDrain(PeerDrain),
    PeerHandedOver,
    Drained(usize),
    Closed(TunnelClosed),
}

impl TunnelSignals {
    pub(super) fn new(key: TunnelKey) -> Self {
        Self {
            key,
            status: watch::channel(TunnelStatus::default()).0,
            incoming: Notify::new(),
        }
    }
}

impl SharedBundle {
    pub(super) fn new(bundle: Bundle) -> Arc<Self> {
        let state = BundleState {
            bundle,
            slots: HashMap::default(),
            tunnels: HashMap::default(),
            has_expiry_task: false,
            bulk_counts: None,
            drain: watch::Sender::new(None),
            fast_link: FastLinkDetector::default(),
        };
        Arc::new(Self {
            state: Mutex::new(state),
            bulk_dialer: Default::default(),
            sockets: Default::default(),
        })
    }

    /// Adds a tunnel to the bundle.
    pub(super) fn join(&self, tunnel: Tunnel) -> Arc<TunnelSignals> {
        let mut state = self.state.lock();
        let key = state.bundle.join(tunnel, now());
        let signals = Arc::new(TunnelSignals::new(key));
        state.tunnels.entry(key).or_default().signals = Arc::downgrade(&signals);
        unlock_and_wake_drivers(state, None);
        signals
    }

    /// Returns a handle for each tunnel, except for bulk connections.
    pub(super) fn handles(self: &Arc<Self>) -> Vec<TunnelHandle> {
        let state = self.state.lock();
        let tunnels = state.bundle.tunnels();
        tunnels
            .filter_map(|(key, _)| state.tunnels.get(&key)?.signals.upgrade())
            .map(|signals| TunnelHandle::new(self.clone(), signals))
            .collect()
    }

    /// Resolves once `progress` has returned the same value before and after a period of `limit` plus
    /// the path's [slack](Tunnel::slack).
    pub(super) async fn wait_until_stalled(&self, limit: Duration, progress: impl Fn() -> u64) {
        loop {
            let before = progress();
            let end = now() + limit;
            while now() < end + self.slack() {
                tokio::time::sleep_until((end + self.slack()).into()).await;
            }
            if progress() == before {
                return;
            }
        }
    }

    fn slack(&self) -> Duration {
        let state = self.state.lock();
        let each = state.bundle.tunnels().map(|(_, tunnel)| tunnel.slack());
        each.max().unwrap_or_default()
    }

    /// Runs `operation` under the lock, then wakes the tunnel's driver if it has work.
    pub(super) fn with_tunnel<T>(
        &self,
        key: TunnelKey,
        operation: impl FnOnce(&mut BundleState) -> T,
    ) -> T {
        let mut state = self.state.lock();
        let result = operation(&mut state);
        unlock_and_wake_drivers(state, Some(key));
        result
    }

    /// Runs `operation` under the lock, then wakes the driver of the session's tunnel if it has
    /// work.
    pub(super) fn with_session<T>(
        &self,
        session: u64,
        operation: impl FnOnce(&mut BundleState) -> T,
    ) -> T {
        let mut state = self.state.lock();
        let tunnel_key = state.bundle.tunnel_of(session);
        let result = operation(&mut state);
        unlock_and_wake_drivers(state, tunnel_key);
        result
    }

    /// Performs the actions that [`BundleState::dispatch_events`] deferred. Call it without holding
    /// the lock.
    pub(super) fn run_deferred(
        self: &Arc<Self>,
        signals: &TunnelSignals,
        deferred: &mut DeferredActions,
    ) {
        deferred.wakers.drain(..).for_each(Waker::wake);
        for (sink, reader) in deferred.sinks.drain(..) {
            match sink.upgrade() {
                Some(sink) => sink.read_for(reader),
                None => reader.wake(),
            }
        }

        for _ in 0..std::mem::take(&mut deferred.incoming) {
            signals.incoming.notify_one();
        }

        for change in deferred.changes.drain(..) {
            let closed = matches!(change, StatusChange::Closed(_));
            signals.status.send_modify(|status| change.apply(status));
            if closed {
                // Wake current acceptors, and leave a permit for one that is about to wait.
                signals.incoming.notify_waiters();
                signals.incoming.notify_one();
            }
        }

        if std::mem::take(&mut deferred.start_expiry_task) {
            resume_timeout::spawn_expiry_task(self.clone());
        }
    }
}

/// Wakes the drivers that have work: that of tunnel `key`, and those of the tunnels that were
/// modified as a side effect.
fn unlock_and_wake_drivers(mut state: MutexGuard<'_, BundleState>, key: Option<TunnelKey>) {
    let driver = key.and_then(|key| state.driver_to_wake(key));
    let mut wakers = Vec::new();
    state.collect_modified_drivers(&mut wakers);
    drop(state);
    driver.into_iter().chain(wakers).for_each(Waker::wake);
}

impl BundleState {
    /// Stores the driver's waker.
    pub(super) fn register_driver(&mut self, key: TunnelKey, cx: &Context<'_>) {
        register_waker(&mut self.tunnels.entry(key).or_default().driver, cx);
    }

    /// Records the driver's byte counts and its next timeout, and returns that timeout.
    pub(super) fn record_driver_state(
        &mut self,
        key: TunnelKey,
        bytes_in: u64,
        bytes_out: u64,
    ) -> Option<Instant> {
        let next = self.bundle.tunnel(key).and_then(Tunnel::poll_timeout);
        let state = self.tunnels.entry(key).or_default();
        state.bytes_in = bytes_in;
        state.bytes_out = bytes_out;
        state.timer_deadline = next;
        next
    }

    /// Records that either side drains until `deadline`, unless an earlier deadline is known.
    pub(super) fn record_drain(&self, deadline: Instant, detail: &str) {
        self.drain.send_if_modified(|known| {
            let is_earlier = known
                .as_ref()
                .is_none_or(|known| deadline < known.period.deadline);
            if is_earlier {
                let started = known
                    .as_ref()
                    .map_or_else(now, |known| known.period.started);
                *known = Some(ProcessDrain {
                    period: DrainPeriod { started, deadline },
                    detail: detail.to_owned(),
                });
            }
            is_earlier
        });
    }

    pub(super) fn closed(&self, key: TunnelKey) -> Option<&TunnelClosed> {
        self.tunnels.get(&key)?.closed.as_ref()
    }

    fn driver_to_wake(&mut self, key: TunnelKey) -> Option<Waker> {
        let tunnel = self.bundle.tunnel(key)?;
        let state = self.tunnels.get_mut(&key)?;
        // The driver has already been woken, so its timers need no check.
        state.driver.as_ref()?;

        let needs_wake = tunnel.has_transmit()
            || tunnel.has_events()
            || tunnel.has_bundle_events()
            || tunnel
                .poll_timeout()
                .is_some_and(|next| state.timer_deadline.is_none_or(|armed| next < armed));
        if needs_wake {
            state.driver.take()
        } else {
            None
        }
    }

    /// Adds to `wakers` the driver of each tunnel that was modified as a side effect and now has
    /// work to do.
    pub(super) fn collect_modified_drivers(&mut self, wakers: &mut Vec<Waker>) {
        if self.bundle.has_modified_tunnels() {
            for key in self.bundle.take_modified_tunnels() {
                wakers.extend(self.driver_to_wake(key));
            }
            if let Some(published) = &self.bulk_counts {
                let counts = self.bundle.bulk_counts();
                published.send_if_modified(|current| std::mem::replace(current, counts) != counts);
            }
        }
    }

    /// Handles the pending events of tunnel `key` and of the sessions that are waiting for a
    /// tunnel. Wakeups and notifications are added to `deferred`.
    pub(super) fn dispatch_events(&mut self, key: TunnelKey, deferred: &mut DeferredActions) {
        while let Some(event) = self.bundle.poll_tunnel_event(key) {
            self.handle_tunnel_event(key, event, deferred);
        }
        self.dispatch_parked_events(&mut deferred.wakers);
        self.collect_modified_drivers(&mut deferred.wakers);
        if self.bundle.parked_count() > 0 && !self.has_expiry_task {
            self.has_expiry_task = true;
            deferred.start_expiry_task = true;
        }
    }

    /// Handles the pending events of parked sessions, which are waiting for a new tunnel.
    pub(super) fn dispatch_parked_events(&mut self, wakers: &mut Vec<Waker>) {
        while let Some(event) = self.bundle.poll_event() {
            self.handle_session_event(event, wakers);
        }
    }

    fn handle_tunnel_event(
        &mut self,
        key: TunnelKey,
        event: TunnelEvent,
        deferred: &mut DeferredActions,
    ) {
        match event {
            TunnelEvent::Incoming { session, request } => {
                self.slots.insert(session, SessionSlot::default());
                self.tunnels
                    .entry(key)
                    .or_default()
                    .incoming
                    .push_back((session, request));
                deferred.incoming += 1;
            }
            TunnelEvent::Readable { session } if deferred.sinks.len() < MAX_SINKS_PER_READ => {
                if let Some(slot) = self.slots.get_mut(&session)
                    && let Some(reader) = slot.reader.take()
                {
                    match slot.sink.clone() {
                        Some(sink) => deferred.sinks.push((sink, reader)),
                        None => deferred.wakers.push(reader),
                    }
                }
            }
            TunnelEvent::RoundTrip { rtt } => metrics::record_rtt(rtt),
            TunnelEvent::Ready { peer } => deferred.changes.push(StatusChange::Ready(peer)),
            TunnelEvent::Suspect => deferred
                .changes
                .push(StatusChange::Liveness(Liveness::Suspect)),
            TunnelEvent::Recovered => deferred
                .changes
                .push(StatusChange::Liveness(Liveness::Alive)),
            TunnelEvent::PeerDraining { deadline, detail } => {
                let at = tokio::time::Instant::now() + deadline;
                self.record_drain(at.into_std(), &detail);
                deferred.changes.push(StatusChange::PeerDrain(PeerDrain {
                    deadline: at.into_std(),
                    detail,
                }));
            }
            TunnelEvent::PeerHandedOver => deferred.changes.push(StatusChange::PeerHandedOver),
            TunnelEvent::Drained { reset_count } => {
                deferred.changes.push(StatusChange::Drained(reset_count))
            }
            TunnelEvent::Closed {
                reason,
                detail,
                by_peer,
            } => {
                let closed = TunnelClosed {
                    reason,
                    detail,
                    by_peer,
                };
                // Keep the queue of incoming sessions: they may resume on another tunnel and still
                // be accepted.
                self.tunnels.entry(key).or_default().closed = Some(closed.clone());
                deferred.changes.push(StatusChange::Closed(closed));
            }
            session => self.handle_session_event(session, &mut deferred.wakers),
        }
    }

    fn handle_session_event(&mut self, event: TunnelEvent, wakers: &mut Vec<Waker>) {
        match event {
            TunnelEvent::Readable { session } => {
                if let Some(slot) = self.slots.get_mut(&session) {
                    wakers.extend(slot.reader.take());
                }
            }
            TunnelEvent::Writable { session } => {
                if let Some(slot) = self.slots.get_mut(&session) {
                    wakers.extend(slot.writer.take());
                }
            }
            TunnelEvent::Opened {
                session,
                result,
                detail,
            } => {
                metrics::record_open(result);
                if let Some(slot) = self.slots.get_mut(&session) {
                    if result != OpenResult::Ok {
                        let detail = format!("failed to open session ({result}): {detail}");
                        let error = SessionError {
                            reason: ResetReason::Unknown,
                            detail,
                            by_peer: true,
                        };
                        slot.fail(error, wakers);
                    }
                    slot.complete_open(OpenState::Completed(result, detail), wakers);
                }
            }
            TunnelEvent::Reset {
                session,
                reason,
                detail,
                by_peer,
            } => {
                metrics::record_reset(reason);
                if let Some(slot) = self.slots.get_mut(&session) {
                    slot.fail(
                        SessionError {
                            reason,
                            detail,
                            by_peer,
                        },
                        wakers,
                    );
                    slot.complete_open(OpenState::Reset, wakers);
                }
            }
            TunnelEvent::RetirementRequested {
                session,
                stage,
                detail,
            } => {
                if let Some(slot) = self.slots.get_mut(&session) {
                    let at = now();
                    wakers.extend(slot.retire(RetirementRequest { at, stage, detail }));
                }
            }
            TunnelEvent::Resumed { .. } => metrics::record_resume(),
            // Handled by `handle_tunnel_event`.
            TunnelEvent::Incoming { .. }
            | TunnelEvent::RoundTrip { .. }
            | TunnelEvent::Ready { .. }
            | TunnelEvent::Suspect
            | TunnelEvent::Recovered
            | TunnelEvent::PeerDraining { .. }
            | TunnelEvent::PeerHandedOver
            | TunnelEvent::Drained { .. }
            | TunnelEvent::Closed { .. } => {}
        }
    }

    /// Removes a closed tunnel's state, unless it still has sessions waiting to be accepted.
    pub(super) fn remove_closed_tunnel(&mut self, key: TunnelKey) {
        if self
            .tunnels
            .get(&key)
            .is_some_and(|state| state.closed.is_some() && state.incoming.is_empty())
        {
            self.tunnels.remove(&key);
        }
    }

    /// Removes a session that the application has released. Shrinks the map after a burst.
    pub(super) fn remove_session(&mut self, session: u64) {
        self.slots.remove(&session);
        if self.slots.is_empty() && self.slots.capacity() > 1024 {
            self.slots.shrink_to_fit();
        }
    }

    /// Registers the reader of a session that has no data, or returns the session's error if it was
    /// reset.
    pub(super) fn register_reader<T>(
        &mut self,
        session: u64,
        cx: &Context<'_>,
    ) -> Poll<Result<T, SessionError>> {
        let slot = self.slots.entry(session).or_default();
        match &slot.error {
            Some(error) => Poll::Ready(Err(error.clone())),
            None => {
                register_waker(&mut slot.reader, cx);
                Poll::Pending
            }
        }
    }

    /// Returns the error to report for a session that has already ended.
    pub(super) fn session_error(&self, session: u64) -> SessionError {
        let recorded = self.slots.get(&session).and_then(|slot| slot.error.clone());
        recorded.unwrap_or_else(|| SessionError {
            reason: ResetReason::TunnelLost,
            detail: "the tunnel is closed".to_owned(),
            by_peer: false,
        })
    }
}

impl StatusChange {
    fn apply(self, status: &mut TunnelStatus) {
        match self {
            Self::Ready(peer) => status.peer = Some(peer),
            Self::Liveness(liveness) => status.liveness = liveness,
            Self::PeerDrain(drain) => status.peer_drain = Some(drain),
            Self::PeerHandedOver => status.has_peer_handed_over = true,
            Self::Drained(reset_count) => status.drained = Some(reset_count),
            Self::Closed(closed) => {
                status.liveness = Liveness::Dead;
                status.closed = Some(closed);
            }
        }
    }
}
