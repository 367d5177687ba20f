//! IP networks in CIDR notation, and how addresses are matched against them.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;
use thiserror::Error;

/// A CIDR range or a single address in a config file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNetwork(pub(crate) IpNet);

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid network `{0}`: expected an IP address or a CIDR range such as 10.0.3.0/24")]
pub struct IpNetworkError(String);

crate::text_value!(IpNetwork => |network| network.0);

impl FromStr for IpNetwork {
    type Err = IpNetworkError;

    fn from_str(text: &str) -> Result<Self, IpNetworkError> {
        parse_network(text)
            .map(Self)
            .ok_or_else(|| IpNetworkError(text.to_owned()))
    }
}

/// Parses a CIDR range or a single address. Leading zeros in an IPv4 address are refused, because
/// other software reads them as octal.
pub fn parse_network(text: &str) -> Option<IpNet> {
    let Some((address, _)) = text.split_once('/') else {
        return text.parse::<IpAddr>().ok().map(IpNet::from);
    };
    address.parse::<IpAddr>().ok()?;
    text.parse().ok()
}

/// Converts a network of IPv4-mapped addresses to IPv4. `::ffff:0:0/96` itself is unchanged and so
/// matches nothing: SSRF blocklists use it to forbid the notation, not all of IPv4.
///
/// Call it to match, not to parse: all versions in a group must serialize a config identically.
pub(crate) fn canonical_network(network: &IpNet) -> IpNet {
    match (
        network.addr(),
        network.addr().to_canonical(),
        network.prefix_len().checked_sub(96),
    ) {
        (IpAddr::V6(_), ipv4 @ IpAddr::V4(_), Some(length @ 1..)) => {
            IpNet::new(ipv4, length).unwrap_or(*network)
        }
        _ => *network,
    }
}

/// Whether `network` contains `address`. Either may be IPv4 in the IPv4-mapped notation.
pub(crate) fn network_contains(network: &IpNet, address: IpAddr) -> bool {
    canonical_network(network).contains(&address.to_canonical())
}
