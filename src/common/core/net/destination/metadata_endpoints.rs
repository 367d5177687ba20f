//! The addresses of cloud instance metadata services, which give credentials to any local process.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::embedded_ipv4;

/// The networks of cloud metadata services, taken from each provider's documentation.
const METADATA_NETWORKS: [IpNet; 11] = [
    // Link-local. 169.254.169.254 and fe80::a9fe:a9fe of most clouds, 169.254.170.2 and .23 of
    // Amazon's containers, 169.254.0.23 of Tencent, 169.254.42.42 of Scaleway.
    ipv4_net([169, 254, 0, 0], 16),
    ipv6_net([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10),
    // Amazon's services for an instance: ::254 for machines, ::23 for pods.
    ipv6_net([0xfd00, 0xec2, 0, 0, 0, 0, 0, 0], 32),
    // Google.
    ipv6_net([0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254], 128),
    // Azure's platform, a public address.
    ipv4_net([168, 63, 129, 16], 32),
    // Alibaba.
    ipv4_net([100, 100, 100, 200], 32),
    ipv6_net([0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200], 128),
    // Oracle: the classic cloud, the newer one.
    ipv4_net([192, 0, 0, 192], 32),
    ipv6_net([0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe], 128),
    // Akamai (Linode).
    ipv6_net([0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1], 128),
    // Scaleway.
    ipv6_net([0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42], 128),
];

/// Returns the metadata network that contains `ip` or an address embedded in it.
pub(super) fn find_metadata_network(ip: IpAddr) -> Option<IpNet> {
    METADATA_NETWORKS
        .into_iter()
        .find(|net| embedded_ipv4::equivalent_addresses(ip).any(|form| net.contains(&form)))
}

const fn ipv4_net([a, b, c, d]: [u8; 4], length: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), length))
}

const fn ipv6_net([a, b, c, d, e, f, g, h]: [u16; 8], length: u8) -> IpNet {
    IpNet::V6(Ipv6Net::new_assert(
        Ipv6Addr::new(a, b, c, d, e, f, g, h),
        length,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_endpoints_match_in_every_address_form() {
        for text in [
            "169.254.169.254",
            "::ffff:169.254.169.254",
            "64:ff9b::169.254.169.254",
            "2002:a9fe:a9fe::1",
            "fe80::a9fe:a9fe",
            "fd00:ec2::254",
            "fd00:ec2::23",
            "fd20:ce::254",
            "168.63.129.16",
            "100.100.100.200",
            "fd00:100::100:200",
            "192.0.0.192",
            "fd00:c1::a9fe:a9fe",
            "fd00:a9fe:a9fe::1",
            "fd00:42::42",
        ] {
            assert!(
                find_metadata_network(text.parse().unwrap()).is_some(),
                "{text}"
            );
        }
        for text in [
            "10.0.0.1",
            "127.0.0.1",
            "::1",
            "100.100.100.201",
            "fd00::254",
            "8.8.8.8",
        ] {
            assert_eq!(find_metadata_network(text.parse().unwrap()), None, "{text}");
        }
    }
}
