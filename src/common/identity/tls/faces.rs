//! Which certificate a gateway shows to whom.

use std::sync::Arc;

use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{SwappableKey, trust::is_own_root};

/// The gateway's own certificate and, where there is one, a certificate for callers that a public authority has signed.
///
/// Agents, other gateways and whoever was given the gateway's root name that root in their handshake, and get the gateway's own
/// certificate. Everybody else gets the one for callers, whom their system's roots are enough for.
#[derive(Debug, Clone)]
pub struct Faces {
    pub own: Arc<SwappableKey>,
    pub callers: Option<Arc<SwappableKey>>,
}

impl From<Arc<SwappableKey>> for Faces {
    fn from(own: Arc<SwappableKey>) -> Self {
        Self { own, callers: None }
    }
}

impl ResolvesServerCert for Faces {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let trusts_own =
            || hello.certificate_authorities().is_some_and(|names| names.iter().any(is_own_root));
        let shown = self.callers.as_ref().filter(|_| !trusts_own()).unwrap_or(&self.own);
        Some(shown.current())
    }
}
