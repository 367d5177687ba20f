//! Handshake, drain and rejection helpers for the tunnels of agents, callers and peer gateways.

use std::time::Duration;

use axum::{
    body::Body,
    http::{HeaderValue, Response, StatusCode, header},
};
use thiserror::Error;
use tokio::time::{Instant, timeout};
use warren_net::tls::TlsStream;
use warren_tunnel::{
    Bundles, CloseReason, Closed, Greeted, Handle, Hello,
    upgrade::{UpgradeError, Upgrading},
};

/// Timeout for taking over the connection from the HTTP server.
const UPGRADE_WITHIN: Duration = Duration::from_secs(5);
/// The reason given to the other end when the gateway shuts down.
const STOPS: &str = "gateway is shutting down";

/// Why an accepted upgrade request did not result in a tunnel.
#[derive(Debug, Error)]
pub(crate) enum NoTunnel {
    #[error("WebSocket upgrade failed")]
    Upgrade(#[from] UpgradeError),
    #[error("WebSocket upgrade timed out")]
    Slow,
    #[error("tunnel handshake failed")]
    Hello(#[source] Closed),
}

/// Completes the WebSocket upgrade and exchanges hello frames.
pub(crate) async fn greet(
    bundles: &Bundles,
    upgrading: Upgrading,
    hello: Hello,
) -> Result<Greeted<TlsStream>, NoTunnel> {
    let upgraded = timeout(UPGRADE_WITHIN, upgrading.stream::<TlsStream>()).await;
    let upgraded = upgraded.map_err(|_| NoTunnel::Slow)??;
    let greeted = bundles.greet(upgraded.stream, upgraded.read_buf, hello).await;
    Ok(greeted.map_err(NoTunnel::Hello)?.over_tls())
}

/// Stops new sessions on the tunnels. Open sessions, including those waiting to resume, get `deadline` to
/// finish. Returns how many had to be reset.
pub(crate) async fn drain(bundles: &Bundles, tunnels: &[Handle], deadline: Duration) -> usize {
    let until = Instant::now() + deadline;
    let drains = tunnels.iter().map(|tunnel| tunnel.drain(deadline, STOPS));
    let cut: usize = futures_util::future::join_all(drains).await.into_iter().sum();
    cut + bundles.drain(until).await
}

pub(crate) fn close(tunnels: &[Handle]) {
    for tunnel in tunnels {
        tunnel.close(CloseReason::Shutdown, STOPS);
    }
}

/// Builds the response that rejects a tunnel request. `reason` is a stable code, and `text` is shown to the
/// operator.
pub(crate) fn refused(status: StatusCode, reason: &'static str, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("{text}\n")));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response.headers_mut().insert("warren-reason", HeaderValue::from_static(reason));
    // The text can quote a request or an agent.
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    warren_protocols::http::sandbox_response(response.headers_mut(), false);
    response
}
