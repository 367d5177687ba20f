//! Learns a client's address from a trusted load balancer, by the PROXY protocol or
//! `X-Forwarded-For`.
//!
//! The address is replaced before anything else sees the connection or request, so every limit,
//! allow list and record uses it. A trusted proxy may omit the PROXY header, because HTTP proxies
//! and peer gateways often share its network.

use std::{io, net::SocketAddr, time::Duration};

use axum::http::{HeaderMap, HeaderValue};
use thiserror::Error;
use tokio::{
    io::{AsyncReadExt, copy, sink},
    net::TcpStream,
    time::{Instant, sleep, timeout, timeout_at},
};
use warren_core::net::trusted_proxies::{
    TrustedProxies,
    proxy_header::{self, MAX_PARSED_LEN, ParsedHeader, ProxySource},
};
use warren_net::{preauth_pool::Ticket, sampled};

use crate::metrics::count_rejected_request;

/// Timeout for a whole PROXY header.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a resource port waits for a trusted proxy's first byte. A client that is still silent
/// then is waiting for the server to speak. Covers the retransmission of a lost header.
pub const TRUSTED_SILENCE: Duration = Duration::from_millis(500);
/// The same for any other address, from which a header is only looked for in order to refuse it.
pub const UNTRUSTED_SILENCE: Duration = Duration::from_millis(25);
/// A socket that holds part of a header stays readable, so the rest must be polled for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a connection's PROXY header was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum ProxyHeaderError {
    #[error("the sender is not in trusted_proxies; if it is your load balancer, add it")]
    Untrusted,
    #[error("the header is invalid or incomplete")]
    Invalid,
}

/// What a connection from a trusted proxy turns out to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyConnection {
    /// Its header names this client.
    ForClient(SocketAddr),
    /// The sender is the client: there is no header, or one that names no other client.
    Direct,
    /// A header without a request after it.
    HealthCheck,
    Closed,
}

impl ProxyConnection {
    /// Returns the client to serve, if there is one.
    const fn client(self, sender: SocketAddr) -> Option<SocketAddr> {
        match self {
            Self::ForClient(client) => Some(client),
            Self::Direct => Some(sender),
            Self::HealthCheck | Self::Closed => None,
        }
    }
}

impl ProxyHeaderError {
    /// Counts and logs the refusal of a connection from `sender`.
    pub(crate) fn report(self, sender: SocketAddr) {
        count_rejected_request(match self {
            Self::Untrusted => "proxy_header_untrusted",
            Self::Invalid => "proxy_header_invalid",
        });
        sampled!(warn, remote_addr = %sender, error = %self, "PROXY protocol header refused");
    }
}

/// Discards the PROXY header of a trusted proxy and refuses any other, on a port that has no use
/// for the client's address. Returns whether the connection is to be served.
pub async fn skip_proxy_header(
    socket: &mut TcpStream,
    sender: SocketAddr,
    trusted: &TrustedProxies,
) -> bool {
    if !trusted.contains(sender.ip()) {
        return matches!(
            timeout(HEADER_TIMEOUT, peek_first_byte(socket, sender)).await,
            Ok(Ok(_))
        );
    }
    read_trusted_client(socket, sender, HEADER_TIMEOUT)
        .await
        .is_some()
}

/// Returns the client of a request that `sender` has sent.
pub fn request_address(
    trusted: &TrustedProxies,
    sender: SocketAddr,
    headers: &HeaderMap,
) -> SocketAddr {
    trusted.client_address(
        sender,
        headers
            .get_all("x-forwarded-for")
            .into_iter()
            .map(HeaderValue::as_bytes),
    )
}

/// Waits for a connection's first byte without consuming it. Returns `None` at the end of the
/// stream.
///
/// # Errors
///
/// Fails if the connection does, or starts with a PROXY header. That is reported here, and the
/// error looks like a disconnect, so that the caller does not count it again.
pub async fn peek_first_byte(socket: &TcpStream, sender: SocketAddr) -> io::Result<Option<u8>> {
    let mut first = [0; 16];
    let count = socket.peek(&mut first).await?;
    if proxy_header::parse(&first[..count]).has_signature() {
        ProxyHeaderError::Untrusted.report(sender);
        return Err(io::ErrorKind::ConnectionAborted.into());
    }
    Ok((count > 0).then_some(first[0]))
}

/// Consumes the PROXY header of a connection from `sender`, if it has one, and returns the client's
/// address. A connection that sends nothing for `silence` has no header.
///
/// Returns `None` if the connection must be closed: it was refused, evicted, or only a health
/// check.
pub async fn read_client_address(
    socket: &mut TcpStream,
    sender: SocketAddr,
    trusted: &TrustedProxies,
    silence: Duration,
    mut ticket: Ticket,
) -> Option<SocketAddr> {
    let reading = async {
        if trusted.contains(sender.ip()) {
            return read_trusted_client(socket, sender, silence).await;
        }
        match timeout(silence, peek_first_byte(socket, sender)).await {
            // It has failed, or has sent a header that it may not send.
            Ok(Err(_)) => None,
            Ok(Ok(_)) | Err(_) => Some(sender),
        }
    };

    tokio::select! {
        client = reading => client,
        () = ticket.evicted() => {
            count_rejected_request("handshake_evicted");
            None
        }
    }
}

/// Returns the client to serve, if there is one. Reports an invalid header.
async fn read_trusted_client(
    socket: &mut TcpStream,
    sender: SocketAddr,
    silence: Duration,
) -> Option<SocketAddr> {
    let connection = read_trusted_header(socket, sender, silence).await;
    let connection = connection.inspect_err(|error| error.report(sender)).ok()?;
    connection.client(sender)
}

async fn read_trusted_header(
    socket: &mut TcpStream,
    sender: SocketAddr,
    silence: Duration,
) -> Result<ProxyConnection, ProxyHeaderError> {
    let started = Instant::now();
    let mut first = [0; MAX_PARSED_LEN];
    let deadline = started + HEADER_TIMEOUT;

    let (len, source) = loop {
        let count = match timeout(silence, socket.peek(&mut first)).await {
            Ok(Ok(0) | Err(_)) => return Ok(ProxyConnection::Closed),
            Ok(Ok(count)) => count,
            Err(_) => return Ok(ProxyConnection::Direct),
        };
        match proxy_header::parse(&first[..count]) {
            ParsedHeader::Complete { len, source } => break (len, source),
            ParsedHeader::Undecided if started.elapsed() < silence => sleep(POLL_INTERVAL).await,
            ParsedHeader::Incomplete if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            ParsedHeader::Absent | ParsedHeader::Undecided => return Ok(ProxyConnection::Direct),
            ParsedHeader::Incomplete | ParsedHeader::Invalid => {
                return Err(ProxyHeaderError::Invalid);
            }
        }
    };

    // So far the header has only been peeked at. Whatever follows it must stay in the socket.
    match timeout_at(
        deadline,
        copy(&mut (&mut *socket).take(len as u64), &mut sink()),
    )
    .await
    {
        Ok(Ok(copied)) if copied == len as u64 => {}
        Ok(Err(_)) => return Ok(ProxyConnection::Closed),
        Ok(Ok(_)) | Err(_) => return Err(ProxyHeaderError::Invalid),
    }

    let wait = match source {
        // Version 1 has no LOCAL command, so a health check names the proxy's own socket instead.
        ProxySource::Client(client) if client != sender => {
            return Ok(ProxyConnection::ForClient(client));
        }
        ProxySource::Unknown => silence,
        ProxySource::Client(_) | ProxySource::Local => HEADER_TIMEOUT,
    };

    // A health check is served only if it sends a request.
    let is_served = match timeout(wait, socket.peek(&mut [0])).await {
        Ok(peeked) => matches!(peeked, Ok(1)),
        Err(_) => source == ProxySource::Unknown,
    };
    if is_served {
        Ok(ProxyConnection::Direct)
    } else {
        Ok(ProxyConnection::HealthCheck)
    }
}
