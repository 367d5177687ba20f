//! Determines the address that this agent advertises to its peers.
//!
//! Unless an operator configures it, this is the address of the interface that routes to the gateway. It can
//! change at run time, for example when a DHCP lease expires or the host is moved.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{net::UdpSocket, time::timeout};

use warren_net::dial::resolve_host;

use crate::{
    config::{AgentConfig, GatewayUrl, ProxySettings},
    identity::{DataDir, StoredIdentityError, warn_if_not_saved},
};

/// Timeout for detecting this host's address.
const DETECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Used to find the default route when no gateway name resolves. It is a documentation address (RFC 5737),
/// and nothing is sent to it.
const DEFAULT_ROUTE_PROBE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 443);

/// Detects this host's current address from its route to a gateway.
#[derive(Debug, Clone)]
pub(crate) struct AddressDetector {
    gateways: Vec<GatewayUrl>,
    proxy: ProxySettings,
    port: u16,
}

/// Returns the address to advertise at startup and, unless the address is fixed, a detector for later
/// changes.
pub(crate) async fn initial_peer_address(
    config: &AgentConfig,
    data_dir: &DataDir,
    mut bound: SocketAddr,
) -> Result<(String, Option<AddressDetector>), StoredIdentityError> {
    if let Some(configured) = &config.peer_advertise {
        return Ok((configured.to_string(), None));
    }
    if !bound.ip().is_unspecified() {
        return Ok((bound.to_string(), None));
    }
    let (gateways, proxy) = (config.gateways.clone(), config.proxy.clone());
    let detector = AddressDetector { gateways, proxy, port: bound.port() };
    bound.set_ip(detect_ip_with_fallback(&detector, data_dir).await?);
    Ok((bound.to_string(), Some(detector)))
}

impl AddressDetector {
    /// Returns the current `HOST:PORT`, or `None` while there is no route to a gateway.
    pub(crate) async fn detect(&self) -> Option<String> {
        let detected = timeout(DETECT_TIMEOUT, self.source_ip_to_gateway()).await.ok().flatten()?;
        Some(SocketAddr::new(detected, self.port).to_string())
    }

    async fn source_ip_to_gateway(&self) -> Option<IpAddr> {
        for gateway in &self.gateways {
            let (host, port) = self.proxy.first_hop(gateway);
            let Ok(destinations) = resolve_host(host).await else { continue };
            for destination in destinations {
                if let Some(source) = source_ip_to(SocketAddr::new(destination, port)).await {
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
async fn detect_ip_with_fallback(
    detector: &AddressDetector,
    data_dir: &DataDir,
) -> Result<IpAddr, StoredIdentityError> {
    if let Ok(Some(detected)) = timeout(DETECT_TIMEOUT, detector.source_ip_to_gateway()).await {
        warn_if_not_saved(data_dir.store_peer_address(detected));
        return Ok(detected);
    }
    let previous = data_dir.last_peer_address();
    let retained = previous.filter(|address| std::net::UdpSocket::bind((*address, 0)).is_ok());
    if let Some(address) = retained.or(source_ip_to(DEFAULT_ROUTE_PROBE).await).or(previous) {
        tracing::warn!(%address, "the agent found no route to a gateway, so it is advertising a fallback address to its peers");
        return Ok(address);
    }
    tracing::warn!(
        "advertising 127.0.0.1 to peers because the local address could not be detected; set `peer_advertise`"
    );
    Ok(Ipv4Addr::LOCALHOST.into())
}

/// Returns the source address that the kernel would use to reach `destination`. Sends nothing.
async fn source_ip_to(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(destination).await.ok()?;
    socket.local_addr().ok().map(|local| local.ip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigOverrides;

    #[tokio::test]
    async fn dns_failure_does_not_change_peer_address() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let detector_for = |gateways: &[&str]| {
            let gateways = gateways.iter().map(|url| (*url).to_owned()).collect();
            let config =
                AgentConfig::load(None, ConfigOverrides { gateways, ..ConfigOverrides::default() }).unwrap();
            AddressDetector { gateways: config.gateways, proxy: config.proxy, port: 7_400 }
        };
        let (unresolvable, loopback) = ("https://no-such-host.invalid", "https://127.0.0.1");
        data_dir.store_peer_address("127.0.0.9".parse().unwrap()).unwrap();
        let retained = detect_ip_with_fallback(&detector_for(&[unresolvable]), &data_dir).await.unwrap();
        assert_eq!(retained.to_string(), "127.0.0.9");
        let detected =
            detect_ip_with_fallback(&detector_for(&[unresolvable, loopback]), &data_dir).await.unwrap();
        assert_eq!(
            detected.to_string(),
            "127.0.0.1",
            "the second gateway is used if the first does not resolve"
        );
        assert_eq!(data_dir.last_peer_address(), Some(detected));
        assert_eq!(
            detector_for(&[unresolvable]).detect().await,
            None,
            "a DNS failure must not change the address"
        );
        assert_eq!(detector_for(&[loopback]).detect().await.as_deref(), Some("127.0.0.1:7400"));
    }
}
