//! The steps of [`dial`](super::dial) as separate functions, so that `warren doctor` can report which one
//! fails.
//!
//! ```text
//! Connector::connect ─▶ probe_tls ─▶ probe_authorization
//! ```
//! No tunnel is established, because it would replace one of the running agent's tunnels.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::{Request, Response, body::Incoming, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::{net::TcpStream, time::timeout};
use warren_net::tls::TlsStream;

use super::{DialError, STEP_TIMEOUT, TunnelUrl, configure_socket, read_body_text, tls_handshake};

/// The header in which a gateway sends the reason code for a rejection.
const REASON_HEADER: &str = "warren-reason";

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

/// Performs the TLS handshake on `socket`, which is connected to the gateway at `url`.
///
/// # Errors
///
/// Fails if the URL is invalid, or if the handshake fails or takes more than 5 s.
pub async fn probe_tls(url: &str, tls: Arc<ClientConfig>, socket: TcpStream) -> Result<TlsStream, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    let name = gateway.server_name()?;
    configure_socket(&socket)
        .map_err(|source| DialError::Connect { address: gateway.authority.clone(), source })?;
    tls_handshake(&gateway, name, tls, socket).await
}

/// Checks whether the gateway at `url` would accept this agent. The gateway verifies the certificate as it
/// does for a tunnel, and then rejects the request because it asks for no upgrade.
///
/// # Errors
///
/// Fails if no response arrives within 5 s.
pub async fn probe_authorization(url: &str, stream: TlsStream) -> Result<GatewayResponse, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    timeout(STEP_TIMEOUT, send_probe_request(&gateway, stream))
        .await
        .map_err(|_| DialError::Timeout { step: "gateway request", after: STEP_TIMEOUT })?
}

async fn send_probe_request(gateway: &TunnelUrl, stream: TlsStream) -> Result<GatewayResponse, DialError> {
    let request_failed = |source: hyper::Error| DialError::from_upgrade_error(&gateway.host, source);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(request_failed)?;
    let request = Request::get(&gateway.path)
        .header(header::HOST, &gateway.authority)
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|_| DialError::Url { url: format!("https://{}{}", gateway.authority, gateway.path) })?;
    let exchange =
        async { Ok(read_probe_response(sender.send_request(request).await.map_err(request_failed)?).await) };
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        response = &mut exchange => response,
        // The connection has passed the response, or its error, to `exchange`.
        _ = connection => exchange.await,
    }
}

async fn read_probe_response(response: Response<Incoming>) -> GatewayResponse {
    let header = |name: &str| Some(response.headers().get(name)?.to_str().ok()?.to_owned());
    let (reason, date) = (header(REASON_HEADER), header(header::DATE.as_str()));
    let status = response.status().as_u16();
    GatewayResponse { status, reason, text: read_body_text(response).await, date }
}
