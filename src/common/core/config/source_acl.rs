//! The source address ACL of a resource's port (the `callers` setting).

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use thiserror::Error;

/// Which addresses may connect to a resource's port. This does not restrict callers that use a token at the
/// gateway's main port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum SourceAcl {
    /// Like [`Self::Open`], except that a port that needs no token is closed unless it is on a loopback address.
    #[default]
    Auto,
    /// Every caller that can reach the port.
    Open,
    /// Only callers with a token. For a TCP resource, the port refuses all connections.
    Token,
    /// Callers from one of these networks; never empty.
    Networks(Vec<IpNet>),
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("expected `auto`, `open`, `token`, or comma-separated networks such as 10.1.0.0/16,192.168.7.4")]
pub struct SourceAclError;

impl SourceAcl {
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }

    /// The allowed networks as CIDR ranges. Empty unless this is [`Self::Networks`].
    pub fn cidr_ranges(&self) -> Vec<String> {
        let Self::Networks(networks) = self else { return Vec::new() };
        networks.iter().map(ToString::to_string).collect()
    }

    /// Whether a caller with the address `from` may connect to the port.
    pub fn allows(&self, from: IpAddr) -> bool {
        match self {
            Self::Auto | Self::Open => true,
            Self::Token => false,
            Self::Networks(networks) => {
                let from = from.to_canonical();
                networks.iter().any(|network| network.contains(&from))
            }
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
                let networks = text.split(',').map(|word| parse_network(word.trim())).collect::<Option<_>>();
                networks.map(Self::Networks).ok_or(SourceAclError)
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
        }
    }
}

/// Parses a CIDR range or a single address.
pub fn parse_network(text: &str) -> Option<IpNet> {
    text.parse().or_else(|_| text.parse().map(|ip: IpAddr| IpNet::from(ip))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_networks_are_allowed() {
        let acl: SourceAcl = "10.1.0.0/16, 192.168.7.4,2001:db8::/32".parse().unwrap();
        let networks = ["10.1.0.0/16", "192.168.7.4/32", "2001:db8::/32"].map(|net| net.parse().unwrap());
        assert_eq!(acl, SourceAcl::Networks(networks.into()));
        let allows = |text: &str| acl.allows(text.parse().unwrap());
        assert!(["10.1.255.1", "::ffff:10.1.0.9", "192.168.7.4", "2001:db8::1"].into_iter().all(allows));
        assert!(!["10.2.0.1", "192.168.7.5", "::1"].into_iter().any(allows));
        for invalid in ["closed", "10.1.0.0/33", "10.1.0.0/16,", "db.corp"] {
            assert!(invalid.parse::<SourceAcl>().is_err(), "{invalid}");
        }
        assert!(!SourceAcl::Token.allows([127, 0, 0, 1].into()));
    }
}
