//! Records that a tunnel is verified, meaning that the gateway has exchanged data over it.

use tokio::sync::watch;

/// A one-way flag shared by a tunnel and its sessions.
#[derive(Debug, Clone, Default)]
pub(crate) struct TunnelVerification(watch::Sender<bool>);

impl TunnelVerification {
    pub(crate) fn mark_verified(&self) {
        self.0.send_if_modified(|is_verified| !std::mem::replace(is_verified, true));
    }

    /// Resolves once the tunnel is verified.
    pub(crate) async fn wait_until_verified(&self) {
        // This cannot fail: we hold the sender.
        let _ = self.0.subscribe().wait_for(|is_verified| *is_verified).await;
    }
}
