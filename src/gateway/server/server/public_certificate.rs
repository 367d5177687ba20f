//! The certificate for clients that do not trust the gateway's own CA, and its status.

use std::{sync::Arc, time::SystemTime};

use rustls::ServerConfig;
use warren_core::status::ConditionKind;
use warren_gateway_config::setup::{ServerCertificate, check_certificate};
use warren_identity::{SwappableKey, Validity, tls::GatewayCertResolver};
use warren_proxy::{metrics, registry::Registry};

/// The public certificate, if there is one. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct PublicCertificate {
    key: Option<Arc<SwappableKey>>,
    /// The names against which callers verify the certificate.
    names: Vec<String>,
    registry: Registry,
}

impl PublicCertificate {
    pub(super) fn new(
        key: Option<Arc<SwappableKey>>,
        names: Vec<String>,
        registry: Registry,
    ) -> Self {
        Self {
            key,
            names,
            registry,
        }
    }

    /// Makes `tls` choose between this certificate and the internal one.
    pub(super) fn add_to(
        &self,
        mut tls: Arc<ServerConfig>,
        internal: &ServerCertificate,
    ) -> Arc<ServerConfig> {
        Arc::make_mut(&mut tls).cert_resolver = Arc::new(GatewayCertResolver {
            internal: internal.key.clone(),
            public: self.key.clone(),
        });
        tls
    }

    pub(super) fn validity(&self) -> Option<Validity> {
        self.key.as_ref()?.validity().ok()
    }

    /// Exports the certificate's expiration time, and raises a condition while callers would reject
    /// it.
    pub(super) fn update_status(&self) {
        let Some(key) = self.key.as_ref() else { return };
        if let Ok(validity) = key.validity() {
            metrics::set_certificate_expiry("public", validity.not_after);
        }
        let problem = check_certificate(key, &self.names, SystemTime::now()).err();
        let detail = problem.map(|problem| problem.to_string());
        let conditions = self.registry.health().gateway_conditions();
        conditions.set(ConditionKind::PublicCertificateInvalid, detail.as_deref());
    }
}
