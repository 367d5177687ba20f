//! Puts a change into effect at all gateways before the API acknowledges it. Its client may use
//! any of them next.

use futures_util::future::join_all;
use warren_net::sampled;
use warren_store::{CommittedRows, Store};

use super::PeerGateways;
use crate::metrics::count_unconfirmed_change;

/// Waits briefly until this gateway and its peers have applied `rows`, or without those, have read
/// the store's latest changes. One that does not respond reads them by itself, or drains.
pub async fn refresh_views(peers: &PeerGateways, store: &Store, rows: Option<&CommittedRows>) {
    let requests = peers.available().into_iter().map(|peer| async move {
        if !peer.refresh_view(rows).await {
            count_unconfirmed_change();
            sampled!(warn, gateway = %peer.gateway, "peer gateway did not confirm a change");
        }
    });
    tokio::join!(refresh_own_view(store, rows), join_all(requests));
}

/// Returns whether the change is in effect at this gateway.
pub(crate) async fn refresh_own_view(store: &Store, rows: Option<&CommittedRows>) -> bool {
    let view = store.view();
    let is_applied = match rows {
        Some(rows) => view.apply_committed(rows).await,
        None => false,
    };

    // A stale view may lack what the rows refer to.
    let is_current = (is_applied && !view.is_stale()) || view.try_refresh().await;

    view.wait_for_successor().await;
    is_current
}
