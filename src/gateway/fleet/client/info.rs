//! What request handlers know about the client of a connection to the main port.

use std::{net::SocketAddr, sync::Arc};

use tokio::sync::SetOnce;
use tokio_util::sync::CancellationToken;
use warren_core::id::Tenant;
use warren_identity::{IdentityError, PeerIdentity};

/// The header or trailer that carries a stable code for why a request was rejected.
pub const REASON_HEADER: &str = "warren-reason";

/// The client of a connection. The listener adds this to the extensions of every request.
#[derive(Debug, Clone)]
pub struct ClientInfo {
    pub address: SocketAddr,
    pub auth_state: ConnectionAuthState,
    /// The agent identity in the client certificate, or why there is none. The certificate may have
    /// expired or been revoked since the handshake.
    pub identity: Result<PeerIdentity, IdentityError>,
}

/// Records whether a connection has authenticated, which happens when one of its requests presents
/// a valid token.
#[derive(Debug, Clone, Default)]
pub struct ConnectionAuthState(Arc<SetOnce<Option<Tenant>>>);

impl ConnectionAuthState {
    /// Waits until the connection is authenticated. Returns the tenant that it counts against, if
    /// any.
    pub async fn wait_until_authenticated(&self) -> Option<Tenant> {
        *self.0.wait().await
    }

    /// Marks the connection as authenticated by a token of `tenant`, which is `None` for global
    /// scope.
    pub fn mark_authenticated(&self, tenant: Option<Tenant>) {
        // Only the first token counts.
        let _ = self.0.set(tenant);
    }
}

/// A request extension that signals that an anonymous request's whole body has arrived. The handler
/// signals this by canceling the `CancellationToken`. From then on, the request cannot be evicted
/// to make room for other anonymous requests.
#[derive(Debug, Clone, Default)]
pub struct BodyReceived(pub CancellationToken);
