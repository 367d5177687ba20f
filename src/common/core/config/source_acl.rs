//! Who may connect to a resource (the `callers` and `allowed_networks` settings).

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use thiserror::Error;

use crate::net::ip_network::{network_contains, parse_network};

/// Whether callers need a token, and where they may connect from. The networks apply at every entry
/// point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum SourceAcl {
    /// Like [`Self::Open`], except that a port that needs no token is closed unless it is on a
    /// loopback address.
    #[default]
    Auto,
    /// Every caller that can reach the port.
    Open,
    /// Only callers with a token. For a TCP resource, the port refuses all connections.
    Token,
    /// Callers from one of these networks.
    Networks(Vec<IpNet>),
    /// Callers that have a token and are in one of these networks.
    TokenFrom(Vec<IpNet>),
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "expected `auto`, `open`, `token`, or comma-separated networks such as 10.1.0.0/16,192.168.7.4, which may follow \
     `token,`"
)]
pub struct SourceAclError;

impl SourceAcl {
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }

    pub const fn requires_token(&self) -> bool {
        matches!(self, Self::Token | Self::TokenFrom(_))
    }

    /// The allowed networks as CIDR ranges. Empty if any address is allowed.
    pub fn cidr_ranges(&self) -> Vec<String> {
        self.networks().iter().map(ToString::to_string).collect()
    }

    /// Whether a caller may connect from this address. It may also need a token.
    pub fn allows(&self, from: IpAddr) -> bool {
        match self {
            Self::Auto | Self::Open | Self::Token => true,
            Self::Networks(networks) | Self::TokenFrom(networks) => networks
                .iter()
                .any(|network| network_contains(network, from)),
        }
    }

    /// Ranks the kinds of rule. Two lists of networks are not compared.
    pub(crate) const fn strictness(&self) -> u8 {
        match self {
            Self::Open => 0,
            Self::Auto => 1,
            Self::Networks(_) => 2,
            Self::Token => 3,
            Self::TokenFrom(_) => 4,
        }
    }

    fn networks(&self) -> &[IpNet] {
        match self {
            Self::Auto | Self::Open | Self::Token => &[],
            Self::Networks(networks) | Self::TokenFrom(networks) => networks,
        }
    }
}

impl FromStr for SourceAcl {
    type Err = SourceAclError;

    /// Parses the value of `--callers`.
    fn from_str(text: &str) -> Result<Self, SourceAclError> {
        match text {
            "auto" => Ok(Self::Auto),
            "open" => Ok(Self::Open),
            "token" => Ok(Self::Token),
            _ => {
                let with_token = text.strip_prefix("token,");
                let words = with_token.unwrap_or(text).split(',');
                let networks = words
                    .map(|word| parse_network(word.trim()))
                    .collect::<Option<_>>()
                    .ok_or(SourceAclError)?;

                Ok(if with_token.is_some() {
                    Self::TokenFrom(networks)
                } else {
                    Self::Networks(networks)
                })
            }
        }
    }
}

impl fmt::Display for SourceAcl {
    /// Writes the form that [`Self::from_str`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Open => f.write_str("open"),
            Self::Token => f.write_str("token"),
            Self::Networks(_) => f.write_str(&self.cidr_ranges().join(",")),
            Self::TokenFrom(_) => write!(f, "token,{}", self.cidr_ranges().join(",")),
        }
    }
}

crate::text_value!(SourceAcl);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_networks_are_allowed() {
        let acl: SourceAcl = "10.1.0.0/16, 192.168.7.4,2001:db8::/32".parse().unwrap();
        let networks =
            ["10.1.0.0/16", "192.168.7.4/32", "2001:db8::/32"].map(|net| net.parse().unwrap());
        assert_eq!(acl, SourceAcl::Networks(networks.into()));
        let allows = |text: &str| acl.allows(text.parse().unwrap());
        assert!(
            [
                "10.1.255.1",
                "::ffff:10.1.0.9",
                "192.168.7.4",
                "2001:db8::1"
            ]
            .into_iter()
            .all(allows)
        );
        assert!(!["10.2.0.1", "192.168.7.5", "::1"].into_iter().any(allows));
        for invalid in ["closed", "10.1.0.0/33", "10.1.0.0/16,", "db.corp"] {
            assert!(invalid.parse::<SourceAcl>().is_err(), "{invalid}");
        }
        let with_token: SourceAcl = "token,10.1.0.0/16".parse().unwrap();
        assert!(
            with_token.allows([10, 1, 0, 1].into()) && !with_token.allows([127, 0, 0, 1].into())
        );
    }

    #[test]
    fn ipv4_mapped_networks_match_ipv4_addresses() {
        for (network, is_allowed) in [
            ("::ffff:10.1.0.9", true),
            ("::ffff:10.0.0.0/104", true),
            ("::ffff:0:0/96", false),
            ("::ffff:10.2.0.0/112", false),
            ("::/0", false),
        ] {
            let acl: SourceAcl = network.parse().unwrap();
            for address in ["10.1.0.9", "::ffff:10.1.0.9"] {
                assert_eq!(
                    acl.allows(address.parse().unwrap()),
                    is_allowed,
                    "{network} {address}"
                );
            }
        }
    }

    #[test]
    fn empty_list_of_networks_allows_nobody() {
        assert!(!SourceAcl::Networks(Vec::new()).allows([10, 1, 0, 1].into()));
    }

    #[test]
    fn leading_zeros_are_refused() {
        for text in ["010.0.0.0/8", "10.0.0.01", "::ffff:010.0.0.0/104"] {
            assert_eq!(parse_network(text), None, "{text}");
        }
    }
}
