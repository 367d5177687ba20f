//! Keeps sessions and health checks away from the ports on which agents listen.
//!
//! The gateway holds the CA, so it could pose as a peer at a peer port, and the status page trusts
//! loopback clients. No egress rule lifts this restriction.

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use tokio::time::Instant;
use warren_core::net::destination::{Target, reaches_listener};

use super::{DialFailure, TargetDialer};

impl TargetDialer {
    /// Fails if any of the resolved `addresses` of `target` leads to a listener of this agent or of
    /// a peer.
    pub(super) async fn reject_agent_listeners(
        &self,
        target: &Target,
        addresses: &[IpAddr],
        deadline: Instant,
    ) -> Result<(), DialFailure> {
        let port = target.port();
        let view = self.view.borrow().clone();
        let peers: Vec<_> = view
            .state
            .members
            .values()
            .filter_map(|member| member.peer_address.parse::<Target>().ok())
            .filter(|peer| peer.port() == port)
            .collect();

        let mut peer_listeners = Vec::new();
        for peer in peers {
            // If the name does not resolve, the peer is unreachable for this agent's Raft traffic
            // as well.
            let resolved = self
                .resolver
                .resolve(peer.host(), deadline)
                .await
                .unwrap_or_default();
            peer_listeners.extend(resolved.into_iter().map(|ip| SocketAddr::new(ip, port)));
        }

        for &address in addresses {
            let mut listeners = self.site.listeners.iter().chain(&peer_listeners);
            if listeners.any(|listener| {
                reaches_listener(SocketAddr::new(address, port), *listener, is_local)
            }) {
                return Err(DialFailure::AgentListener {
                    target: target.clone(),
                });
            }
        }
        Ok(())
    }
}

/// Whether `ip` belongs to this host right now. Sends nothing. If the answer is unknown, for
/// example because no file descriptor is free, the address counts as local.
fn is_local(ip: IpAddr) -> bool {
    use io::ErrorKind::{AddrNotAvailable, HostUnreachable, InvalidInput, NetworkUnreachable};
    const DISCARD_PORT: u16 = 9;
    // With `ip_nonlocal_bind`, Linux binds any address, but it has no route from one that is not
    // its own.
    match UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect((ip, DISCARD_PORT))) {
        Ok(()) => true,
        Err(error) => !matches!(
            error.kind(),
            AddrNotAvailable | HostUnreachable | InvalidInput | NetworkUnreachable
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_host_are_local() {
        assert!(is_local([127, 0, 0, 1].into()));
        assert!(!is_local([203, 0, 113, 77].into()));
    }
}
