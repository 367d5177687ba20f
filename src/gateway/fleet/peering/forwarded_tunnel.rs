//! Forwards the tunnel of an agent or a caller to the peer gateway that it asks for.
//!
//! ```text
//! client ══ TLS ══▶ load balancer ══▶ this gateway ══ mTLS ══▶ the gateway that holds the client's sessions
//! ```
//! This gateway repeats the upgrade request and then copies bytes. The peer authorizes the client
//! as if it had connected directly.

use std::{
    error::Error,
    io,
    net::SocketAddr,
    pin::pin,
    time::{Duration, SystemTime},
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Request, Response, header},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::future::Either;
use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split},
    time::timeout,
};
use tracing::debug;
use warren_core::{group::instance::INSTANCE_HEADER, id::GatewayId};
use warren_identity::{IdentityError, PeerIdentity};
use warren_net::{dial::DialError, tls::TlsStream};
use warren_tunnel::{
    accept_websocket::{self, PendingUpgrade, UpgradeError},
    dial::{DialedStream, configure_socket, congestion_control::select_bbr},
    replica::{GENERATION_HEADER, is_gateway_down},
};

use super::{PeerGateways, dialer::dial_peer};
use crate::client::info::ClientInfo;

const ADDRESS_HEADER: &str = "warren-client-address";
/// Carries the agent's certificate, as DER in base64.
const CERTIFICATE_HEADER: &str = "warren-client-certificate";
/// Buffer size for each direction, in bytes.
const BUFFER_SIZE: usize = 64 << 10;

/// Why a tunnel could not be forwarded.
#[derive(Debug, Error)]
pub enum ForwardTunnelError {
    /// Clients give up their sessions on this, so it is never a guess.
    #[error("the gateway is not running")]
    NotRunning,
    #[error("the gateway's address is not known")]
    NoAddress,
    #[error("timed out connecting to the gateway")]
    Timeout,
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

/// Forwards the tunnel request of an authenticated client to `gateway`, or to this gateway's
/// `predecessor`. Returns the response for the client, and a future that copies the tunnel's
/// bytes until it closes. The peer's tunnel limits bound these.
pub async fn forward_tunnel<B>(
    peers: &PeerGateways,
    gateway: GatewayId,
    predecessor: Option<u32>,
    request: &mut Request<B>,
    address: SocketAddr,
    certificate: Option<&CertificateDer<'static>>,
) -> Result<(Response<Body>, impl Future<Output = ()> + use<B>), ForwardTunnelError> {
    if peers.is_down(gateway) {
        return Err(ForwardTunnelError::NotRunning);
    }

    let url = match predecessor {
        Some(generation) => peers.predecessor_url(generation),
        None => peers.inner.directory.read().address(gateway),
    };
    let (Some(url), Some(outbound)) = (url, peers.inner.outbound.get()) else {
        return Err(ForwardTunnelError::NoAddress);
    };

    let headers = forwarded_headers(request.headers(), address, certificate);
    let dialed = timeout(
        peers.inner.timeouts.forward_dial,
        Box::pin(dial_peer(gateway, &url, &outbound.tls, headers)),
    )
    .await;
    let peer = match dialed.map_err(|_| ForwardTunnelError::Timeout)? {
        Err(error) if is_gateway_down(&error) => return Err(ForwardTunnelError::NotRunning),
        dialed => dialed?,
    };

    let (response, upgrading) = accept_websocket::upgrade(request)?;
    let bbr = outbound.bbr;
    let close_timeout = peers.inner.timeouts.forward_close;
    let copying = async move {
        if let Err(error) = Box::pin(copy_tunnel(upgrading, peer, bbr, close_timeout)).await {
            debug!(%gateway, remote_addr = %address, error = &*error, "forwarded tunnel failed");
        }
    };
    Ok((response, copying))
}

/// Returns the client that a peer gateway's request speaks for and its certificate, or `None` if
/// the request is the peer's own.
pub fn forwarded_client(
    headers: &HeaderMap,
    peer: &ClientInfo,
) -> Option<(ClientInfo, Option<CertificateDer<'static>>)> {
    let address = headers.get(ADDRESS_HEADER)?.to_str().ok()?.parse().ok()?;
    let certificate = headers
        .get(CERTIFICATE_HEADER)
        .and_then(|value| BASE64_STANDARD.decode(value).ok());
    let identity = match &certificate {
        Some(der) => PeerIdentity::from_leaf(der, SystemTime::now()),
        None => Err(IdentityError::NoCertificate),
    };
    Some((
        ClientInfo {
            address,
            identity,
            ..peer.clone()
        },
        certificate.map(CertificateDer::from),
    ))
}

/// Copies only the client's credentials and its choice of process, so that it cannot set the
/// headers that the peer trusts.
fn forwarded_headers(
    original: &HeaderMap,
    address: SocketAddr,
    certificate: Option<&CertificateDer<'static>>,
) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in original {
        let is_credential = name == header::AUTHORIZATION || name == header::PROXY_AUTHORIZATION;
        if is_credential || name == INSTANCE_HEADER || name == GENERATION_HEADER {
            headers.append(name, value.clone());
        }
    }

    if let Ok(value) = HeaderValue::try_from(address.to_string()) {
        headers.insert(ADDRESS_HEADER, value);
    }
    if let Some(der) = certificate
        && let Ok(value) = HeaderValue::try_from(BASE64_STANDARD.encode(der))
    {
        headers.insert(CERTIFICATE_HEADER, value);
    }
    headers
}

/// Copies both directions until either ends. The tunnel's own pings detect an end that has gone
/// silent.
async fn copy_tunnel(
    upgrading: PendingUpgrade,
    peer: DialedStream,
    bbr: bool,
    close_timeout: Duration,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let client = upgrading.into_stream::<TlsStream>().await?;
    let socket = client.stream.socket();
    configure_socket(socket)?;
    // This socket crosses the WAN, and the peer's does not. Without BBR, the tunnel is only slower.
    if bbr && !socket.peer_addr()?.ip().to_canonical().is_loopback() {
        let _ = select_bbr(socket);
    }

    let (from_client, to_client) = split(client.stream);
    let (from_peer, to_peer) = split(peer.stream);
    let mut inbound = pin!(copy_direction(client.read_buf, from_client, to_peer));
    let mut outbound = pin!(copy_direction(peer.read_buf, from_peer, to_client));
    let (copied, other) = tokio::select! {
        copied = inbound.as_mut() => (copied, Either::Left(outbound)),
        copied = outbound.as_mut() => (copied, Either::Right(inbound)),
    };

    // Closing a socket with unread data resets it, which could discard the tunnel's close frame.
    drop(timeout(close_timeout, other).await);
    Ok(copied?)
}

async fn copy_direction(
    already_read: Bytes,
    from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut from = AsyncReadExt::chain(&already_read[..], from);
    let mut buffer = vec![0; BUFFER_SIZE];
    let ended = loop {
        match from.read(&mut buffer).await {
            Ok(count @ 1..) => to.write_all(&buffer[..count]).await?,
            ended => break ended.map(drop),
        }
        to.flush().await?;
    };
    ended.and(to.shutdown().await)
}
