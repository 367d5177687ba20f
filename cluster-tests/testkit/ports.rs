//! Allocates the ports that tests name, so that no two tests on a machine use the same.
//!
//! A port that a test binds and closes can be assigned to a concurrent test before the server binds
//! it again. Reserved ports therefore stay bound, without listening, until the test process exits.
//! The kernel assigns them to no other socket, connections to them are refused, and a server that
//! sets `SO_REUSEADDR` can listen on them.
//!
//! Gateways choose ports from ranges. Each range lies in a block below the kernel's ephemeral ports
//! and the gateway's default ranges. The process that has bound a block's first port owns it.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Range,
    sync::LazyLock,
    time::Duration,
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use crate::eventually;

/// The first ports of the blocks. Browsers refuse port 10,080, and the upgrade fixtures have ports
/// from 19,000.
const BLOCKS: Range<u16> = 10_256..18_700;
const BLOCK_LEN: u16 = 256;
/// How many of the ports in [`gateway_ranges`] are for resources.
const RESOURCE_PORTS: u16 = 200;
/// Longer than any test that holds a block or an address.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(300);

/// An inclusive range of ports. It is displayed as in the gateway's config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    pub low: u16,
    pub high: u16,
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.low, self.high)
    }
}

/// The ranges of this process's gateways, unless a test sets others.
#[derive(Debug, Clone, Copy)]
pub struct GatewayRanges {
    pub resources: PortRange,
    pub dedicated: PortRange,
}

/// Returns the same ranges on every call.
pub fn gateway_ranges() -> GatewayRanges {
    static BLOCK: LazyLock<PortRange> = LazyLock::new(|| reserve_range(BLOCK_LEN - 1));
    let PortRange { low, high } = *BLOCK;
    let split = low + RESOURCE_PORTS;
    GatewayRanges {
        resources: PortRange {
            low,
            high: split - 1,
        },
        dedicated: PortRange { low: split, high },
    }
}

/// Reserves from 1 to 255 consecutive ports on all addresses, until the process exits.
pub fn reserve_range(len: u16) -> PortRange {
    assert!((1..BLOCK_LEN).contains(&len), "no block has {len} ports");
    let (first, _) = eventually("a block of ports is free", CLAIM_TIMEOUT, || {
        let mut firsts = BLOCKS.step_by(BLOCK_LEN.into());
        firsts.find(|first| try_claim((Ipv4Addr::LOCALHOST, *first).into()))
    });
    PortRange {
        low: first + 1,
        high: first + len,
    }
}

/// Waits until no other process has claimed `address`, and holds it until this one exits. Tests
/// that cannot choose their ports take turns this way.
pub fn claim(address: SocketAddr) {
    eventually(&format!("{address} is free"), CLAIM_TIMEOUT, || {
        try_claim(address).then_some(())
    });
}

fn try_claim(address: SocketAddr) -> bool {
    let socket = crate::target::socket().expect("a socket");
    net::bind(&socket, &address)
        .map(|()| std::mem::forget(socket))
        .is_ok()
}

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
    fn ranges_do_not_overlap() {
        let GatewayRanges {
            resources,
            dedicated,
        } = gateway_ranges();
        let mut ranges = [resources, dedicated, reserve_range(255), reserve_range(1)];
        ranges.sort_by_key(|range| range.low);
        for pair in ranges.windows(2) {
            assert!(pair[0].high < pair[1].low, "{ranges:?}");
        }
    }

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
