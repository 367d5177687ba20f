//! Answers what peer gateways ask about this gateway, its store and its agents.

use warren_api::v1;
use warren_core::id::GatewayId;
use warren_store::{CommittedRows, Store, StoreError, clock};

use crate::{
    peer_relay::PeerRelay,
    peering::{PeerGateways, store_isolation::has_store, view_sync::refresh_own_view},
    registry::{Registry, retirement::StrandedResources},
};

/// Serves the requests of peer gateways that are not about callers.
#[derive(Debug, Clone)]
pub struct PeerResponder {
    store: Store,
    registry: Registry,
    peers: PeerGateways,
    pub relay: PeerRelay,
}

impl PeerResponder {
    pub fn new(store: Store, registry: Registry, peers: PeerGateways) -> Self {
        // A forwarded stream is not forwarded again, so this relay needs no peer gateways.
        let relay = PeerRelay::new(registry.clone(), store.clone(), PeerGateways::default());
        Self {
            store,
            registry,
            peers,
            relay,
        }
    }

    /// Returns whether the store lists the gateway. A certificate can outlive its gateway.
    pub async fn is_registered(&self, gateway: GatewayId) -> Result<bool, StoreError> {
        let view = self.store.view();
        let found = view.find(|records| records.has_gateway(gateway).then_some(()));
        Ok(found.await?.is_some())
    }

    /// Applies a peer's change. Returns `false` if that takes too long.
    pub async fn refresh_view(&self, request: v1::RefreshViewRequest) -> bool {
        let rows = CommittedRows::decode(&request.committed_rows);
        refresh_own_view(&self.store, rows.as_ref()).await
    }

    /// Returns whether this gateway could serve in a peer's place.
    pub fn readiness(&self) -> v1::GetReadinessResponse {
        v1::GetReadinessResponse {
            has_store: has_store(&self.store),
            has_store_time: !clock::is_skewed(),
            can_take_over: self.peers.can_take_over(),
        }
    }

    /// Records what this process's successor knows about drains.
    pub fn record_drains(&self, report: v1::ReportDrainsRequest) {
        let mut stranded = StrandedResources::new();
        for agent in report.agents {
            if let Ok(id) = agent.agent_id.parse() {
                let names = agent.stranded_resources.iter();
                stranded.insert(id, names.filter_map(|name| name.parse().ok()).collect());
            }
        }
        self.registry.set_drains_at_successor(stranded);
    }

    /// Records that a peer, or this process's successor, has just shown that it has the store.
    pub fn record_peer_with_store(&self) {
        self.peers.record_peer_with_store();
    }
}
