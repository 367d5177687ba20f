//! Puts a change into effect at all gateways before the API acknowledges it. Its client may use
//! any of them next.

use futures_util::future::join_all;
use warren_net::sampled;
use warren_store::Store;

use super::PeerGateways;
use crate::metrics::count_unconfirmed_change;

/// Waits briefly until this gateway and its peers have read the store's latest changes. One that
/// does not respond reads them by itself, or drains.
pub async fn refresh_views(peers: &PeerGateways, store: &Store) {
    let requests = peers.available().into_iter().map(|peer| async move {
        if !peer.refresh_view().await {
            count_unconfirmed_change();
            sampled!(warn, gateway = %peer.gateway, "peer gateway did not confirm a change");
        }
    });
    tokio::join!(store.view().try_refresh(), join_all(requests));
}
