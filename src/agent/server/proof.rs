//! Records that a tunnel is verified, meaning that the gateway has exchanged data over it.

use std::sync::Arc;

use tokio::sync::watch;

/// A one-way flag shared by a tunnel and its sessions.
#[derive(Debug, Clone)]
pub(crate) struct Proof(Arc<watch::Sender<bool>>);

impl Proof {
    pub(crate) fn absent() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }

    pub(crate) fn give(&self) {
        self.0.send_if_modified(|given| !std::mem::replace(given, true));
    }

    /// Resolves once the tunnel is verified.
    pub(crate) async fn given(&self) {
        // This cannot fail: we hold the sender.
        let _ = self.0.subscribe().wait_for(|given| *given).await;
    }
}
