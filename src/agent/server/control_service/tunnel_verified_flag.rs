//! Records that a tunnel is verified, meaning that the gateway has exchanged data over it.

use tokio::sync::watch;

/// Records that a tunnel is verified, meaning that it has carried data in both directions. The flag
/// is shared by the tunnel and its sessions, and is never cleared.
#[derive(Debug, Clone, Default)]
pub(crate) struct TunnelVerification(watch::Sender<bool>);

impl TunnelVerification {
    pub(crate) fn mark_verified(&self) {
        self.0
            .send_if_modified(|is_verified| !std::mem::replace(is_verified, true));
    }

    /// Resolves once the tunnel is verified.
    pub(crate) async fn wait_until_verified(&self) {
        // This cannot fail: we hold the sender.
        let _ = self
            .0
            .subscribe()
            .wait_for(|is_verified| *is_verified)
            .await;
    }
}
