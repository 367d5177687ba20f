//! Binds TCP listeners so that `[::]` means every address of the host, in both families.
//!
//! Without this, `[::]` excludes IPv4 on Windows and wherever `net.ipv6.bindv6only` is set, and
//! cannot be bound at all on a kernel without IPv6. Any other address, including `0.0.0.0`, is
//! bound as written.

use std::{
    error::Error,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{net::TcpListener, time::sleep};

use crate::sampled;

/// Listen backlog. Matches the default of `net.core.somaxconn` on Linux.
pub const BACKLOG: i32 = 4_096;
/// Delay after an accept or listen error, such as too many open files. Retrying at once would spin.
pub const ERROR_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Binds `address`. On a host without IPv6, `[::]` becomes `0.0.0.0`.
///
/// # Errors
///
/// Fails if the address is in use, is not local, or cannot be bound for another reason.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    bind_with(address, |_| Ok(()))
}

/// Like [`bind`], and lets `configure` set options that accepted sockets inherit.
///
/// # Errors
///
/// Fails like [`bind`], or if `configure` fails.
pub fn bind_with(
    address: SocketAddr,
    configure: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<TcpListener> {
    match open_listener(address, &configure) {
        Err(error) if may_fall_back_to_ipv4(address, &error) => {
            let ipv4 = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
            let listener = open_listener(ipv4, &configure)?;
            sampled!(
                info,
                %address,
                error = &error as &dyn Error,
                "IPv6 is unavailable, listening on IPv4 only"
            );
            Ok(listener)
        }
        opened => opened,
    }
}

/// Calls `accept` until it returns a connection, and logs the errors. Cancel safe if `accept` is.
pub async fn accept_with_retry<T, F: Future<Output = io::Result<T>>>(accept: impl Fn() -> F) -> T {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};

    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            // The client disconnected before it was accepted, which does not affect the next one.
            Err(error)
                if matches!(
                    error.kind(),
                    ConnectionAborted | ConnectionReset | Interrupted
                ) => {}
            Err(error) => {
                sampled!(
                    warn,
                    error = &error as &dyn Error,
                    "accept failed, retrying"
                );
                sleep(ERROR_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns whether `error` or one of its sources only says that the peer closed or reset the
/// connection. A load balancer's health check ends that way, so it is not a reason to count a
/// client as rejected.
pub fn is_disconnect(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, UnexpectedEof,
    };
    std::iter::successors(Some(error), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| {
            matches!(
                error.kind(),
                UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe | NotConnected
            )
        })
}

/// Returns the address at which a client on this host reaches a listener that [`bind`] bound to
/// `listen`.
pub fn local_client_address(listen: SocketAddr) -> SocketAddr {
    // `[::]` always accepts IPv4, while the host may have no `::1`.
    if listen.ip().is_unspecified() {
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), listen.port())
    } else {
        listen
    }
}

fn is_dual_stack(address: SocketAddr) -> bool {
    address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED)
}

fn may_fall_back_to_ipv4(address: SocketAddr, error: &io::Error) -> bool {
    // Systems report missing IPv6 support with several codes, most of which have no `ErrorKind`.
    is_dual_stack(address) && error.kind() != io::ErrorKind::AddrInUse
}

fn open_listener(
    address: SocketAddr,
    configure: &impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if is_dual_stack(address) {
        socket.set_only_v6(false)?;
    }
    // On Windows, this option would let the socket take over a port that is in use.
    socket.set_reuse_address(cfg!(unix))?;
    socket.set_nonblocking(true)?;
    configure(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;
    use crate::listener::ListenerTable;

    #[tokio::test]
    async fn ipv6_wildcard_accepts_ipv4_clients_with_their_ipv4_address() {
        let listener = ListenerTable::default()
            .bind("test", "[::]:0".parse().unwrap(), |_| Ok(()))
            .unwrap();
        let bound = listener.local_addr().unwrap();
        let client = TcpStream::connect(local_client_address(bound))
            .await
            .unwrap();
        assert_eq!(
            listener.accept().await.unwrap().1,
            client.local_addr().unwrap()
        );
        assert_eq!(bind(bound).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn ipv6_wildcard_falls_back_to_ipv4_without_ipv6() {
        let without_ipv6 = |socket: &Socket| match socket.only_v6() {
            Ok(_) => Err(io::Error::from(io::ErrorKind::Unsupported)),
            Err(_) => Ok(()),
        };
        let listener = bind_with("[::]:0".parse().unwrap(), without_ipv6).unwrap();
        assert_eq!(listener.local_addr().unwrap().ip().to_string(), "0.0.0.0");
        assert!(bind_with("[::1]:0".parse().unwrap(), without_ipv6).is_err());
    }
}
