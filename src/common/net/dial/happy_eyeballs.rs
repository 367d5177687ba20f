//! Happy Eyeballs (RFC 8305): races connection attempts to a host's addresses.

use std::{io, net::SocketAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{net::TcpStream, time::sleep};

/// Delay before the next address is tried in parallel (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that succeeds. Attempts start in order, 250 ms apart or as soon as
/// an earlier one fails. There is no overall timeout.
///
/// # Errors
///
/// Returns the most specific error if all attempts fail.
pub async fn connect_first(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    connect_first_with(addresses, TcpStream::connect).await
}

/// Like [`connect_first`], but makes each attempt with `connect`.
///
/// # Errors
///
/// Returns the most specific error if all attempts fail.
pub async fn connect_first_with<F: Future<Output = io::Result<TcpStream>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<TcpStream> {
    if let [address] = addresses[..] {
        // There is nothing to race.
        return connect(address).await;
    }

    let mut remaining = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut best_error: Option<io::Error> = None;
    loop {
        match remaining.next() {
            Some(address) => attempts.push(connect(address)),
            None if attempts.is_empty() => break,
            None => {}
        }

        // A failure starts the next attempt at once, without waiting for the delay (RFC 8305,
        // section 5).
        let is_last = remaining.len() == 0;
        tokio::select! {
            Some(result) = attempts.next() => match result {
                Ok(socket) => return Ok(socket),
                Err(error) => best_error = Some(more_specific_error(best_error, error)),
            },
            () = sleep(ATTEMPT_DELAY), if !is_last => {}
        }
    }

    Err(best_error.unwrap_or_else(|| io::Error::other("no address to connect to")))
}

/// Alternates IPv6 and IPv4 addresses, starting with the family of the first (RFC 8305, section 4).
pub(super) fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == first_is_v6);
    let mut second = second.into_iter();
    let mut interleaved = Vec::new();
    for address in first {
        interleaved.push(address);
        interleaved.extend(second.next());
    }
    interleaved.extend(second);
    interleaved
}

/// Prefers "connection refused", which proves that the host exists, over errors such as "no route
/// to host".
fn more_specific_error(earlier: Option<io::Error>, later: io::Error) -> io::Error {
    match earlier {
        Some(earlier) if earlier.kind() == io::ErrorKind::ConnectionRefused => earlier,
        _ => later,
    }
}
