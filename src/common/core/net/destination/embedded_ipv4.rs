//! Finds IPv4 addresses that are embedded in IPv6 addresses, so that IPv4 rules cannot be bypassed.

use std::net::{IpAddr, Ipv4Addr};

/// Returns the IPv4 address in a mapped (`::ffff:0:0/96`), compatible (`::/96`), translated
/// (`::ffff:0:0:0/96`) or NAT64 (`64:ff9b::/96`) address. Other addresses are returned unchanged.
pub(super) fn unwrap_ipv4(ip: IpAddr) -> IpAddr {
    const MAPPED: u128 = 0xffff;
    const TRANSLATED: u128 = 0xffff_0000;
    const NAT64: u128 = 0x0064_ff9b_0000_0000_0000_0000;
    let IpAddr::V6(v6) = ip else { return ip };
    let bits = v6.to_bits();
    match bits >> 32 {
        MAPPED | TRANSLATED | NAT64 => low_bits_as_ipv4(bits),
        // `::` and `::1` belong to IPv6 itself.
        0 if bits > 1 => low_bits_as_ipv4(bits),
        _ => ip,
    }
}

/// Returns the addresses to check against deny rules: `ip` itself and any IPv4 address embedded in
/// it, including by 6to4 (`2002::/16`) or local NAT64 (`64:ff9b:1::/48`).
pub(super) fn equivalent_addresses(ip: IpAddr) -> impl Iterator<Item = IpAddr> + Clone {
    const SIX_TO_FOUR: u128 = 0x2002;
    const LOCAL_NAT64: u128 = 0x0064_ff9b_0001;
    let behind = match ip {
        IpAddr::V6(v6) if v6.to_bits() >> 112 == SIX_TO_FOUR => {
            Some(low_bits_as_ipv4(v6.to_bits() >> 80))
        }
        IpAddr::V6(v6) if v6.to_bits() >> 80 == LOCAL_NAT64 => Some(low_bits_as_ipv4(v6.to_bits())),
        _ => None,
    };
    [ip, unwrap_ipv4(ip)].into_iter().chain(behind)
}

fn low_bits_as_ipv4(bits: u128) -> IpAddr {
    Ipv4Addr::from_bits(bits as u32).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn embedded_ipv4_addresses_are_unwrapped() {
        for text in [
            "::ffff:10.1.2.3",
            "::10.1.2.3",
            "::ffff:0:10.1.2.3",
            "64:ff9b::10.1.2.3",
            "10.1.2.3",
        ] {
            assert_eq!(unwrap_ipv4(ip(text)), ip("10.1.2.3"), "{text}");
        }
        for text in [
            "::",
            "::1",
            "fd00::a01:203",
            "2002:a01:203::1",
            "64:ff9b:1::a01:203",
        ] {
            assert_eq!(unwrap_ipv4(ip(text)), ip(text), "{text}");
        }
    }

    #[test]
    fn equivalents_include_6to4_and_nat64_destinations() {
        for text in [
            "2002:a01:203::1",
            "64:ff9b:1::10.1.2.3",
            "64:ff9b::10.1.2.3",
        ] {
            assert!(
                equivalent_addresses(ip(text)).any(|form| form == ip("10.1.2.3")),
                "{text}"
            );
            assert!(
                equivalent_addresses(ip(text)).any(|form| form == ip(text)),
                "{text}"
            );
        }
    }
}
