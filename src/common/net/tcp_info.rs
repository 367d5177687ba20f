//! The kernel's statistics for a TCP connection (`TCP_INFO`), on Linux.
//!
//! They are read through sock_diag(7), as `ss` does. Unlike `getsockopt`, that needs neither unsafe
//! code nor the socket itself, which another task usually owns.

use std::{io, net::SocketAddr, time::Duration};

use tokio::net::TcpStream;

#[cfg(target_os = "linux")]
mod sock_diag;

/// Identifies a TCP connection of this network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpEndpoints {
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

/// A snapshot of a connection. The counters describe the sending direction only.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TcpInfo {
    /// The congestion control algorithm, such as `bbr` or `cubic`.
    pub congestion_control: String,
    /// The smoothed round-trip time (RFC 6298, section 2).
    pub rtt: Duration,
    /// Data segments sent, including retransmissions. Wraps around.
    pub segments_sent: u32,
    /// Segments retransmitted. Wraps around.
    pub segments_retransmitted: u32,
    /// Bytes that have been written, and that the peer has not acknowledged.
    pub bytes_queued: u32,
}

impl TcpEndpoints {
    /// Returns the socket's addresses, or `None` if it is no longer connected.
    pub fn of(socket: &TcpStream) -> Option<Self> {
        Some(Self {
            local: socket.local_addr().ok()?,
            peer: socket.peer_addr().ok()?,
        })
    }

    /// Reads the connection's statistics. Makes four system calls and never blocks.
    ///
    /// # Errors
    ///
    /// Fails if the connection has closed, if a sandbox forbids netlink, and on systems other than
    /// Linux.
    pub fn info(&self) -> io::Result<TcpInfo> {
        #[cfg(target_os = "linux")]
        return sock_diag::query(self);
        #[cfg(not(target_os = "linux"))]
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use socket2::SockRef;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn statistics_describe_the_connection_and_never_its_listener() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        SockRef::from(&client).set_tcp_congestion(b"reno").unwrap();
        client.write_all(&[0; 1000]).await.unwrap();
        server.read_exact(&mut [0; 1000]).await.unwrap();
        // The reply carries the acknowledgment.
        server.write_u8(0).await.unwrap();
        client.read_u8().await.unwrap();

        let info = TcpEndpoints::of(&client).unwrap().info().unwrap();
        assert_eq!(info.congestion_control, "reno");
        assert_eq!(info.segments_sent - info.segments_retransmitted, 1);
        assert!(!info.rtt.is_zero(), "{info:?}");

        let closed = TcpEndpoints {
            peer: ([127, 0, 0, 1], 1).into(),
            ..TcpEndpoints::of(&server).unwrap()
        };
        assert_eq!(closed.info().unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
