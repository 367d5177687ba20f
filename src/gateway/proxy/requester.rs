//! The client of a connection to the gateway's port.

use std::net::SocketAddr;

use tokio_util::sync::CancellationToken;
use warren_identity::{IdentityError, PeerIdentity};

/// The header, or trailer, with a stable identifier of why a request was refused.
pub const REASON: &str = "warren-reason";

/// The client of a connection. The listener puts it into the extensions of every request.
#[derive(Debug, Clone)]
pub struct Requester {
    pub address: SocketAddr,
    pub standing: Standing,
    /// The agent whose certificate the connection showed, or why there is none. It may have expired or been revoked
    /// since.
    pub identity: Result<PeerIdentity, IdentityError>,
}

/// Whether a connection's client is identified. It is a stranger until one of its calls has brought a valid
/// token.
#[derive(Debug, Clone, Default)]
pub struct Standing(CancellationToken);

impl Standing {
    /// Waits until the client is identified.
    pub async fn known(&self) {
        self.0.cancelled().await;
    }

    /// Marks the client as identified.
    pub fn prove(&self) {
        self.0.cancel();
    }
}
