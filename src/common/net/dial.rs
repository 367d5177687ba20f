//! Outbound TCP connections: name resolution, Happy Eyeballs (RFC 8305) and proxies.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::LazyLock,
    time::Duration,
};

use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use crate::transport::Transport;

mod background_dns_lookup;
mod error;
mod happy_eyeballs;
mod last_good_answers;
mod middlebox_response;
mod proxy;
pub mod proxy_env;
#[cfg(test)]
mod tests;

pub use background_dns_lookup::{Resolver, export_dns_answers, inherit_dns_answers, system_lookup};
pub use error::DialError;
pub use happy_eyeballs::{connect_first, connect_first_with};
pub use last_good_answers::ExportedAnswer;
pub use middlebox_response::MiddleboxResponse;
pub use proxy::{Proxy, ProxyError, ProxyFailure, ProxyUrlError, ViaProxy};

/// Timeout for a DNS lookup. The system resolver waits 5 s for each unresponsive name server.
const DNS_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for connecting to a host, across all of its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of addresses tried for one name.
const MAX_ADDRESSES: usize = 16;

/// The process-wide resolver for gateway and proxy names. Because it is shared, a retry can use the
/// result of a slow lookup that an earlier attempt started.
static RESOLVER: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(16));

/// A connection attempt.
pub type ConnectFuture<'a> =
    Pin<Box<dyn Future<Output = Result<Transport, DialError>> + Send + 'a>>;

/// Opens connections, directly ([`Direct`]) or through a proxy ([`ViaProxy`]).
pub trait Connector: std::fmt::Debug + Send + Sync {
    /// Connects to a host name or IP address. Implementations must enforce their own timeout.
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> ConnectFuture<'a>;
}

/// Connects without a proxy, racing the host's addresses. The timeouts are 15 s for DNS and 5 s to
/// connect.
#[derive(Debug, Clone, Copy, Default)]
pub struct Direct;

impl Connector for Direct {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> ConnectFuture<'a> {
        Box::pin(async move {
            let addresses = resolve_with_timeout(host, port).await?;

            timeout(CONNECT_TIMEOUT, connect_any(host, port, addresses))
                .await
                .map_err(|_| DialError::Timeout {
                    step: "connecting",
                    after: CONNECT_TIMEOUT,
                })?
                .map(Transport::Tcp)
        })
    }
}

/// Resolves the host name of a gateway or proxy with the process-wide [`Resolver`]. The caller
/// must enforce `timeout`.
///
/// # Errors
///
/// Fails if the lookup fails or returns no address.
pub async fn resolve_host(host: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    RESOLVER.resolve(host, Instant::now() + timeout).await
}

async fn resolve_with_timeout(host: &str, port: u16) -> Result<Vec<SocketAddr>, DialError> {
    let resolved = timeout(DNS_TIMEOUT, resolve_host(host, DNS_TIMEOUT))
        .await
        .map_err(|_| DialError::Timeout {
            step: "DNS lookup",
            after: DNS_TIMEOUT,
        })?
        .map_err(|source| DialError::Dns {
            host: host.to_owned(),
            source,
        })?;

    Ok(resolved
        .into_iter()
        .take(MAX_ADDRESSES)
        .map(|ip| SocketAddr::new(ip, port))
        .collect())
}

async fn connect_any(
    host: &str,
    port: u16,
    addresses: Vec<SocketAddr>,
) -> Result<TcpStream, DialError> {
    // Errors name the IP address if there is only one, and the host otherwise.
    let address = if let [only] = *addresses {
        only.to_string()
    } else {
        format!("{host}:{port}")
    };
    connect_first(happy_eyeballs::interleave_families(addresses))
        .await
        .map_err(|source| DialError::from_connect_error(address, source))
}
