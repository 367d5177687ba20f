//! Finds a peer gateway that can take new sessions while this one shuts down.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use futures_util::future::join_all;
use tokio::time::timeout;
use warren_tunnel::{IncomingSession, OpenRequest, OpenResult};

use super::PeerGateways;

/// Name of the control session in which a peer gateway asks this one to take over. Accepting it means yes.
pub(crate) const TAKE_OVER: &str = "take-over";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl PeerGateways {
    /// Stops offering this gateway as a successor, and returns whether a peer agrees to be its successor. Of two
    /// gateways that call this at the same time, at least one is refused by the other.
    pub async fn find_successor(&self) -> bool {
        self.inner.is_shutting_down.store(true, SeqCst);
        let requests = self.available().into_iter().map(|peer| async move {
            let request = OpenRequest { name: TAKE_OVER.to_owned(), ..OpenRequest::control() };
            matches!(timeout(RESPONSE_TIMEOUT, peer.tunnel.open(request)).await, Ok(Ok(_)))
        });
        join_all(requests).await.contains(&true)
    }

    pub(crate) async fn serve_take_over(self, incoming: IncomingSession) {
        if self.inner.is_shutting_down.load(SeqCst) {
            return incoming.reject(OpenResult::Busy, "that gateway is shutting down too");
        }
        incoming.accept().close_gracefully().await;
    }
}
