//! Determines the address that this agent advertises to its peers.
//!
//! Unless an operator configures it, this is the address of the interface that routes to the
//! gateway. It can change at run time, for example when a DHCP lease expires or the host is moved.
//! A detected address is one that the peer socket accepts and that other hosts can use.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use tokio::time::timeout;
use warren_agent_config::{AgentConfig, DEFAULT_PEER_PORT, GatewayUrl, ProxySettings};
use warren_core::net::destination::Target;
use warren_net::dial::resolve_host;

use crate::{
    gateway_list::GatewayList,
    identity::{DataDir, warn_if_not_saved},
};

/// Timeout for detecting this host's address.
const DETECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Documentation addresses (RFC 5737 and RFC 3849) that select the default routes. Nothing is sent
/// to them.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Where an agent's peers can reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerAddress {
    /// The `HOST:PORT` of its peer socket.
    Direct(String),
    /// It has no peer socket, or no address that other hosts can use.
    RelayOnly,
}

impl PeerAddress {
    /// Raft's membership and the gateway need an address for every agent. This one never resolves
    /// (RFC 6761, section 6.4).
    const ENCODED_RELAY_ONLY: &str = "relay.invalid:1";

    /// Reads the form in which the group and the gateway store an address.
    pub(crate) fn decode(text: &str) -> Self {
        if text == Self::ENCODED_RELAY_ONLY {
            Self::RelayOnly
        } else {
            Self::Direct(text.to_owned())
        }
    }

    /// The reverse of [`Self::decode`].
    pub(crate) fn encode(&self) -> String {
        match self {
            Self::Direct(address) => address.clone(),
            Self::RelayOnly => Self::ENCODED_RELAY_ONLY.to_owned(),
        }
    }

    /// Returns the port that the other agents of this one's group most likely use.
    pub(crate) fn usual_port(&self) -> u16 {
        if let Self::Direct(address) = self
            && let Ok(target) = address.parse::<Target>()
        {
            return target.port();
        }
        DEFAULT_PEER_PORT
    }
}

/// Detects this host's current address from its route to a gateway.
#[derive(Debug, Clone)]
pub(crate) struct AddressDetector {
    gateways: Vec<GatewayUrl>,
    proxy: ProxySettings,
    /// The wildcard address and port of the peer socket.
    bound: SocketAddr,
}

/// Returns the address to advertise at startup and, unless the address is fixed, a detector for
/// later changes. `bound` is the address of the peer socket, if there is one.
pub(crate) async fn initial_peer_address(
    config: &AgentConfig,
    data_dir: &DataDir,
    bound: Option<SocketAddr>,
) -> (PeerAddress, Option<AddressDetector>) {
    let Some(bound) = bound else {
        return (PeerAddress::RelayOnly, None);
    };
    if let Some(configured) = &config.peer_advertise {
        return (PeerAddress::Direct(configured.to_string()), None);
    }
    if !bound.ip().is_unspecified() {
        return (PeerAddress::Direct(bound.to_string()), None);
    }

    let detector = AddressDetector {
        gateways: GatewayList::load(config).proven_urls(),
        proxy: config.proxy.clone(),
        bound,
    };
    let address = match detect_ip_with_fallback(&detector, data_dir).await {
        Some(ip) => PeerAddress::Direct(SocketAddr::new(ip, bound.port()).to_string()),
        None => PeerAddress::RelayOnly,
    };
    (address, Some(detector))
}

impl AddressDetector {
    /// Returns the current `HOST:PORT`, or `None` while there is no route to a gateway.
    pub(crate) async fn detect(&self) -> Option<String> {
        let detected = timeout(DETECT_TIMEOUT, self.detect_ip())
            .await
            .ok()
            .flatten()?;
        Some(SocketAddr::new(detected, self.bound.port()).to_string())
    }

    async fn detect_ip(&self) -> Option<IpAddr> {
        for gateway in &self.gateways {
            let (host, _) = self.proxy.first_hop(gateway);
            let Ok(first_hops) = resolve_host(host, DETECT_TIMEOUT).await else {
                continue;
            };
            let sources: Vec<_> = first_hops.into_iter().filter_map(source_ip_to).collect();
            let is_proxied = self.proxy.proxy_for(gateway.target()).is_some();
            if let Some(chosen) = choose_ip(self.bound.ip(), sources, is_proxied, other_local_ips) {
                return Some(chosen);
            }
        }
        None
    }
}

/// Chooses the address to advertise for a socket that is bound to the wildcard address `bound`.
///
/// `sources` are this host's addresses toward the gateway or its proxy. If none of them is of use
/// to a peer, as with a proxy on loopback, one of the host's `others` is chosen.
fn choose_ip(
    bound: IpAddr,
    mut sources: Vec<IpAddr>,
    is_proxied: bool,
    others: impl FnOnce() -> Vec<IpAddr>,
) -> Option<IpAddr> {
    if sources.is_empty() {
        return None;
    }

    // Prefer IPv4: a peer may have no IPv6, and IPv6 source addresses are often temporary (RFC
    // 8981).
    sources.sort_by_key(IpAddr::is_ipv6);
    if let Some(ip) = first_usable(bound, &sources).or_else(|| first_usable(bound, &others())) {
        return Some(ip);
    }

    // A host whose only network is loopback, and which runs the gateway too, has all of its peers
    // on it. A proxy on loopback shows no such thing.
    if is_proxied {
        return None;
    }
    sources
        .into_iter()
        .find(|ip| ip.is_loopback() && accepts(bound, *ip))
}

fn first_usable(bound: IpAddr, addresses: &[IpAddr]) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|ip| accepts(bound, *ip) && is_reachable_from_other_hosts(*ip))
}

/// Returns whether a socket that is bound to the wildcard address `bound` accepts connections to
/// `ip`.
fn accepts(bound: IpAddr, ip: IpAddr) -> bool {
    bound.is_ipv6() || ip.is_ipv4()
}

fn is_reachable_from_other_hosts(ip: IpAddr) -> bool {
    let is_link_scoped = match ip {
        // 192.0.0.0/29 belongs to the host's own 464XLAT translator (RFC 7335).
        IpAddr::V4(ip) => ip.is_link_local() || matches!(ip.octets(), [192, 0, 0, 0..8]),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !is_link_scoped && !ip.is_loopback() && !ip.is_unspecified()
}

/// Returns this host's addresses on its default routes, followed by those of all interfaces that are
/// up, IPv4 first.
fn other_local_ips() -> Vec<IpAddr> {
    // The default routes work even in a sandbox that forbids listing the interfaces.
    let mut of_interfaces: Vec<_> = if_addrs::get_if_addrs()
        .unwrap_or_default()
        .into_iter()
        .filter(if_addrs::Interface::is_oper_up)
        .map(|interface| interface.ip())
        .collect();
    of_interfaces.sort_by_key(IpAddr::is_ipv6);

    DEFAULT_ROUTE_PROBES
        .into_iter()
        .filter_map(source_ip_to)
        .chain(of_interfaces)
        .collect()
}

/// Returns the address of the interface that routes to a gateway or its proxy, or `None` if the
/// host has no address that peers could use.
///
/// A DNS outage must not change the agent's address. If no gateway resolves, this falls back to the
/// previously advertised address if the host still has it, and then to the address on the default
/// route.
#[allow(clippy::disallowed_methods, reason = "runs before serving")]
async fn detect_ip_with_fallback(detector: &AddressDetector, data_dir: &DataDir) -> Option<IpAddr> {
    if let Ok(Some(detected)) = timeout(DETECT_TIMEOUT, detector.detect_ip()).await {
        warn_if_not_saved(data_dir.store_peer_address(detected));
        return Some(detected);
    }

    let bound = detector.bound.ip();
    let previous = data_dir
        .last_peer_address()
        .filter(|ip| accepts(bound, *ip));
    let fallback = match previous {
        Some(ip) if UdpSocket::bind((ip, 0)).is_ok() => Some(ip),
        _ => first_usable(bound, &other_local_ips()).or(previous),
    };

    if let Some(address) = fallback {
        tracing::warn!(%address, "the agent found no route to a gateway, so it is advertising a fallback address to its peers");
    } else {
        tracing::warn!(listen = %detector.bound, "found no local address that peers can reach; set `peer_advertise`");
    }
    fallback
}

/// Returns the source address that the kernel would use to reach `destination`. Sends nothing.
fn source_ip_to(destination: IpAddr) -> Option<IpAddr> {
    let destination = destination.to_canonical();
    let any: IpAddr = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 443)).ok()?;
    socket.local_addr().ok().map(|local| local.ip())
}

#[cfg(test)]
mod tests {
    use warren_agent_config::ConfigOverrides;

    use super::*;

    #[test]
    fn advertised_address_is_accepted_by_the_socket_and_usable_by_peers() {
        let ips = |list: &str| {
            list.split_whitespace()
                .map(|ip| ip.parse().unwrap())
                .collect::<Vec<IpAddr>>()
        };
        // The socket, the addresses toward the first hop, whether that is a proxy, the other
        // addresses.
        let table = [
            ("::", "fd99::11 10.0.0.5", false, "", "10.0.0.5"),
            ("::", "fd99::11", false, "172.17.0.1", "fd99::11"),
            (
                "0.0.0.0",
                "fd99::11",
                false,
                "10.0.0.5 fd99::11",
                "10.0.0.5",
            ),
            ("0.0.0.0", "fd99::11", false, "fd99::11", ""),
            ("::", "127.0.0.1", true, "10.0.0.5", "10.0.0.5"),
            (
                "::",
                "::1",
                true,
                "169.254.1.1 192.0.0.2 fe80::1 fd99::11",
                "fd99::11",
            ),
            ("::", "127.0.0.1", true, "", ""),
            ("::", "127.0.0.1", false, "10.0.0.5", "10.0.0.5"),
            ("::", "127.0.0.1", false, "", "127.0.0.1"),
            ("::", "169.254.1.1", false, "", ""),
            ("::", "", false, "10.0.0.5", ""),
        ];
        for (bound, sources, is_proxied, others, expected) in table {
            let chosen = choose_ip(bound.parse().unwrap(), ips(sources), is_proxied, || {
                ips(others)
            });
            assert_eq!(
                chosen,
                ips(expected).pop(),
                "{bound} with {sources} and {others}"
            );
        }
    }

    #[tokio::test]
    async fn dns_failure_does_not_change_peer_address() {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(temp.path()).unwrap();
        let detector_for = |gateways: &[&str]| {
            let config = AgentConfig::load(
                None,
                ConfigOverrides::default().with(serde_json::json!({"gateways": gateways})),
            )
            .unwrap();
            AddressDetector {
                gateways: config.gateways,
                proxy: config.proxy,
                bound: "[::]:7400".parse().unwrap(),
            }
        };
        let unresolvable = "https://no-such-host.invalid";
        let loopback = "https://127.0.0.1";
        let previous: IpAddr = "127.0.0.9".parse().unwrap();
        data_dir.store_peer_address(previous).unwrap();
        let retained = detect_ip_with_fallback(&detector_for(&[unresolvable]), &data_dir).await;
        assert_eq!(retained, Some(previous));
        let both = detector_for(&[unresolvable, loopback]);
        let detected = detect_ip_with_fallback(&both, &data_dir).await.unwrap();
        assert_ne!(
            detected, previous,
            "the second gateway is used if the first does not resolve"
        );
        assert_eq!(data_dir.last_peer_address(), Some(detected));
        assert_eq!(
            detector_for(&[unresolvable]).detect().await,
            None,
            "a DNS failure must not change the address"
        );
        assert_eq!(
            detector_for(&[loopback]).detect().await,
            Some(SocketAddr::new(detected, 7_400).to_string())
        );
    }
}
