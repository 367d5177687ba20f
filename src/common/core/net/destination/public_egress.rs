//! Decides which addresses the gateway may connect to for a URL that an API user supplied. This
//! prevents server-side request forgery (SSRF).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::Serialize;

use super::{embedded_ipv4, metadata_endpoints::find_metadata_network};
use crate::net::ip_network::{IpNetwork, canonical_network};

/// The blocks of the IANA IPv4 Special-Purpose Address Registry (RFC 6890) that are not globally
/// reachable, and multicast.
const SPECIAL_IPV4: [Ipv4Net; 14] = [
    ipv4_net([0, 0, 0, 0], 8),
    ipv4_net([10, 0, 0, 0], 8),
    ipv4_net([100, 64, 0, 0], 10),
    ipv4_net([127, 0, 0, 0], 8),
    ipv4_net([169, 254, 0, 0], 16),
    ipv4_net([172, 16, 0, 0], 12),
    ipv4_net([192, 0, 0, 0], 24),
    ipv4_net([192, 0, 2, 0], 24),
    ipv4_net([192, 88, 99, 0], 24),
    ipv4_net([192, 168, 0, 0], 16),
    ipv4_net([198, 18, 0, 0], 15),
    ipv4_net([198, 51, 100, 0], 24),
    ipv4_net([203, 0, 113, 0], 24),
    ipv4_net([224, 0, 0, 0], 3),
];
const GLOBAL_UNICAST_IPV6: Ipv6Net = ipv6_net(0x2000, 0, 3);
/// The special-purpose blocks within global unicast: protocol assignments such as Teredo,
/// documentation, and 6to4.
const SPECIAL_IPV6: [Ipv6Net; 4] = [
    ipv6_net(0x2001, 0, 23),
    ipv6_net(0x2001, 0xdb8, 32),
    ipv6_net(0x2002, 0, 16),
    ipv6_net(0x3fff, 0, 20),
];

/// Permits public addresses and `allowed_networks`, except for `denied_networks` and cloud metadata
/// services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct PublicEgress {
    pub allowed_networks: Vec<IpNetwork>,
    pub denied_networks: Vec<IpNetwork>,
}

impl PublicEgress {
    /// Whether a request may be sent to `address`. Without TLS, only `allowed_networks` are
    /// permitted.
    pub fn permits(&self, address: IpAddr, uses_tls: bool) -> bool {
        let is_denied = find_metadata_network(address).is_some()
            || embedded_ipv4::equivalent_addresses(address)
                .any(|ip| is_in_networks(&self.denied_networks, ip));
        if is_denied {
            return false;
        }

        is_in_networks(&self.allowed_networks, address.to_canonical())
            || (uses_tls && is_public(address))
    }
}

fn is_in_networks(networks: &[IpNetwork], ip: IpAddr) -> bool {
    networks
        .iter()
        .any(|net| canonical_network(&net.0).contains(&ip))
}

/// With DNS64, every IPv4 host resolves to a NAT64 address, so the embedded address decides.
pub(super) fn is_public(address: IpAddr) -> bool {
    match embedded_ipv4::unwrap_ipv4(address) {
        IpAddr::V4(ip) => !SPECIAL_IPV4.iter().any(|net| net.contains(&ip)),
        IpAddr::V6(ip) => {
            GLOBAL_UNICAST_IPV6.contains(&ip) && !SPECIAL_IPV6.iter().any(|net| net.contains(&ip))
        }
    }
}

const fn ipv4_net([a, b, c, d]: [u8; 4], length: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), length)
}

const fn ipv6_net(first: u16, second: u16, length: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(allowed: &[&str], denied: &[&str]) -> PublicEgress {
        let parse = |all: &[&str]| all.iter().map(|text| text.parse().unwrap()).collect();
        PublicEgress {
            allowed_networks: parse(allowed),
            denied_networks: parse(denied),
        }
    }

    fn permitted<'a>(policy: &PublicEgress, addresses: &'a str, uses_tls: bool) -> Vec<&'a str> {
        addresses
            .split_whitespace()
            .filter(|text| policy.permits(text.parse().unwrap(), uses_tls))
            .collect()
    }

    #[test]
    fn only_public_addresses_are_permitted_by_default() {
        let special = "0.0.0.0 0.1.2.3 10.0.0.1 100.64.0.1 127.0.0.1 169.254.169.254 172.31.0.1 192.168.0.1 \
            198.18.0.1 224.0.0.1 255.255.255.255 168.63.129.16 :: ::1 ::ffff:127.0.0.1 ::127.0.0.1 \
            ::ffff:0:10.0.0.1 64:ff9b::127.0.0.1 64:ff9b:1::8.8.8.8 2002:7f00:1::1 2001::1 fd00::1 fe80::1 \
            fec0::1 ff02::1";
        assert_eq!(permitted(&PublicEgress::default(), special, true), [""; 0]);
        let public = "8.8.8.8 172.32.0.1 2606:4700::1 64:ff9b::8.8.8.8";
        assert_eq!(
            permitted(&PublicEgress::default(), public, true).join(" "),
            public
        );
        assert_eq!(permitted(&PublicEgress::default(), public, false), [""; 0]);
    }

    #[test]
    fn allowed_networks_need_no_tls_and_denied_networks_win() {
        let policy = policy(
            &["10.0.0.0/8", "169.254.0.0/16"],
            &["10.9.0.0/16", "8.8.8.8"],
        );
        let addresses =
            "10.0.0.1 ::ffff:10.0.0.1 10.9.0.1 169.254.169.254 8.8.8.8 64:ff9b::8.8.8.8 127.0.0.1";
        for uses_tls in [false, true] {
            assert_eq!(
                permitted(&policy, addresses, uses_tls),
                ["10.0.0.1", "::ffff:10.0.0.1"]
            );
        }
    }

    #[test]
    fn ipv4_mapped_networks_apply_to_ipv4_addresses() {
        let policy = policy(&["::ffff:10.0.0.0/104"], &["::ffff:8.8.8.0/120"]);
        assert_eq!(
            permitted(&policy, "10.0.0.1 8.8.8.8 8.8.4.4", true),
            ["10.0.0.1", "8.8.4.4"]
        );
    }
}
