//! Resolves hostnames to canonical addresses, so that rules are checked against what will really be
//! dialed.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use tokio::time::Instant;

/// A DNS resolver for targets and peers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CanonicalResolver(pub(super) warren_net::dial::Resolver);

impl CanonicalResolver {
    pub fn new(max_concurrent: usize) -> Self {
        Self(warren_net::dial::Resolver::new(max_concurrent))
    }

    /// Resolves a hostname or IP address to one or more distinct canonical addresses, in the
    /// system's order. See [`warren_net::dial::Resolver::resolve`] for `deadline`.
    pub async fn resolve(&self, host: &str, deadline: Instant) -> io::Result<Vec<IpAddr>> {
        let mut addresses = self.0.resolve(host, deadline).await?;
        let mut seen = BTreeSet::new();
        addresses
            .iter_mut()
            .for_each(|ip| *ip = canonical_destination(*ip));
        addresses.retain(|ip| seen.insert(*ip));
        Ok(addresses)
    }
}

/// Returns the address that a connection to `address` really reaches: an unspecified address
/// becomes loopback, and an IPv4-mapped address becomes IPv4.
pub(super) fn canonical_destination(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        canonical => canonical,
    }
}
