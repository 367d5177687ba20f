//! Handshake and drain helpers for the tunnels of agents, callers and peer gateways.

use std::time::Duration;

use thiserror::Error;
use tokio::time::{Instant, timeout};
use warren_net::tls::TlsStream;
use warren_tunnel::{
    Bundles, CloseReason, Hello, NegotiatedTunnel, TunnelClosed, TunnelHandle,
    accept_websocket::{PendingUpgrade, UpgradeError},
};

/// Timeout for taking over the connection from the HTTP server.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(5);
/// The reason given to the other end when the gateway shuts down.
const SHUTDOWN_DETAIL: &str = "gateway is shutting down";

/// Why an accepted upgrade request did not result in a tunnel.
#[derive(Debug, Error)]
pub(crate) enum TunnelSetupError {
    #[error("WebSocket upgrade failed")]
    Upgrade(#[from] UpgradeError),
    #[error("WebSocket upgrade timed out")]
    Timeout,
    #[error("tunnel handshake failed")]
    Handshake(#[source] TunnelClosed),
}

/// Completes the WebSocket upgrade and exchanges hello frames.
pub(crate) async fn upgrade_and_handshake(
    bundles: &Bundles,
    upgrading: PendingUpgrade,
    hello: Hello,
) -> Result<NegotiatedTunnel<TlsStream>, TunnelSetupError> {
    let upgraded = timeout(UPGRADE_TIMEOUT, upgrading.into_stream::<TlsStream>()).await;
    let upgraded = upgraded.map_err(|_| TunnelSetupError::Timeout)??;
    let negotiated = bundles
        .handshake(upgraded.stream, upgraded.read_buf, hello)
        .await;
    Ok(negotiated
        .map_err(TunnelSetupError::Handshake)?
        .with_socket_features())
}

/// Stops new sessions on the tunnels. Open sessions, including those waiting to resume, get
/// `deadline` to finish. Returns how many had to be reset.
pub(crate) async fn drain_tunnels(
    bundles: &Bundles,
    tunnels: &[TunnelHandle],
    deadline: Duration,
) -> usize {
    let until = Instant::now() + deadline;
    let drains = tunnels
        .iter()
        .map(|tunnel| tunnel.drain(deadline, SHUTDOWN_DETAIL));
    let reset: usize = futures_util::future::join_all(drains)
        .await
        .into_iter()
        .sum();
    reset + bundles.drain(until).await
}

pub(crate) fn close_tunnels(tunnels: &[TunnelHandle]) {
    for tunnel in tunnels {
        tunnel.close(CloseReason::Shutdown, SHUTDOWN_DETAIL);
    }
}
