//! Half-open TCP health checks, which the target application does not see. Load balancers use the
//! same technique.
//!
//! The final ACK of the handshake is delayed, and a reset is sent instead. The target's kernel has
//! responded, but the application never accepts a connection. A plain connect and close causes
//! problems: MySQL and MariaDB block a host after 100 connections without a login, an FTP data port
//! treats the connection as an upload, and other servers log each one.

use std::{io, net::SocketAddr, time::Duration};

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

/// Starts a TCP handshake with `address` but withholds the final ACK, so that the application never
/// sees the connection. Drop the returned stream without using it.
///
/// Only Linux can withhold the ACK. On other systems, the application sees a connection that is
/// reset.
pub(super) async fn connect_half_open(
    socket: TcpSocket,
    address: SocketAddr,
) -> io::Result<TcpStream> {
    let options = SockRef::from(&socket);
    options.set_linger(Some(Duration::ZERO))?;
    #[cfg(target_os = "linux")]
    options.set_tcp_quickack(false)?;
    socket.connect(address).await
}
