//! Resolves hostnames to canonical addresses, so that rules are checked against what will really be dialed.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// A DNS resolver for targets and peers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Resolver(warren_net::dial::Resolver);

impl Resolver {
    pub(crate) fn new(at_once: usize) -> Self {
        Self(warren_net::dial::Resolver::new(at_once))
    }

    /// Resolves a hostname or IP address to one or more distinct canonical addresses, in the system's order.
    pub(crate) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let mut found = self.0.addresses(host).await?;
        let mut seen = BTreeSet::new();
        found.iter_mut().for_each(|ip| *ip = destination(*ip));
        found.retain(|ip| seen.insert(*ip));
        Ok(found)
    }
}

/// Returns the address that a connection to `address` really reaches: an unspecified address becomes
/// loopback, and an IPv4-mapped address becomes IPv4.
pub(super) fn destination(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        plain => plain,
    }
}
