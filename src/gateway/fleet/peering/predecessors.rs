//! Connects a gateway with the processes that it has replaced in hot restarts.
//!
//! Each of them listens on a loopback port. It is queried about its sessions like a peer gateway,
//! and the tunnels on which those sessions resume are forwarded to it. It is never given a new
//! session. It receives no health reports, so this process sends it the state of each drain.

use std::convert::Infallible;

use tokio::time::sleep;
use tracing::debug;
use warren_core::{
    id::GatewayId, limits::retirement::RECHECK_INTERVAL, message_formatting::error_chain,
};
use warren_tunnel::{Bundles, CloseReason, replica::GatewaySelector};

use super::{PeerGateway, PeerGatewayDialer, PeerGateways, PeerLimits};
use crate::registry::Registry;

#[derive(Debug)]
pub(super) struct Predecessor {
    url: String,
    /// `None` until the first tunnel is up.
    peer: Option<PeerGateway>,
}

/// Forgets a predecessor when it is dropped.
struct Registration<'a> {
    peers: &'a PeerGateways,
    generation: u32,
}

impl PeerGatewayDialer {
    /// Keeps a tunnel to the predecessor on the loopback `port`, until the future is dropped.
    pub async fn connect_predecessor(
        &self,
        registry: &Registry,
        gateway: GatewayId,
        generation: u32,
        port: u16,
    ) -> Infallible {
        let url = format!("https://127.0.0.1:{port}");
        let predecessors = &self.peers.inner.predecessors;
        predecessors.write().insert(
            generation,
            Predecessor {
                url: url.clone(),
                peer: None,
            },
        );
        self.peers
            .inner
            .exited_predecessors
            .write()
            .remove(&generation);
        let _registration = Registration {
            peers: &self.peers,
            generation,
        };

        loop {
            match self.dial(gateway, &url, GatewaySelector::Any).await {
                Ok(tunnel) => {
                    let peer = PeerGateway::new(gateway, tunnel.clone(), PeerLimits::default());
                    if let Some(predecessor) = predecessors.write().get_mut(&generation) {
                        predecessor.peer = Some(peer.clone());
                    }

                    tokio::select! {
                        _ = tunnel.closed() => {}
                        never = report_drains(&peer, registry) => match never {},
                    }
                }
                Err(error) => {
                    debug!(
                        generation,
                        error = error_chain(&*error),
                        "failed to connect to an old process"
                    )
                }
            }
            sleep(self.timeouts().predecessor_retry_delay).await;
        }
    }
}

async fn report_drains(predecessor: &PeerGateway, registry: &Registry) -> Infallible {
    loop {
        predecessor
            .report_drains(registry.list_stranded_resources())
            .await;
        sleep(RECHECK_INTERVAL).await;
    }
}

impl PeerGateways {
    /// Returns the old processes of this gateway that can be queried. They have this gateway's ID.
    pub fn predecessors(&self) -> Vec<PeerGateway> {
        let predecessors = self.inner.predecessors.read();
        predecessors
            .values()
            .filter_map(|known| known.peer.clone())
            .filter(|peer| peer.tunnel.status().borrow().closed.is_none())
            .collect()
    }

    /// Whether this gateway's process `generation` is known to have exited. `own` is the generation
    /// of this process.
    pub fn has_exited(&self, generation: u32, own: u32) -> bool {
        // The successor knows of newer processes, and has taken over the links to older ones.
        if self
            .inner
            .inbound_bundles
            .get()
            .is_none_or(Bundles::has_handed_over)
        {
            return false;
        }

        // Generations count from zero again after a restart.
        generation > own || self.inner.exited_predecessors.read().contains(&generation)
    }

    pub(super) fn predecessor_url(&self, generation: u32) -> Option<String> {
        Some(self.inner.predecessors.read().get(&generation)?.url.clone())
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let inner = &self.peers.inner;
        inner.exited_predecessors.write().insert(self.generation);

        let removed = inner.predecessors.write().remove(&self.generation);
        if let Some(peer) = removed.and_then(|predecessor| predecessor.peer) {
            peer.tunnel.close(CloseReason::Shutdown, "no longer needed");
        }
    }
}
