//! The handshake for the tunnels of agents, callers and peer gateways.

use thiserror::Error;
use tokio::time::timeout;
use warren_core::timeouts;
use warren_net::tls::TlsStream;
use warren_tunnel::{
    Bundles, Hello, NegotiatedTunnel, TunnelClosed,
    accept_websocket::{PendingUpgrade, UpgradeError},
};

/// The reason given to the other end of a tunnel when the gateway shuts down.
pub const SHUTDOWN_DETAIL: &str = "gateway is shutting down";

/// Why an accepted upgrade request did not result in a tunnel.
#[derive(Debug, Error)]
pub enum TunnelSetupError {
    #[error("WebSocket upgrade failed")]
    Upgrade(#[from] UpgradeError),
    #[error("WebSocket upgrade timed out")]
    Timeout,
    #[error("tunnel handshake failed")]
    Handshake(#[source] TunnelClosed),
}

/// Completes the WebSocket upgrade and exchanges hello frames.
pub async fn upgrade_and_handshake(
    bundles: &Bundles,
    upgrading: PendingUpgrade,
    hello: Hello,
) -> Result<NegotiatedTunnel<TlsStream>, TunnelSetupError> {
    let upgraded = timeout(timeouts::HANDSHAKE, upgrading.into_stream::<TlsStream>()).await;
    let upgraded = upgraded.map_err(|_| TunnelSetupError::Timeout)??;
    let negotiated = bundles
        .handshake(upgraded.stream, upgraded.read_buf, hello)
        .await;
    Ok(negotiated
        .map_err(TunnelSetupError::Handshake)?
        .with_socket_features())
}
