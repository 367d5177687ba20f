//! Answers what peer gateways ask about this gateway, its store and its agents.

use futures_util::future::BoxFuture;
use warren_core::id::GatewayId;
use warren_store::{Store, StoreError};
use warren_tunnel::IncomingSession;

use crate::{
    peer_relay::PeerRelay,
    peering::{
        PeerGateways, TAKE_OVER,
        store_isolation::{HAS_STORE, HAS_TIME, SUCCESSOR_HAS_STORE, has_store},
        view_sync::REFRESH_VIEW,
    },
    registry::Registry,
};

/// Serves the requests of peer gateways that are not about callers.
#[derive(Debug)]
pub struct PeerResponder {
    store: Store,
    peers: PeerGateways,
    pub relay: PeerRelay,
}

impl PeerResponder {
    pub fn new(store: Store, registry: Registry, peers: PeerGateways) -> Self {
        // A forwarded stream is not forwarded again, so this relay needs no peer gateways.
        let relay = PeerRelay::new(registry, store.clone(), PeerGateways::default());
        Self {
            store,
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

    /// Returns the answer to the question that a control session names, or `None` if it names none.
    pub fn find_answer(&self, incoming: &IncomingSession) -> Option<BoxFuture<'static, bool>> {
        let is_yes = match incoming.request().name.as_str() {
            REFRESH_VIEW => {
                let store = self.store.clone();
                return Some(Box::pin(async move { store.view().try_refresh().await }));
            }
            HAS_STORE => has_store(&self.store),
            HAS_TIME => self.peers.has_time(&self.store),
            SUCCESSOR_HAS_STORE => {
                self.peers.record_current_successor();
                true
            }
            TAKE_OVER => self.peers.can_take_over(),
            _ => return None,
        };
        Some(Box::pin(std::future::ready(is_yes)))
    }
}
