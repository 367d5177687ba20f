//! Selects the certificate that a gateway presents to each client.

use std::sync::Arc;

use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{SwappableKey, trust::is_own_root};

/// Chooses between the gateway's internal certificate and an optional publicly trusted one.
///
/// Clients that list the gateway's CA in the `certificate_authorities` extension (RFC 8446, section 4.2.4),
/// such as agents and peer gateways, get the internal certificate. All other clients get the public one if it
/// is configured.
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
