//! Determines the address that this agent advertises to its peers.
//!
//! Unless an operator configures it, this is the address of the interface that routes to the gateway. It can
//! change at run time, for example when a DHCP lease expires or the host is moved.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{net::UdpSocket, time::timeout};

use warren_net::dial::addresses;

use crate::{
    config::{AgentConfig, GatewayUrl, Way},
    identity::{Folder, StoredIdentityError},
};

/// Timeout for detecting this host's address.
const ROUTE_WITHIN: Duration = Duration::from_secs(2);
/// Used to find the default route when no gateway name resolves. It is a documentation address (RFC 5737),
/// and nothing is sent to it.
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 443);

/// Detects this host's current address from its route to a gateway.
#[derive(Debug, Clone)]
pub(crate) struct Whereabouts {
    gateways: Vec<GatewayUrl>,
    way: Way,
    port: u16,
}

/// Returns the address to advertise at startup and, unless the address is fixed, a detector for later
/// changes.
pub(crate) async fn advertised(
    config: &AgentConfig,
    folder: &Folder,
    mut bound: SocketAddr,
) -> Result<(String, Option<Whereabouts>), StoredIdentityError> {
    if let Some(place) = &config.peer_advertise {
        return Ok((place.to_string(), None));
    }
    if !bound.ip().is_unspecified() {
        return Ok((bound.to_string(), None));
    }
    let (gateways, way) = (config.gateways.clone(), config.way.clone());
    let whereabouts = Whereabouts { gateways, way, port: bound.port() };
    bound.set_ip(own_address(&whereabouts, folder).await?);
    Ok((bound.to_string(), Some(whereabouts)))
}

impl Whereabouts {
    /// Returns the current `HOST:PORT`, or `None` while there is no route to a gateway.
    pub(crate) async fn now(&self) -> Option<String> {
        let found = timeout(ROUTE_WITHIN, self.towards_a_gateway()).await.ok().flatten()?;
        Some(SocketAddr::new(found, self.port).to_string())
    }

    async fn towards_a_gateway(&self) -> Option<IpAddr> {
        for gateway in &self.gateways {
            let (host, port) = self.way.first_stop(gateway);
            let Ok(places) = addresses(host).await else { continue };
            for place in places {
                if let Some(source) = source_towards(SocketAddr::new(place, port)).await {
                    return Some(source);
                }
            }
        }
        None
    }
}

/// Returns the address of the interface that routes to a gateway or its proxy.
///
/// A DNS outage must not change the agent's address. If no gateway resolves, this falls back to the
/// previously advertised address if the host still has it, and then to the address on the default route.
async fn own_address(whereabouts: &Whereabouts, folder: &Folder) -> Result<IpAddr, StoredIdentityError> {
    if let Ok(Some(found)) = timeout(ROUTE_WITHIN, whereabouts.towards_a_gateway()).await {
        folder.remember_address(found)?;
        return Ok(found);
    }
    let before = folder.remembered_address();
    let kept = before.filter(|address| std::net::UdpSocket::bind((*address, 0)).is_ok());
    if let Some(address) = kept.or(source_towards(ELSEWHERE).await).or(before) {
        tracing::warn!(%address, "the agent found no route to a gateway, so it is advertising a fallback address to its peers");
        return Ok(address);
    }
    tracing::warn!(
        "advertising 127.0.0.1 to peers because the local address could not be detected; set `peer_advertise`"
    );
    Ok(Ipv4Addr::LOCALHOST.into())
}

/// Returns the source address that the kernel would use to reach `destination`. Sends nothing.
async fn source_towards(place: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if place.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(place).await.ok()?;
    socket.local_addr().ok().map(|own| own.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Overrides;

    #[tokio::test]
    async fn a_name_service_that_is_away_does_not_move_a_member() {
        let place = tempfile::tempdir().unwrap();
        let folder = Folder::open(place.path()).unwrap();
        let at = |gateways: &[&str]| {
            let gateways = gateways.iter().map(|url| (*url).to_owned()).collect();
            let config = AgentConfig::load(None, Overrides { gateways, ..Overrides::default() }).unwrap();
            Whereabouts { gateways: config.gateways, way: config.way, port: 7_400 }
        };
        let (away, here) = ("https://no-such-host.invalid", "https://127.0.0.1");
        folder.remember_address("127.0.0.9".parse().unwrap()).unwrap();
        let kept = own_address(&at(&[away]), &folder).await.unwrap();
        assert_eq!(kept.to_string(), "127.0.0.9");
        let found = own_address(&at(&[away, here]), &folder).await.unwrap();
        assert_eq!(
            found.to_string(),
            "127.0.0.1",
            "the second gateway is used if the first does not resolve"
        );
        assert_eq!(folder.remembered_address(), Some(found));
        assert_eq!(at(&[away]).now().await, None, "a DNS failure must not change the address");
        assert_eq!(at(&[here]).now().await.as_deref(), Some("127.0.0.1:7400"));
    }
}
