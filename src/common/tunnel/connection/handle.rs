//! The application's handle to a tunnel.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::sync::watch;
use warren_core::{limits::retirement::RetirementStage, net::tcp_stats::TunnelTcpStats};

use super::{
    IncomingSession, OpenError, PendingOpen, RetirementRequest, SessionError, SessionStream,
    TunnelSignals,
    bundle_state::{SharedBundle, now},
    session_slot::SessionSlot,
    stream::CompressedSession,
    tcp_stats::{MetricDetail, sample_sockets},
};
use crate::{
    TunnelRole,
    frame::{CloseReason, Hello, OpenRequest, ResetReason},
    machine::{Liveness, Tunnel},
    metrics,
};

/// Session IDs are unique within a gateway process, so a session keeps its ID when it moves to
/// another tunnel.
static NEXT_SESSION_ID: AtomicU64 = AtomicU64::new(1);

/// Why a tunnel closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("tunnel closed{} ({reason}): {detail}", if *by_peer { " by the peer" } else { "" })]
pub struct TunnelClosed {
    pub reason: CloseReason,
    pub detail: String,
    pub by_peer: bool,
}

/// The peer's notice that it is draining and accepts no new sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerDrain {
    /// When the peer will reset the sessions that are still open.
    pub deadline: Instant,
    pub detail: String,
}

/// The observable state of a tunnel. See [`TunnelHandle::status`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TunnelStatus {
    /// The peer's hello, once the tunnel is ready.
    pub peer: Option<Hello>,
    pub liveness: Liveness,
    pub peer_drain: Option<PeerDrain>,
    /// The peer has handed over to its successor, and only finishes its sessions.
    pub has_peer_handed_over: bool,
    /// Set when this side's drain has completed, to the number of sessions that it reset.
    pub drained: Option<usize>,
    pub closed: Option<TunnelClosed>,
}

impl TunnelStatus {
    pub(super) fn is_drained_or_closed(&self) -> bool {
        self.drained.is_some() || self.closed.is_some()
    }
}

/// A snapshot of a tunnel's counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelStats {
    pub liveness: Liveness,
    /// Smoothed round-trip time, or `None` before the first pong.
    pub rtt: Option<Duration>,
    pub sessions: usize,
    pub has_resource_session: bool,
    /// Sessions of the whole bundle that are waiting for a tunnel.
    pub parked: usize,
    /// Bytes received, including WebSocket and frame headers but not TLS overhead.
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub peer_draining: bool,
}

/// Opens and accepts sessions on one tunnel. Cheap to clone. Dropping it does not close the tunnel.
#[derive(Debug, Clone)]
pub struct TunnelHandle {
    pub(super) shared: Arc<SharedBundle>,
    pub(super) signals: Arc<TunnelSignals>,
}

impl TunnelHandle {
    pub(super) fn new(shared: Arc<SharedBundle>, signals: Arc<TunnelSignals>) -> Self {
        Self { shared, signals }
    }

    /// Waits for the peer's hello.
    ///
    /// # Errors
    ///
    /// Fails if the tunnel is closed, for example because the hello timed out.
    pub async fn ready(&self) -> Result<Hello, TunnelClosed> {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .status()
            .wait_for(|status| status.peer.is_some() || status.closed.is_some())
            .await;
        let status = self.signals.status.borrow();
        match (&status.closed, status.peer) {
            (Some(closed), _) => Err(closed.clone()),
            (None, Some(peer)) => Ok(peer),
            (None, None) => {
                unreachable!("wait_for only returns once the tunnel is ready or closed")
            }
        }
    }

    /// Gateway: opens a session and waits for the agent to accept it. Dropping the future cancels
    /// the open.
    ///
    /// # Errors
    ///
    /// Fails if either side rejects the open, or if the tunnel or session is lost first.
    pub async fn open(&self, request: OpenRequest) -> Result<SessionStream, OpenError> {
        let (stream, response) = self.open_early(request).await?;
        response.await?;
        Ok(stream)
    }

    /// Gateway: opens a session without waiting for the agent, so that data can be sent along with
    /// the open. Returns the stream and a future for the agent's response. If the open fails, so
    /// does the stream.
    ///
    /// # Errors
    ///
    /// Fails if the tunnel is closed, draining or at a limit.
    pub async fn open_early(
        &self,
        request: OpenRequest,
    ) -> Result<(SessionStream, PendingOpen), OpenError> {
        self.ready().await.map_err(OpenError::TunnelLost)?;

        let key = self.signals.key;
        self.shared.with_tunnel(key, |state| {
            if let Some(closed) = state.closed(key) {
                return Err(OpenError::TunnelLost(closed.clone()));
            }

            // Allocated under the lock, so that IDs increase on every tunnel.
            let session = NEXT_SESSION_ID.fetch_add(1, Relaxed);
            let compressed = CompressedSession::for_request(TunnelRole::Gateway, &request);
            match state.bundle.open(key, session, request, now()) {
                Ok(()) => {
                    let slot = SessionSlot::default();
                    let stream = SessionStream::new(
                        self.shared.clone(),
                        session,
                        slot.meter.clone(),
                        compressed,
                    );
                    state.slots.insert(session, slot);
                    Ok((stream, PendingOpen::new(self.shared.clone(), session)))
                }
                Err(rejection) => {
                    metrics::record_open(rejection.result);
                    Err(OpenError::Rejected {
                        result: rejection.result,
                        detail: rejection.detail.to_owned(),
                    })
                }
            }
        })
    }

    /// Agent: waits for the gateway to open a session. Returns `None` once the tunnel is closed.
    pub async fn accept(&self) -> Option<IncomingSession> {
        loop {
            // The future is created before the check, so that it cannot miss a close that happens in between.
            let notified = self.signals.incoming.notified();
            {
                let mut state = self.shared.state.lock();
                if let Some(tunnel) = state.tunnels.get_mut(&self.signals.key)
                    && let Some((session, request)) = tunnel.incoming.pop_front()
                {
                    if !tunnel.incoming.is_empty() {
                        // One notification may cover several sessions, so pass it on to the next
                        // acceptor.
                        self.signals.incoming.notify_one();
                    }
                    return Some(IncomingSession::new(self.shared.clone(), session, request));
                }

                if self.signals.status.borrow().closed.is_some() {
                    state.remove_closed_tunnel(self.signals.key);
                    self.signals.incoming.notify_one();
                    return None;
                }
            }
            notified.await;
        }
    }

    /// Resets a session, even if another task is using it. Does nothing if the session has ended.
    pub fn reset(&self, session: u64, reason: ResetReason, detail: &str) {
        let mut wakers = Vec::new();
        self.shared.with_session(session, |state| {
            state.bundle.reset(session, reason, detail);
            if let Some(slot) = state.slots.get_mut(&session) {
                slot.fail(SessionError::local(reason, detail), &mut wakers);
            }
        });
        wakers.into_iter().for_each(std::task::Waker::wake);
    }

    /// Resets the sessions on this tunnel that connect a caller to a target, and returns their number.
    pub fn reset_resource_sessions(&self, reason: ResetReason, detail: &str) -> usize {
        let state = self.shared.state.lock();
        let tunnel = state.bundle.tunnel(self.signals.key);
        let sessions = tunnel.map(Tunnel::resource_session_ids).unwrap_or_default();
        drop(state);

        for session in &sessions {
            self.reset(*session, reason, detail);
        }
        sessions.len()
    }

    /// Requests that a session be retired after `delay`; see
    /// [`RetirementHandle`](super::RetirementHandle). Returns `false` if the session has ended.
    pub fn retire(&self, session: u64, delay: Duration, detail: &str) -> bool {
        let mut state = self.shared.state.lock();
        let Some(slot) = state.slots.get_mut(&session) else {
            return false;
        };
        let watcher = slot.retire(RetirementRequest {
            at: now() + delay,
            stage: RetirementStage::Streams,
            detail: detail.to_owned(),
        });
        drop(state);
        if let Some(watcher) = watcher {
            watcher.wake();
        }
        true
    }

    /// Asks the peer to open no new sessions, waits up to `time_limit` for existing ones, and resets
    /// the rest. Returns the number that were reset. The tunnel stays open until [`Self::close`].
    pub async fn drain(&self, time_limit: Duration, detail: &str) -> usize {
        self.start_drain(time_limit, detail);
        self.drained().await
    }

    /// Drains only this tunnel, so that the peer opens another. Unlike [`Self::drain`], this retires no
    /// session and has no effect on later tunnels of the bundle. Sessions are reset after `time_limit`.
    pub fn request_replacement(&self, time_limit: Duration, detail: &str) {
        self.update_tunnel(|tunnel| tunnel.drain(time_limit, detail, now()));
    }

    pub(super) fn start_drain(&self, time_limit: Duration, detail: &str) {
        let key = self.signals.key;
        self.shared.with_tunnel(key, |state| {
            state.record_drain(now() + time_limit, detail);
            state
                .bundle
                .with_tunnel(key, now(), |tunnel| tunnel.drain(time_limit, detail, now()));
        });
    }

    /// Runs `update` on the tunnel's state machine, unless the bundle has dropped it.
    fn update_tunnel(&self, update: impl FnOnce(&mut Tunnel)) {
        let key = self.signals.key;
        self.shared.with_tunnel(key, |state| {
            state.bundle.with_tunnel(key, now(), update);
        });
    }

    /// Waits until the tunnel has drained or closed. Returns how many sessions the drain has reset.
    pub(super) async fn drained(&self) -> usize {
        let mut status = self.status();
        let done = status.wait_for(TunnelStatus::is_drained_or_closed).await;
        done.ok().and_then(|status| status.drained).unwrap_or(0)
    }

    /// Starts closing the tunnel and sends the reason to the peer. Use [`closed`](Self::closed) to
    /// wait for completion.
    pub fn close(&self, reason: CloseReason, detail: &str) {
        self.update_tunnel(|tunnel| tunnel.close(reason, detail));
    }

    /// Asks the peer to dial another tunnel for new sessions. See [`Tunnel::announce_handover`].
    pub fn announce_handover(&self) {
        self.update_tunnel(Tunnel::announce_handover);
    }

    /// Closes the tunnel unless it carries a resource session. Only the side that opens sessions
    /// can do this without losing one that is in flight.
    pub fn close_if_idle(&self) {
        self.update_tunnel(|tunnel| {
            if !tunnel.has_resource_session() {
                tunnel.close(CloseReason::Recycled, "the tunnel is no longer needed");
            }
        });
    }

    /// Calls [`Self::close_if_idle`] once per `interval`, until the tunnel is closed for any
    /// reason.
    pub async fn close_when_idle(&self, interval: Duration) {
        while tokio::time::timeout(interval, self.closed()).await.is_err() {
            self.close_if_idle();
        }
    }

    /// Runs an exchange with the peer. Returns `None` if `progress` does not change for `limit` plus the
    /// path's [slack](Tunnel::slack).
    pub async fn run_until_stalled<T>(
        &self,
        limit: Duration,
        progress: impl Fn() -> u64,
        exchange: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            result = exchange => Some(result),
            () = self.shared.wait_until_stalled(limit, progress) => None,
        }
    }

    /// Waits until the tunnel is closed.
    pub async fn closed(&self) -> TunnelClosed {
        let mut status = self.status();
        let status = status.wait_for(|status| status.closed.is_some()).await;
        let closed = status.ok().and_then(|status| status.closed.clone());
        closed.expect("wait_for only returns once the tunnel is closed")
    }

    /// Waits until the peer has handed over to its successor, which may be never.
    pub async fn peer_handed_over(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .status()
            .wait_for(|status| status.has_peer_handed_over)
            .await;
    }

    /// Subscribes to changes in readiness, liveness, draining and closure.
    pub fn status(&self) -> watch::Receiver<TunnelStatus> {
        self.signals.status.subscribe()
    }

    /// Gateway: returns the TCP statistics of all connections to this tunnel's peer, and adds them
    /// to the process's totals in the metrics.
    pub fn sample_tcp_stats(&self) -> Vec<TunnelTcpStats> {
        sample_sockets(&self.shared.sockets.list(), MetricDetail::Total)
    }

    /// Returns the tunnel's current counters.
    pub fn stats(&self) -> TunnelStats {
        let state = self.shared.state.lock();
        let key = self.signals.key;
        let parked = state.bundle.parked_count();
        let (bytes_in, bytes_out) = state
            .tunnels
            .get(&key)
            .map_or((0, 0), |tunnel| (tunnel.bytes_in, tunnel.bytes_out));
        let tunnel = state.bundle.tunnel(key);

        TunnelStats {
            liveness: tunnel.map_or(Liveness::Dead, Tunnel::liveness),
            rtt: tunnel.and_then(Tunnel::rtt),
            sessions: tunnel.map_or(0, Tunnel::session_count),
            has_resource_session: tunnel.is_some_and(Tunnel::has_resource_session),
            parked,
            bytes_in,
            bytes_out,
            peer_draining: tunnel.is_some_and(Tunnel::is_peer_draining),
        }
    }
}
