//! Resolves names to the addresses that the rules check and that are dialled.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// Looks names up for targets and members. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Resolver(warren_net::dial::Resolver);

impl Resolver {
    pub(crate) fn new(at_once: usize) -> Self {
        Self(warren_net::dial::Resolver::new(at_once))
    }

    /// The real destinations of connections to `host`, a name or an address: at least one address, without
    /// duplicates, in the system's order.
    pub(crate) async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let mut found = self.0.addresses(host).await?;
        let mut seen = BTreeSet::new();
        found.iter_mut().for_each(|ip| *ip = destination(*ip));
        found.retain(|ip| seen.insert(*ip));
        Ok(found)
    }
}

/// The real destination of a connection to `address`. Rules about loopback must also match the unspecified
/// address, and rules about IPv4 must match IPv4 addresses in IPv6 form.
pub(super) fn destination(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        plain => plain,
    }
}
