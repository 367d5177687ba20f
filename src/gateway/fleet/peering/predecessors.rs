//! Connects a gateway with the processes that it has replaced in hot restarts.
//!
//! Each of them listens on a loopback port. It is queried about its sessions like a peer gateway,
//! and the tunnels on which those sessions resume are forwarded to it. It is never given a new
//! session. It receives no health reports, so this process sends it the state of each drain.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::sleep;
use tracing::debug;
use warren_core::{
    id::GatewayId, limits::retirement::RECHECK_INTERVAL, message_formatting::error_chain,
};
use warren_tunnel::{Bundles, CloseReason, replica::GatewaySelector};

use super::{PeerGateway, PeerGatewayDialer, PeerGateways, PeerLimits};
use crate::registry::Registry;

/// This gateway's own old processes, by generation.
#[derive(Debug, Default)]
pub(super) struct Predecessors {
    running: BTreeMap<u32, Predecessor>,
    exited: BTreeSet<u32>,
}

impl Predecessors {
    fn register(&mut self, generation: u32, url: String) {
        self.running
            .insert(generation, Predecessor { url, peer: None });
        self.exited.remove(&generation);
    }

    /// Records that a process has exited, and returns the last tunnel to it.
    fn record_exit(&mut self, generation: u32) -> Option<PeerGateway> {
        self.exited.insert(generation);
        self.running.remove(&generation)?.peer
    }
}

#[derive(Debug)]
struct Predecessor {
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
    ) -> ! {
        let url = format!("https://127.0.0.1:{port}");
        let predecessors = &self.peers.inner.predecessors;
        predecessors.write().register(generation, url.clone());
        let _registration = Registration {
            peers: &self.peers,
            generation,
        };

        loop {
            match self.dial(gateway, &url, GatewaySelector::Any).await {
                Ok(tunnel) => {
                    let peer = PeerGateway::new(gateway, tunnel.clone(), PeerLimits::default());
                    if let Some(predecessor) = predecessors.write().running.get_mut(&generation) {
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

async fn report_drains(predecessor: &PeerGateway, registry: &Registry) -> ! {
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
            .running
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
        generation > own || self.inner.predecessors.read().exited.contains(&generation)
    }

    pub(super) fn predecessor_url(&self, generation: u32) -> Option<String> {
        let predecessors = self.inner.predecessors.read();
        Some(predecessors.running.get(&generation)?.url.clone())
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let peer = self
            .peers
            .inner
            .predecessors
            .write()
            .record_exit(self.generation);
        if let Some(peer) = peer {
            peer.tunnel.close(CloseReason::Shutdown, "no longer needed");
        }
    }
}
