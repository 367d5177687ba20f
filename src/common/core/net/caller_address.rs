//! The address by which a target knows a caller.
//!
//! Servers often trust loopback and private addresses: a mail server relays for them without a login.
//! In the cloud, the same addresses belong to other hosts, so they must not reach a site unchanged.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Returns `caller` if it is a public address, and otherwise an address that no network uses.
///
/// An IPv4 address gets a first octet in 240.0.0.0/4 (RFC 1112, section 4), and an IPv6 address the
/// prefix 2001:db8::/32 (RFC 3849). The rest stays, so that a target can still tell callers apart.
pub fn address_at_site(caller: IpAddr) -> IpAddr {
    match caller.to_canonical() {
        IpAddr::V4(address) => map_ipv4(address).into(),
        IpAddr::V6(address) => map_ipv6(address).into(),
    }
}

/// The ranges are those of RFC 6890, section 2.2.2, that a network can use internally.
fn map_ipv4(address: Ipv4Addr) -> Ipv4Addr {
    let mut octets = address.octets();
    octets[0] = match octets {
        [10, ..] => 240,
        [172, 16..=31, ..] => 241,
        [192, 168, ..] | [192, 0, 0, _] => 242,
        [100, 64..=127, ..] => 243,
        [169, 254, ..] => 244,
        [198, 18 | 19, ..] => 245,
        [0, ..] => 246,
        [127, ..] => 247,
        [first, ..] => first,
    };
    octets.into()
}

fn map_ipv6(address: Ipv6Addr) -> Ipv6Addr {
    let mut segments = address.segments();
    // Global unicast addresses are in 2000::/3 (RFC 3587, section 3).
    if !(0x2000..0x4000).contains(&segments[0]) {
        segments[..2].copy_from_slice(&[0x2001, 0xdb8]);
    }
    segments.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_addresses_are_unchanged() {
        for (caller, expected) in [
            ("127.0.0.1", "247.0.0.1"),
            ("::ffff:127.0.0.1", "247.0.0.1"),
            ("10.1.2.3", "240.1.2.3"),
            ("172.31.0.9", "241.31.0.9"),
            ("192.168.1.1", "242.168.1.1"),
            ("100.64.0.1", "243.64.0.1"),
            ("169.254.0.1", "244.254.0.1"),
            ("198.19.0.1", "245.19.0.1"),
            ("0.0.0.0", "246.0.0.0"),
            ("::1", "2001:db8::1"),
            ("fd12:3456:789a::5", "2001:db8:789a::5"),
            ("fe80::5", "2001:db8::5"),
            ("172.32.0.9", "172.32.0.9"),
            ("203.0.113.7", "203.0.113.7"),
            ("3fff::7", "3fff::7"),
        ] {
            let mapped = address_at_site(caller.parse().unwrap());
            assert_eq!(mapped.to_string(), expected);
        }
    }
}
