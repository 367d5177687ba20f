//! The client side of establishing a tunnel: TCP, TLS 1.3 and the WebSocket upgrade (RFC 6455, section 4.1).

use std::{io, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{
    Request, Response, StatusCode, Uri,
    body::Incoming,
    client::conn::http1,
    header::{self, HeaderMap},
};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::timeout};
use warren_net::{
    dial::{Connector, DialError},
    tls::TlsStream,
};

use crate::{accept_websocket, websocket::accept_key};

mod diagnostic_steps;
#[cfg(test)]
mod tests;

pub use diagnostic_steps::{GatewayResponse, probe_authorization, probe_tls};

/// Timeout for the TLS handshake, and separately for the upgrade.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a rejection's response body, in bytes.
const MAX_REJECTION_BODY_SIZE: usize = 4 * 1024;
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(10)).with_interval(Duration::from_secs(5));
/// Limits the unsent bytes in the kernel's buffer, which a ping or keystroke would have to wait behind.
#[cfg(target_os = "linux")]
const NOTSENT_LOWAT: u32 = 128 * 1024;

/// An upgraded stream that is ready for a tunnel, with any bytes that were already read from it.
#[derive(Debug)]
pub struct DialedStream {
    pub stream: TlsStream,
    pub read_buf: Bytes,
}

/// Dials the gateway at `https://host[:port][/prefix]` and upgrades `prefix/tunnel`. Takes at most 15 s, or
/// 25 s through a proxy, plus up to 15 s for DNS.
///
/// # Errors
///
/// Fails if the URL is invalid, if any step fails or times out, or if the gateway rejects the request.
pub async fn dial(
    url: &str,
    tls: Arc<ClientConfig>,
    connector: &dyn Connector,
) -> Result<DialedStream, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    connect_and_upgrade(&gateway, gateway.server_name()?, tls, connector).await
}

/// Like [`dial`], with additional headers in the upgrade request.
///
/// # Errors
///
/// Fails like [`dial`].
pub async fn dial_with_headers(
    url: &str,
    tls: Arc<ClientConfig>,
    connector: &dyn Connector,
    headers: HeaderMap,
) -> Result<DialedStream, DialError> {
    let gateway = TunnelUrl { headers, ..TunnelUrl::parse(url)? };
    connect_and_upgrade(&gateway, gateway.server_name()?, tls, connector).await
}

/// Like [`dial_with_headers`], but verifies the certificate against `name` instead of the URL's host.
///
/// # Errors
///
/// Fails like [`dial`].
pub async fn dial_with_server_name(
    url: &str,
    name: ServerName<'static>,
    tls: Arc<ClientConfig>,
    connector: &dyn Connector,
    headers: HeaderMap,
) -> Result<DialedStream, DialError> {
    connect_and_upgrade(&TunnelUrl { headers, ..TunnelUrl::parse(url)? }, name, tls, connector).await
}

async fn connect_and_upgrade(
    gateway: &TunnelUrl,
    name: ServerName<'static>,
    tls: Arc<ClientConfig>,
    connector: &dyn Connector,
) -> Result<DialedStream, DialError> {
    let socket = connector.connect(&gateway.host, gateway.port).await?;
    configure_socket(&socket)
        .map_err(|source| DialError::Connect { address: gateway.authority.clone(), source })?;
    let stream = tls_handshake(gateway, name, tls, socket).await?;
    timeout(STEP_TIMEOUT, request_upgrade(gateway, stream))
        .await
        .map_err(|_| DialError::Timeout { step: "WebSocket upgrade", after: STEP_TIMEOUT })?
}

/// Sets a tunnel's socket options: `TCP_NODELAY` and keepalive, and on Linux `TCP_NOTSENT_LOWAT` and a 10 s
/// `TCP_USER_TIMEOUT`.
///
/// # Errors
///
/// Fails if an option cannot be set.
pub fn configure_socket(socket: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    #[cfg(target_os = "linux")]
    {
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
        socket.set_tcp_notsent_lowat(NOTSENT_LOWAT)?;
    }
    Ok(())
}

struct TunnelUrl {
    host: String,
    port: u16,
    /// The host and optional port as written in the URL. Used for the `Host` header and in errors.
    authority: String,
    path: String,
    /// Additional request headers, such as a caller's `Authorization`.
    headers: HeaderMap,
}

impl TunnelUrl {
    fn server_name(&self) -> Result<ServerName<'static>, DialError> {
        ServerName::try_from(self.host.clone())
            .map_err(|_| DialError::Url { url: format!("https://{}", self.authority) })
    }

    fn parse(url: &str) -> Result<Self, DialError> {
        let invalid_url = || DialError::Url { url: url.to_owned() };
        let uri: Uri = url.parse().map_err(|_| invalid_url())?;
        let authority =
            uri.authority().filter(|_| uri.scheme_str() == Some("https")).ok_or_else(invalid_url)?;
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        if host.is_empty() || authority.as_str().contains('@') {
            return Err(invalid_url());
        }
        let path = format!("{}{}", uri.path().trim_end_matches('/'), accept_websocket::PATH);
        Ok(Self {
            host,
            port: authority.port_u16().unwrap_or(443),
            authority: authority.to_string(),
            path,
            headers: HeaderMap::new(),
        })
    }
}

async fn tls_handshake(
    gateway: &TunnelUrl,
    name: ServerName<'static>,
    tls: Arc<ClientConfig>,
    socket: TcpStream,
) -> Result<TlsStream, DialError> {
    let mut tls = Arc::unwrap_or_clone(tls);
    // The upgrade requires HTTP/1.1, and the gateway's port would otherwise negotiate HTTP/2.
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let tls_handshake = TlsStream::connect(Arc::new(tls), name, socket);
    match timeout(STEP_TIMEOUT, tls_handshake).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(source)) => Err(DialError::from_tls_error(&gateway.host, &source)),
        Err(_) => Err(DialError::Timeout { step: "TLS handshake", after: STEP_TIMEOUT }),
    }
}

/// Sends the upgrade request and takes the stream back from hyper.
async fn request_upgrade(gateway: &TunnelUrl, stream: TlsStream) -> Result<DialedStream, DialError> {
    let upgrade_failed = |source: hyper::Error| DialError::from_upgrade_error(&gateway.host, source);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(upgrade_failed)?;
    let key = BASE64_STANDARD.encode(rand::random::<[u8; 16]>());
    let mut request = Request::get(&gateway.path)
        .header(header::HOST, &gateway.authority)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, &key)
        .body(Empty::<Bytes>::new())
        .map_err(|_| DialError::Url { url: format!("https://{}{}", gateway.authority, gateway.path) })?;
    request.headers_mut().extend(gateway.headers.clone());
    let exchange = async {
        let response = sender.send_request(request).await.map_err(upgrade_failed)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let status = response.status().as_u16();
            return Err(DialError::Rejected { status, body: read_body_text(response).await });
        }
        if response.headers().get(header::SEC_WEBSOCKET_ACCEPT) != Some(&accept_key(key.as_bytes())) {
            return Err(DialError::NotAGateway { host: gateway.host.clone() });
        }
        hyper::upgrade::on(response).await.map_err(upgrade_failed)
    };
    let mut exchange = std::pin::pin!(exchange);
    let upgraded = tokio::select! {
        upgraded = &mut exchange => upgraded?,
        // The connection has passed the stream, or its error, to `exchange`.
        _ = connection.with_upgrades() => exchange.await?,
    };
    let parts = upgraded
        .downcast::<TokioIo<TlsStream>>()
        .expect("the upgraded stream has the type passed to the handshake");
    Ok(DialedStream { stream: parts.io.into_inner(), read_buf: parts.read_buf })
}

/// Reads a response body as text. Returns an empty string if the body is unreadable or too large.
async fn read_body_text(response: Response<Incoming>) -> String {
    let body = Limited::new(response.into_body(), MAX_REJECTION_BODY_SIZE).collect().await;
    body.map(|body| String::from_utf8_lossy(&body.to_bytes()).trim().to_owned()).unwrap_or_default()
}
