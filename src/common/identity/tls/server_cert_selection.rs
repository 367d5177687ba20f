//! Selects the certificate that a gateway presents to each client.

use std::sync::Arc;

use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};

use super::{SwappableKey, trust_store::is_internal_root};

/// Chooses between the gateway's internal certificate and an optional publicly trusted one.
///
/// Clients that list the gateway's CA in the `certificate_authorities` extension (RFC 8446, section
/// 4.2.4), such as agents and peer gateways, get the internal certificate. All other clients get
/// the public one if it is configured.
#[derive(Debug, Clone)]
pub struct GatewayCertResolver {
    pub internal: Arc<SwappableKey>,
    pub public: Option<Arc<SwappableKey>>,
}

impl From<Arc<SwappableKey>> for GatewayCertResolver {
    fn from(internal: Arc<SwappableKey>) -> Self {
        Self {
            internal,
            public: None,
        }
    }
}

/// Returns whether the client lists the gateway's own CA among those that it trusts.
fn trusts_internal_ca(hello: &ClientHello<'_>) -> bool {
    hello
        .certificate_authorities()
        .is_some_and(|names| names.iter().any(is_internal_root))
}

impl ResolvesServerCert for GatewayCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let internal = self.internal.current();
        Some(match &self.public {
            Some(public) if !trusts_internal_ca(&hello) => public.current(),
            // Cross-certificates are for agents that missed a CA rotation. They could confuse other
            // clients.
            None if internal.cert.len() > 1 && !trusts_internal_ca(&hello) => Arc::new(
                CertifiedKey::new(internal.cert[..1].to_vec(), internal.key.clone()),
            ),
            _ => internal,
        })
    }
}
