//! Encodes the PROXY protocol version 2 header, which gives a target the caller's address.
//!
//! <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>, section 2.2.

use std::net::{IpAddr, SocketAddr};

use warren_core::net::caller_address::address_at_site;

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Protocol version 2, command PROXY.
const VERSION_AND_COMMAND: u8 = 0x21;
/// Protocol version 2, command LOCAL, and no addresses.
const LOCAL_CONNECTION: [u8; 4] = [0x20, 0, 0, 0];
/// The length of two IPv6 addresses and two ports.
const MAX_ADDRESS_BLOCK_LEN: usize = 36;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// On whose behalf the agent connects to a target that expects a header.
#[derive(Debug, Clone)]
pub enum ProxySource {
    /// The caller at this address.
    Caller(String),
    HealthCheck,
}

/// Encodes the header for a connection that the agent opens for itself.
pub(super) fn encode_local_header() -> Vec<u8> {
    [&SIGNATURE[..], &LOCAL_CONNECTION[..]].concat()
}

/// Encodes the header for a connection from `caller` to `target`.
pub(super) fn encode_header(caller: SocketAddr, target: SocketAddr) -> Vec<u8> {
    let mut addresses = Vec::with_capacity(MAX_ADDRESS_BLOCK_LEN);
    let ips = [address_at_site(caller.ip()), target.ip().to_canonical()];
    let family = if let [IpAddr::V4(from), IpAddr::V4(to)] = ips {
        addresses.extend(from.octets().into_iter().chain(to.octets()));
        TCP_OVER_IPV4
    } else {
        // Both addresses must have the same family, so IPv4 is mapped to IPv6.
        for ip in ips {
            let ip = match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            addresses.extend(ip.octets());
        }
        TCP_OVER_IPV6
    };
    addresses.extend(caller.port().to_be_bytes());
    addresses.extend(target.port().to_be_bytes());

    let length = u16::try_from(addresses.len()).unwrap_or(u16::MAX);
    let mut header = SIGNATURE.to_vec();
    header.extend([VERSION_AND_COMMAND, family]);
    header.extend(length.to_be_bytes());
    header.extend(addresses);
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_encodes_both_addresses_in_one_family() {
        let encode = |caller: &str, target: &str| {
            encode_header(caller.parse().unwrap(), target.parse().unwrap())
        };
        let plain = encode("10.1.2.3:258", "10.0.0.9:5432");
        assert_eq!(plain[..12], SIGNATURE);
        assert_eq!(
            plain[12..],
            [0x21, 0x11, 0, 12, 240, 1, 2, 3, 10, 0, 0, 9, 1, 2, 21, 56]
        );
        // A dual-stack listener reports IPv4 callers in this form.
        assert_eq!(encode("[::ffff:10.1.2.3]:258", "10.0.0.9:5432"), plain);
        let mixed = encode("[2001:db8::1]:258", "10.0.0.9:5432");
        assert_eq!((mixed[13], mixed[15], mixed.len()), (0x21, 36, 16 + 36));
        assert_eq!(mixed[16 + 16 + 10..16 + 32], [255, 255, 10, 0, 0, 9]);
    }
}
