//! Connecting to the first of several addresses that answers.

use std::{io, net::SocketAddr, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::{net::TcpStream, time::sleep};

/// How long one address may take before the next is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// Tries the addresses in order, each with a head start over the next. When one fails, the next is tried at
/// once. Returns the first connection, or the most useful error. Has no timeout for addresses that never
/// answer.
pub async fn connect_first(places: Vec<SocketAddr>) -> io::Result<TcpStream> {
    connect_first_by(places, TcpStream::connect).await
}

/// The same, where `connect` makes the connection to one address.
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

/// The same addresses, IPv6 and IPv4 in turns, starting with the family that the system put first. When one
/// family does not work, the second address is already of the other one.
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

/// A refusal shows that the host exists. That says more than an error without a route to it.
fn more_telling(earlier: Option<io::Error>, later: io::Error) -> io::Error {
    match earlier {
        Some(earlier) if earlier.kind() == io::ErrorKind::ConnectionRefused => earlier,
        _ => later,
    }
}
