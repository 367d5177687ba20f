//! Decides whose statement of a client's address is believed, and parses those statements.

use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::net::ip_network::{IpNetwork, network_contains};

pub mod proxy_header;

/// The load balancers that may report a client's address. Empty by default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct TrustedProxies(pub Vec<IpNetwork>);

impl TrustedProxies {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0
            .iter()
            .any(|network| network_contains(&network.0, address))
    }

    /// Returns the client of a request that `sender` sent with these `X-Forwarded-For` lines. The
    /// port is 0 unless the header has one.
    ///
    /// Each proxy appends the address that it saw, so the list is read from the right, and only as
    /// far as trusted proxies have written it. An invalid entry ends it.
    pub fn client_address<'a>(
        &self,
        sender: SocketAddr,
        forwarded_for: impl DoubleEndedIterator<Item = &'a [u8]>,
    ) -> SocketAddr {
        let mut entries = forwarded_for
            .rev()
            .flat_map(|line| line.rsplit(|byte| *byte == b','));
        let mut client = sender;
        while self.contains(client.ip())
            && let Some(address) = entries.next().and_then(parse_forwarded_entry)
        {
            client = address;
        }
        client
    }
}

fn parse_forwarded_entry(entry: &[u8]) -> Option<SocketAddr> {
    let text = str::from_utf8(entry).ok()?.trim();
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    let address: SocketAddr = text
        .parse()
        .or_else(|_| bare.parse().map(|ip| SocketAddr::new(ip, 0)))
        .ok()?;
    Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_for_is_read_only_as_far_as_trusted_proxies_wrote_it() {
        let trusted = TrustedProxies(
            ["10.0.0.0/24", "10.9.9.9"]
                .map(|text| text.parse().unwrap())
                .into(),
        );
        let cases: [(&str, &[&str], &str); 10] = [
            ("192.0.2.1:5", &["198.51.100.7"], "192.0.2.1:5"),
            ("10.0.0.1:5", &[], "10.0.0.1:5"),
            ("10.0.0.1:5", &["198.51.100.7"], "198.51.100.7:0"),
            ("10.0.0.1:5", &["10.0.0.2, 198.51.100.7"], "198.51.100.7:0"),
            (
                "10.0.0.1:5",
                &["203.0.113.9", "198.51.100.7,10.9.9.9"],
                "198.51.100.7:0",
            ),
            ("10.0.0.1:5", &["198.51.100.7, unknown"], "10.0.0.1:5"),
            ("10.0.0.1:5", &["198.51.100.7:99"], "198.51.100.7:99"),
            ("10.0.0.1:5", &["[2001:db8::1]"], "[2001:db8::1]:0"),
            ("10.0.0.1:5", &["2001:db8::1"], "[2001:db8::1]:0"),
            ("10.0.0.1:5", &["::ffff:198.51.100.7"], "198.51.100.7:0"),
        ];
        for (sender, lines, expected) in cases {
            let client = trusted.client_address(
                sender.parse().unwrap(),
                lines.iter().map(|line| line.as_bytes()),
            );
            assert_eq!(client.to_string(), expected, "{sender} {lines:?}");
        }
    }

    #[test]
    fn ipv4_mapped_network_trusts_ipv4_proxies() {
        let trusted = TrustedProxies(vec!["::ffff:10.0.0.0/120".parse().unwrap()]);
        assert!(trusted.contains([10, 0, 0, 1].into()) && !trusted.contains([10, 0, 1, 1].into()));
    }
}
