//! Recognizes the TCP health check of a load balancer: a connection that is closed at once, without
//! data.

use std::{
    io,
    time::{Duration, Instant},
};

use tokio::net::TcpStream;

/// How soon after it has connected a health check closes. A client that gives up on a target waits
/// longer.
pub(crate) const TCP_CHECK_WINDOW: Duration = Duration::from_millis(250);

/// Waits for the client's first byte or its close, and returns whether the client only checked the
/// port. Consumes no data, and has no timeout.
///
/// # Errors
///
/// Fails if the client has reset the connection. Later reads no longer report that.
pub(crate) async fn is_tcp_check(socket: &TcpStream) -> io::Result<bool> {
    let started = Instant::now();
    Ok(socket.peek(&mut [0]).await? == 0 && started.elapsed() <= TCP_CHECK_WINDOW)
}
