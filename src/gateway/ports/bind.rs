//! Parses listen addresses and binds TCP listeners.

use std::{io, net::SocketAddr, time::Duration};

use socket2::Socket;
use warren_net::{
    keepalive::keepalive,
    listener::{Listener, ListenerTable},
};
use warren_tunnel::splice::RESETS_WHEN_KILLED;

use super::IngressError;

/// TCP keepalive drops a dead client of the gateway's main port after this long.
const DEAD_CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Parses `IP:PORT` or `localhost:PORT`. An IPv4-mapped address becomes the IPv4 address, so that
/// port quarantine and the store see one spelling of it.
///
/// # Errors
/// Fails if the text has another form.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, IngressError> {
    let named = text
        .strip_prefix("localhost:")
        .map(|port| format!("127.0.0.1:{port}"));
    let parsed = named.as_deref().unwrap_or(text).parse::<SocketAddr>();
    let mut address = parsed.map_err(|_| IngressError::InvalidAddress {
        text: text.to_owned(),
    })?;
    address.set_ip(address.ip().to_canonical());
    Ok(address)
}

/// Binds a listener with `SO_REUSEADDR`, `TCP_NODELAY` and keepalive.
///
/// # Errors
///
/// Fails if the address is in use, is not local, or cannot be bound for another reason.
pub fn bind(table: &ListenerTable, address: SocketAddr) -> Result<Listener, IngressError> {
    open_listener(table, "main", address, |socket| {
        socket.set_tcp_keepalive(&keepalive(DEAD_CLIENT_TIMEOUT))
    })
    .map_err(|source| bind_error(address, source))
}

/// Like [`bind`], for a resource's port. Accepted sockets send a reset when they close, even if
/// this process is killed, so that a caller cannot mistake a truncated response for a complete one.
/// Only a clean close in both directions disables the reset.
pub(super) fn bind_resource_port(
    table: &ListenerTable,
    address: SocketAddr,
    dead_peer_timeout: Duration,
) -> Result<Listener, IngressError> {
    open_listener(table, "resource", address, |socket: &Socket| {
        socket.set_tcp_keepalive(&keepalive(dead_peer_timeout))?;
        if RESETS_WHEN_KILLED {
            socket.set_linger(Some(Duration::ZERO))?;
        }
        Ok(())
    })
    .map_err(|source| bind_error(address, source))
}

fn bind_error(address: SocketAddr, source: io::Error) -> IngressError {
    match source.kind() {
        io::ErrorKind::AddrInUse => IngressError::InUse { address },
        io::ErrorKind::AddrNotAvailable => IngressError::NotLocal { ip: address.ip() },
        _ => IngressError::Bind { address, source },
    }
}

pub(super) fn local_address(listener: &Listener) -> Result<SocketAddr, IngressError> {
    let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
    listener.local_addr().map_err(|source| IngressError::Bind {
        address: unknown,
        source,
    })
}

fn open_listener(
    table: &ListenerTable,
    purpose: &str,
    address: SocketAddr,
    configure: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<Listener> {
    table.bind(purpose, address, |socket| {
        // Accepted sockets inherit these options, which saves five system calls per connection.
        socket.set_tcp_nodelay(true)?;
        configure(socket)
    })
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::net::TcpStream;

    use super::*;

    #[test]
    fn ipv4_mapped_addresses_are_parsed_as_ipv4() {
        assert_eq!(
            parse_listen_address("[::ffff:127.0.0.1]:80").unwrap(),
            parse_listen_address("localhost:80").unwrap()
        );
    }

    #[tokio::test]
    async fn accepted_socket_inherits_listener_options() {
        let listener = bind_resource_port(
            &ListenerTable::default(),
            "127.0.0.1:0".parse().unwrap(),
            Duration::from_secs(900),
        )
        .unwrap();
        let address = local_address(&listener).unwrap();
        let (_near, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (accepted, _) = accepted.unwrap();
        let socket = SockRef::from(&accepted);
        assert!(accepted.nodelay().unwrap() && socket.keepalive().unwrap());
        assert_eq!(
            socket.linger().unwrap(),
            RESETS_WHEN_KILLED.then_some(Duration::ZERO)
        );
        assert_eq!(
            socket.tcp_keepalive_time().unwrap(),
            Duration::from_secs(60)
        );
        assert_eq!(
            socket.tcp_keepalive_interval().unwrap(),
            Duration::from_secs(60)
        );
        assert_eq!(socket.tcp_keepalive_retries().unwrap(), 14);
    }
}
