//! The certificate for clients that do not trust the gateway's own CA, and its status.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use parking_lot::Mutex;
use rustls::{
    ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use warren_core::condition::ConditionKind;
use warren_fleet::{metrics, registry::Registry};
use warren_gateway_config::setup::{ServerCertificate, check_certificate};
use warren_identity::{SwappableKey, TlsError, Validity, tls::GatewayCertResolver};

/// The ALPN ID with which a CA validates a TLS-ALPN-01 challenge (RFC 8737, section 3).
pub(super) const ACME_ALPN: &str = "acme-tls/1";

/// The public certificate, if there is one. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct PublicCertificate {
    /// With ACME, this is unset until the first certificate has been issued.
    key: Arc<OnceLock<Arc<SwappableKey>>>,
    /// The responses to pending ACME challenges, by host name.
    challenges: Arc<Mutex<BTreeMap<String, Arc<CertifiedKey>>>>,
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
            key: Arc::new(key.map(OnceLock::from).unwrap_or_default()),
            challenges: Arc::default(),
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
        Arc::make_mut(&mut tls).cert_resolver = Arc::new(CertificateSelector {
            internal: internal.key.clone(),
            public: self.clone(),
        });
        tls
    }

    /// Presents this certificate, starting with the next handshake.
    pub(super) fn install(&self, chain_pem: &str, key_pem: &str) -> Result<(), TlsError> {
        let key = SwappableKey::key_from_pem(key_pem)?;
        match self.key.get() {
            Some(current) => current.swap(chain_pem, key)?,
            None => drop(self.key.set(SwappableKey::new(chain_pem, key)?)),
        }
        self.update_status();
        Ok(())
    }

    pub(super) fn set_challenges(&self, challenges: BTreeMap<String, Arc<CertifiedKey>>) {
        *self.challenges.lock() = challenges;
    }

    pub(super) fn validity(&self) -> Option<Validity> {
        self.key.get()?.validity().ok()
    }

    /// Exports the certificate's expiration time, and raises a condition while callers would reject
    /// it.
    pub(super) fn update_status(&self) {
        let Some(key) = self.key.get() else { return };
        if let Ok(validity) = key.validity() {
            metrics::set_certificate_expiry("public", validity.not_after);
        }
        let problem = check_certificate(key, &self.names, SystemTime::now()).err();
        let detail = problem.map(|problem| problem.to_string());
        let conditions = self.registry.health().gateway_conditions();
        conditions.set(ConditionKind::PublicCertificateInvalid, detail.as_deref());
    }
}

#[derive(Debug)]
struct CertificateSelector {
    internal: Arc<SwappableKey>,
    public: PublicCertificate,
}

impl ResolvesServerCert for CertificateSelector {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(mut offered) = hello.alpn()
            && offered.any(|protocol| protocol == ACME_ALPN.as_bytes())
        {
            let challenges = self.public.challenges.lock();
            return challenges.get(hello.server_name()?).cloned();
        }

        let resolver = GatewayCertResolver {
            internal: self.internal.clone(),
            public: self.public.key.get().cloned(),
        };
        resolver.resolve(hello)
    }
}
