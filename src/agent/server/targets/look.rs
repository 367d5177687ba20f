//! Checks a target without its program noticing, as load balancers do.
//!
//! The last step of the TCP handshake is held back, and a reset is sent instead: the target's kernel has
//! answered, but its program gets no connection. A plain connect and close does harm: MariaDB and MySQL block
//! an address that connects a hundred times without a login, an FTP server's data port takes the connection
//! for the upload, and other servers log a line for each.

use std::{io, net::SocketAddr, time::Duration};

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};

/// Connects to `place`. The connection can only be dropped.
///
/// Only Linux can hold the last step back. On other systems the program sees a connection that is reset.
pub(super) async fn look(place: SocketAddr) -> io::Result<TcpStream> {
    let socket = if place.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    let options = SockRef::from(&socket);
    options.set_linger(Some(Duration::ZERO))?;
    #[cfg(target_os = "linux")]
    options.set_tcp_quickack(false)?;
    socket.connect(place).await
}
