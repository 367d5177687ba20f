//! The client side of establishing a tunnel: TCP, TLS 1.3 and the WebSocket upgrade (RFC 6455,
//! section 4.1).
//!
//! Every connection to a gateway is opened here, by agents, the CLI and peer gateways alike:
//!
//! ```text
//! Connector (direct or proxy) ─▶ for wss://, TLS and a WebSocket ─▶ TLS 1.3 ─▶ tunnel upgrade, or gRPC
//! ```

use std::{io, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::{
    Request, StatusCode, Uri,
    client::conn::http1,
    header::{self, HeaderMap, HeaderName},
};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::{ServerName, TrustAnchor};
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::timeout};
use warren_core::timeouts;
use warren_net::{
    dial::{Connector, DialError},
    tls::{TlsFailure, TlsStream, middlebox_client_config},
    transport::Transport,
};

use crate::{
    accept_websocket,
    websocket::{WebSocketSide, accept_key},
};

pub mod congestion_control;
mod diagnostic_steps;
mod grpc_channel;
mod response;
#[cfg(test)]
mod tests;
pub mod websocket_transport;

pub use diagnostic_steps::{GatewayResponse, probe_authorization, probe_tls, probe_websocket};
pub use grpc_channel::GatewayChannel;

/// The upgrade requires HTTP/1.1, and the gateway's port would otherwise negotiate HTTP/2.
const UPGRADE_ALPN: &[u8] = b"http/1.1";
const GRPC_ALPN: &[u8] = b"h2";
/// Longer than a tunnel waits on the slowest path, so that its pings decide.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(40);
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(10))
    .with_interval(Duration::from_secs(5));
/// Limits the unsent bytes in the kernel's buffer, which a ping or keystroke would have to wait
/// behind.
#[cfg(target_os = "linux")]
pub(crate) const NOTSENT_LOWAT: u32 = 128 * 1024;

/// An upgraded stream that is ready for a tunnel, with any bytes that were already read from it.
#[derive(Debug)]
pub struct DialedStream {
    pub stream: TlsStream,
    pub read_buf: Bytes,
}

/// The TLS settings for a connection to a gateway.
#[derive(Debug, Clone)]
pub struct DialTls {
    gateway: Arc<ClientConfig>,
    /// Set only if `gateway` is safe to use inside a WebSocket.
    load_balancer_cas: Option<Arc<[TrustAnchor<'static>]>>,
}

impl DialTls {
    /// Creates the settings for a `wss://` URL. The outer connection trusts the system trust store
    /// and `load_balancer_cas`. `gateway` must trust only Warren's CA, or the load balancer could
    /// impersonate the gateway.
    pub fn for_websocket(
        gateway: Arc<ClientConfig>,
        load_balancer_cas: Vec<TrustAnchor<'static>>,
    ) -> Self {
        Self {
            gateway,
            load_balancer_cas: Some(load_balancer_cas.into()),
        }
    }
}

/// The settings for an `https://` URL.
impl From<Arc<ClientConfig>> for DialTls {
    fn from(gateway: Arc<ClientConfig>) -> Self {
        Self {
            gateway,
            load_balancer_cas: None,
        }
    }
}

/// Connects to the gateway at `url` and negotiates HTTP/2. Wrap the channel in a
/// [`GatewayChannel`].
///
/// # Errors
///
/// Fails if the URL is invalid, if any step fails or times out, or if the server does not support
/// HTTP/2.
pub async fn dial_grpc(
    url: &str,
    tls: DialTls,
    connector: &dyn Connector,
) -> Result<TlsStream, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    let stream = connect_tls(&gateway, gateway.server_name()?, tls, connector, GRPC_ALPN).await?;
    if stream.alpn_protocol() != Some(GRPC_ALPN) {
        return Err(DialError::NoHttp2 { host: gateway.host });
    }
    Ok(stream)
}

/// Dials the gateway at `https://host[:port][/prefix]` and upgrades `prefix/tunnel`. Takes at most
/// 15 s, or 25 s through a proxy, plus up to 15 s for DNS. With `wss://`, does the same inside a
/// [WebSocket](websocket_transport), which takes up to 10 s more.
///
/// # Errors
///
/// Fails if the URL is invalid, if any step fails or times out, or if the gateway rejects the
/// request.
pub async fn dial(
    url: &str,
    tls: impl Into<DialTls>,
    connector: &dyn Connector,
) -> Result<DialedStream, DialError> {
    dial_with_headers(url, tls, connector, HeaderMap::new()).await
}

/// Like [`dial`], with additional headers in the upgrade request.
///
/// # Errors
///
/// Fails like [`dial`].
pub async fn dial_with_headers(
    url: &str,
    tls: impl Into<DialTls>,
    connector: &dyn Connector,
    headers: HeaderMap,
) -> Result<DialedStream, DialError> {
    let name = TunnelUrl::parse(url)?.server_name()?;
    dial_with_server_name(url, name, tls, connector, headers).await
}

/// Like [`dial_with_headers`], but verifies the certificate against `name` instead of the URL's
/// host.
///
/// # Errors
///
/// Fails like [`dial`].
pub async fn dial_with_server_name(
    url: &str,
    name: ServerName<'static>,
    tls: impl Into<DialTls>,
    connector: &dyn Connector,
    headers: HeaderMap,
) -> Result<DialedStream, DialError> {
    let gateway = TunnelUrl::parse(url)?;
    let stream = connect_tls(&gateway, name, tls.into(), connector, UPGRADE_ALPN).await?;
    Box::pin(request_upgrade(&gateway, headers, stream)).await
}

async fn connect_tls(
    gateway: &TunnelUrl,
    name: ServerName<'static>,
    tls: DialTls,
    connector: &dyn Connector,
    alpn: &[u8],
) -> Result<TlsStream, DialError> {
    let transport = connector.connect(&gateway.host, gateway.port).await?;
    configure_socket(transport.socket()).map_err(|source| DialError::Connect {
        address: gateway.authority.clone(),
        source,
    })?;
    let transport = Box::pin(open_websocket(gateway, &tls, transport)).await?;
    Box::pin(tls_handshake(gateway, name, tls.gateway, transport, alpn)).await
}

/// Opens the outer WebSocket of a `wss://` URL. For other URLs, returns `transport` as is.
async fn open_websocket(
    gateway: &TunnelUrl,
    tls: &DialTls,
    transport: Transport,
) -> Result<Transport, DialError> {
    let Some(path) = gateway.websocket_path.clone() else {
        return Ok(transport);
    };
    let Some(cas) = &tls.load_balancer_cas else {
        return Err(DialError::Url {
            url: format!("wss://{}", gateway.authority),
        });
    };

    let outer = TunnelUrl {
        path,
        ..gateway.clone()
    };
    connect_websocket(&outer, cas, transport)
        .await
        .map_err(|error| DialError::WebSocket(Box::new(error)))
}

/// Runs the TLS handshake with the load balancer at `outer`, and upgrades the connection.
async fn connect_websocket(
    outer: &TunnelUrl,
    cas: &[TrustAnchor<'static>],
    transport: Transport,
) -> Result<Transport, DialError> {
    let config = middlebox_client_config(cas)
        .await
        .map_err(|_| DialError::Tls {
            host: outer.host.clone(),
            failure: TlsFailure::UnknownIssuer,
        })?;
    let stream = tls_handshake(
        outer,
        outer.server_name()?,
        Arc::new(config),
        transport,
        UPGRADE_ALPN,
    )
    .await?;

    // The load balancer reads this request, so it must not carry a token.
    let DialedStream { stream, read_buf } =
        request_upgrade(outer, HeaderMap::new(), stream).await?;
    websocket_transport::open(stream, &read_buf, WebSocketSide::Client).map_err(|_| {
        DialError::NotAGateway {
            host: outer.host.clone(),
        }
    })
}

/// Sets a tunnel's socket options: `TCP_NODELAY` and keepalive, and on Linux `TCP_NOTSENT_LOWAT`
/// and a 40 s `TCP_USER_TIMEOUT`.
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

#[derive(Clone)]
struct TunnelUrl {
    host: String,
    port: u16,
    /// The host and optional port as written in the URL. Used for the `Host` header and in errors.
    authority: String,
    /// The path of the tunnel endpoint.
    path: String,
    /// The path of the outer WebSocket, if the scheme is `wss`.
    websocket_path: Option<String>,
}

impl TunnelUrl {
    fn server_name(&self) -> Result<ServerName<'static>, DialError> {
        ServerName::try_from(self.host.clone()).map_err(|_| DialError::Url {
            url: format!("https://{}", self.authority),
        })
    }

    fn build_request(
        &self,
        headers: &[(HeaderName, &str)],
    ) -> Result<Request<Empty<Bytes>>, DialError> {
        let mut request = Request::get(&self.path)
            .header(header::HOST, &self.authority)
            // Web application firewalls block requests without one.
            .header(header::USER_AGENT, "warren");
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        request.body(Empty::new()).map_err(|_| DialError::Url {
            url: format!("https://{}{}", self.authority, self.path),
        })
    }

    fn parse(url: &str) -> Result<Self, DialError> {
        let uri: Uri = url.parse().map_err(|_| Self::invalid(url))?;
        if !matches!(uri.scheme_str(), Some("https" | "wss")) {
            return Err(Self::invalid(url));
        }

        let authority = uri.authority().ok_or_else(|| Self::invalid(url))?;
        let host = authority
            .host()
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        if host.is_empty() || authority.as_str().contains('@') {
            return Err(Self::invalid(url));
        }

        let prefix = uri.path().trim_end_matches('/');
        let websocket_path = match uri.scheme_str() {
            Some("wss") => Some(format!("{prefix}{}", websocket_transport::PATH)),
            _ => None,
        };
        Ok(Self {
            host,
            port: authority.port_u16().unwrap_or(443),
            authority: authority.to_string(),
            path: format!("{prefix}{}", accept_websocket::PATH),
            websocket_path,
        })
    }

    fn invalid(url: &str) -> DialError {
        DialError::Url {
            url: url.to_owned(),
        }
    }

    /// Converts the error of an HTTP exchange with this host.
    fn http_error(&self, source: hyper::Error) -> DialError {
        DialError::from_upgrade_error(&self.host, source)
    }
}

async fn tls_handshake(
    gateway: &TunnelUrl,
    name: ServerName<'static>,
    tls: Arc<ClientConfig>,
    socket: Transport,
    alpn: &[u8],
) -> Result<TlsStream, DialError> {
    let mut tls = Arc::unwrap_or_clone(tls);
    tls.alpn_protocols = vec![alpn.to_vec()];
    let tls_handshake = TlsStream::connect(Arc::new(tls), name, socket);
    match timeout(timeouts::HANDSHAKE, tls_handshake).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(source)) => Err(DialError::from_tls_error(&gateway.host, &source)),
        Err(_) => Err(DialError::Timeout {
            step: "TLS handshake",
            after: timeouts::HANDSHAKE,
        }),
    }
}

/// Sends the upgrade request with additional `headers`, and takes the stream back from hyper.
async fn request_upgrade(
    gateway: &TunnelUrl,
    headers: HeaderMap,
    stream: TlsStream,
) -> Result<DialedStream, DialError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|source| gateway.http_error(source))?;

    let key = BASE64_STANDARD.encode(rand::random::<[u8; 16]>());
    let mut request = gateway.build_request(&[
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_VERSION, "13"),
        (header::SEC_WEBSOCKET_KEY, &key),
    ])?;
    request.headers_mut().extend(headers);

    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|source| gateway.http_error(source))?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(response::read_rejection(response).await);
        }
        if response.headers().get(header::SEC_WEBSOCKET_ACCEPT) != Some(&accept_key(key.as_bytes()))
        {
            return Err(DialError::NotAGateway {
                host: gateway.host.clone(),
            });
        }
        hyper::upgrade::on(response)
            .await
            .map_err(|source| gateway.http_error(source))
    };

    let mut exchange = std::pin::pin!(exchange);
    let upgraded = timeout(timeouts::HANDSHAKE, async {
        tokio::select! {
            upgraded = &mut exchange => upgraded,
            // The connection has passed the stream, or its error, to `exchange`.
            _ = connection.with_upgrades() => exchange.await,
        }
    });
    let upgraded = upgraded.await.map_err(|_| DialError::Timeout {
        step: "WebSocket upgrade",
        after: timeouts::HANDSHAKE,
    })??;

    let parts = upgraded
        .downcast::<TokioIo<TlsStream>>()
        .expect("the upgraded stream has the type passed to the handshake");
    Ok(DialedStream {
        stream: parts.io.into_inner(),
        read_buf: parts.read_buf,
    })
}
