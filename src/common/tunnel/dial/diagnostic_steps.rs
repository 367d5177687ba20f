//! The steps of [`dial`](super::dial) as separate functions, so that `warren doctor` can report
//! which one fails.
//!
//! ```text
//! Connector::connect ─▶ probe_websocket ─▶ probe_tls ─▶ probe_authorization
//! ```
//! No tunnel is established, because it would replace one of the running agent's tunnels.

use hyper::{Response, body::Incoming, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use warren_core::timeouts;
use warren_net::{tls::TlsStream, transport::Transport};

use super::{
    DialError, DialTls, TunnelUrl, UPGRADE_ALPN, configure_socket, open_websocket,
    response::{REASON_HEADER, read_body_text},
    tls_handshake,
};

/// A gateway's response to a request for the tunnel path without an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayResponse {
    pub status: u16,
    /// The reason code. Only Warren gateways send one.
    pub reason: Option<String>,
    /// The human-readable message, at most 4 KiB.
    pub text: String,
    /// The raw `Date` header, which gives the gateway's clock to the second.
    pub date: Option<String>,
}

/// Opens the WebSocket of a `wss://` URL on `transport`, which is connected to that URL's host.
///
/// # Errors
///
/// Fails if the URL is invalid, or if the outer TLS handshake or the upgrade fails or takes more
/// than 5 s.
pub async fn probe_websocket(
    url: &str,
    tls: &DialTls,
    transport: Transport,
) -> Result<Transport, DialError> {
    Box::pin(open_websocket(&TunnelUrl::parse(url)?, tls, transport)).await
}

/// Performs the TLS handshake on `transport`, which is connected to the gateway at `url`.
///
/// # Errors
///
/// Fails if the URL is invalid, or if the handshake fails or takes more than 5 s.
pub async fn probe_tls(
    url: &str,
    tls: DialTls,
    transport: Transport,
) -> Result<TlsStream, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    let name = gateway.server_name()?;
    configure_socket(transport.socket()).map_err(|source| DialError::Connect {
        address: gateway.authority.clone(),
        source,
    })?;
    tls_handshake(&gateway, name, tls.gateway, transport, UPGRADE_ALPN).await
}

/// Checks whether the gateway at `url` would accept this agent. The gateway verifies the
/// certificate as it does for a tunnel, and then rejects the request because it asks for no
/// upgrade.
///
/// # Errors
///
/// Fails if no response arrives within 5 s.
pub async fn probe_authorization(
    url: &str,
    stream: TlsStream,
) -> Result<GatewayResponse, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    timeout(timeouts::HANDSHAKE, send_probe_request(&gateway, stream))
        .await
        .map_err(|_| DialError::Timeout {
            step: "gateway request",
            after: timeouts::HANDSHAKE,
        })?
}

async fn send_probe_request(
    gateway: &TunnelUrl,
    stream: TlsStream,
) -> Result<GatewayResponse, DialError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|source| gateway.http_error(source))?;
    let request = gateway.build_request(&[(header::CONNECTION, "close")])?;

    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|source| gateway.http_error(source))?;
        Ok(read_probe_response(response).await)
    };
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        response = &mut exchange => response,
        // The connection has passed the response, or its error, to `exchange`.
        _ = connection => exchange.await,
    }
}

async fn read_probe_response(response: Response<Incoming>) -> GatewayResponse {
    let reason = header_text(&response, REASON_HEADER);
    let date = header_text(&response, header::DATE.as_str());
    let status = response.status().as_u16();
    GatewayResponse {
        status,
        reason,
        text: read_body_text(response.into_body()).await,
        date,
    }
}

fn header_text(response: &Response<Incoming>, name: &str) -> Option<String> {
    Some(response.headers().get(name)?.to_str().ok()?.to_owned())
}
