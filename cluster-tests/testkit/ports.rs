//! Ports for servers that start later or restart.
//!
//! A port that a test binds and closes can be assigned to a concurrent test before the server binds
//! it again. These ports stay bound, without listening, until the test process exits. The kernel
//! assigns them to no other socket, connections to them are refused, and a server that sets
//! `SO_REUSEADDR` can listen on them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

/// Reserves a port on `127.0.0.1`.
pub fn reserve() -> SocketAddr {
    reserve_on(Ipv4Addr::LOCALHOST.into())
}

/// Reserves a port on `ip`, in the calling thread's network namespace.
pub fn reserve_on(ip: IpAddr) -> SocketAddr {
    let family = if ip.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket =
        net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None).expect("a socket");
    sockopt::set_socket_reuseaddr(&socket, true).expect("set socket option");
    net::bind(&socket, &SocketAddr::new(ip, 0)).expect("a free port");
    let address = net::getsockname(&socket).expect("a bound socket has an address");
    std::mem::forget(socket);
    address.try_into().expect("an IP address")
}

#[cfg(test)]
mod tests {
    use std::{
        io::ErrorKind,
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[test]
    fn reserved_port_refuses_connections_until_a_server_listens_and_stays_bound_afterward() {
        let address = reserve();
        assert_eq!(
            TcpStream::connect(address).unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
        let server = TcpListener::bind(address).unwrap();
        drop(server);
        let without_reuse = crate::target::socket().unwrap();
        assert_eq!(
            net::bind(&without_reuse, &address),
            Err(rustix::io::Errno::ADDRINUSE)
        );
    }
}
