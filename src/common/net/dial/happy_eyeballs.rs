//! Happy Eyeballs (RFC 8305): races connection attempts to a host's addresses.

use std::{io, net::SocketAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{net::TcpStream, time::sleep};

/// Delay before the next address is tried in parallel (RFC 8305, section 5).
const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the first connection that succeeds. Attempts start in order, 250 ms apart or as soon as an earlier
/// one fails. There is no overall timeout.
///
/// # Errors
///
/// Returns the most specific error if all attempts fail.
pub async fn connect_first(places: Vec<SocketAddr>) -> io::Result<TcpStream> {
    connect_first_by(places, TcpStream::connect).await
}

/// Like [`connect_first`], but makes each attempt with `connect`.
///
/// # Errors
///
/// Returns the most specific error if all attempts fail.
pub async fn connect_first_by<F: Future<Output = io::Result<TcpStream>>>(
    places: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<TcpStream> {
    if let [place] = places[..] {
        // There is nothing to race.
        return connect(place).await;
    }
    let mut waiting = places.into_iter();
    let mut running = FuturesUnordered::new();
    let mut told: Option<io::Error> = None;
    loop {
        match waiting.next() {
            Some(place) => running.push(connect(place)),
            None if running.is_empty() => break,
            None => {}
        }
        let last = waiting.len() == 0;
        tokio::select! {
            Some(ended) = running.next() => match ended {
                Ok(socket) => return Ok(socket),
                Err(error) => told = Some(more_telling(told, error)),
            },
            () = sleep(HEAD_START), if !last => {}
        }
    }
    Err(told.unwrap_or_else(|| io::Error::other("no address to connect to")))
}

/// Alternates IPv6 and IPv4 addresses, starting with the family of the first (RFC 8305, section 4).
pub(super) fn by_turns(places: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v6 = places.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        places.into_iter().partition(|place| place.is_ipv6() == first_is_v6);
    let (mut first, mut second) = (first.into_iter(), second.into_iter());
    let mut turns = Vec::new();
    loop {
        let (one, other) = (first.next(), second.next());
        if one.is_none() && other.is_none() {
            return turns;
        }
        turns.extend(one.into_iter().chain(other));
    }
}

/// Prefers "connection refused", which proves that the host exists, over errors such as "no route to host".
fn more_telling(earlier: Option<io::Error>, later: io::Error) -> io::Error {
    match earlier {
        Some(earlier) if earlier.kind() == io::ErrorKind::ConnectionRefused => earlier,
        _ => later,
    }
}
