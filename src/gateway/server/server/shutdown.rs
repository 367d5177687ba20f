//! The stages of a graceful shutdown.

use std::time::Duration;

use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_core::message_formatting::display_duration;
use warren_net::drain::serve_until_replaceable;
use warren_proxy::dispatch::lingering::has_lingering_sessions;

use super::{GatewayComponents, GatewayHandover};

/// One cancellation token for each stage of a shutdown.
#[derive(Debug, Clone)]
pub(super) struct ShutdownTokens {
    /// Canceled when this process has handed over to its successor.
    pub(super) handed_over: CancellationToken,
    /// Canceled to stop speaking for the gateway, as in heartbeats and events. A child of `drain`.
    pub(super) resign: CancellationToken,
    /// Canceled to stop accepting callers and tunnels.
    pub(super) drain: CancellationToken,
    /// Canceled to reset callers that are still waiting for a session.
    pub(super) terminate: CancellationToken,
    /// Canceled to close the main listener. A child of `stop`.
    pub(super) close_main_port: CancellationToken,
    /// Canceled to close everything else.
    pub(super) stop: CancellationToken,
}

impl ShutdownTokens {
    pub(super) fn new() -> Self {
        let drain = CancellationToken::new();
        let stop = CancellationToken::new();
        Self {
            handed_over: CancellationToken::new(),
            resign: drain.child_token(),
            drain,
            terminate: CancellationToken::new(),
            close_main_port: stop.child_token(),
            stop,
        }
    }
}

impl GatewayComponents {
    /// Waits until it is time to drain, after a request to stop or after a hot restart. Returns the
    /// time that is left for the drain.
    pub(super) async fn serve_until_drain(
        &self,
        handover: &GatewayHandover,
        owner_tasks: &[JoinHandle<()>],
        drain: &CancellationToken,
        stop: &CancellationToken,
    ) -> Duration {
        let handed_over = &self.shutdown.handed_over;
        handed_over
            .run_until_cancelled(wait_for_either(drain, stop))
            .await;

        if handed_over.is_cancelled() {
            owner_tasks.iter().for_each(JoinHandle::abort);
            tokio::select! {
                () = handover.linger() => {}
                () = wait_for_either(drain, stop) => {}
            }
            self.shutdown.close_main_port.cancel();
            return self.config.drain_timeout;
        }

        let serving = serve_until_replaceable(
            self.config.drain_timeout,
            || self.peers.find_successor(),
            || self.sessions.open_session_count() == 0 && !has_lingering_sessions(&self.dispatcher),
        );
        stop.run_until_cancelled(serving).await.unwrap_or_default()
    }

    /// Gives load balancers time to notice that `/readyz` fails, if they can turn to another
    /// gateway. Returns what is left of `drain_timeout`.
    pub(super) async fn wait_for_load_balancers(&self, drain_timeout: Duration) -> Duration {
        let delay = self
            .readiness_probes
            .shutdown_delay(self.config.shutdown_delay, drain_timeout);
        if delay.is_zero()
            || self.peers.available().is_empty()
            || self.shutdown.handed_over.is_cancelled()
        {
            return drain_timeout;
        }
        info!(delay = %display_duration(delay), "waiting for load balancers before closing ports");
        self.callers.end_keep_alive();
        sleep(delay).await;
        drain_timeout - delay
    }

    /// Waits for sessions to finish until `deadline` or `stop`, then terminates the rest and
    /// returns their number.
    pub(super) async fn drain(&self, deadline: Duration, stop: &CancellationToken) -> usize {
        let open = self.sessions.open_session_count();
        if open > 0 && !stop.is_cancelled() {
            info!(sessions = open, timeout = %display_duration(deadline), "draining");
        }

        let mut terminated = 0;
        // At the deadline, the tunnels reset their sessions and send the reason to both ends.
        let finish = async {
            let until = Instant::now() + deadline;
            let drain_outbound = async {
                // Callers accepted before the drain can still be routed to an agent or a peer
                // gateway.
                let pending_opens = self.dispatcher.wait_for_pending_opens();
                drop(timeout(self.timeouts.pending_opens.min(deadline), pending_opens).await);
                let remaining = until.saturating_duration_since(Instant::now());
                tokio::join!(self.tunnels.drain(remaining), self.peers.drain(remaining))
            };
            // Peer gateways are notified immediately. Sessions that they forwarded here run over
            // agent tunnels and are counted there.
            let ((own, forwarded), _, _) = tokio::join!(
                drain_outbound,
                self.inbound_peers.drain(deadline),
                self.callers.drain(deadline)
            );
            terminated = own + forwarded;
            self.dispatcher.wait_for_sessions().await;
        };
        tokio::select! {
            () = finish => {}
            () = sleep(deadline + self.timeouts.shutdown_step) => {}
            () = stop.cancelled() => {}
        }

        let terminated = terminated.max(self.sessions.open_session_count());
        if terminated > 0 {
            warn!(
                sessions = terminated,
                "drain timed out, terminating remaining sessions"
            );
        }

        self.shutdown.terminate.cancel();
        self.peers.close();
        tokio::join!(
            self.tunnels.close(),
            self.inbound_peers.close(),
            self.callers.close()
        );
        drop(
            timeout(
                self.timeouts.shutdown_step,
                self.dispatcher.wait_for_sessions(),
            )
            .await,
        );
        terminated
    }
}

async fn wait_for_either(first: &CancellationToken, second: &CancellationToken) {
    tokio::select! {
        () = first.cancelled() => {}
        () = second.cancelled() => {}
    }
}
