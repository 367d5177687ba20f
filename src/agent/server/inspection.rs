//! TLS towards gateways, and proxies that inspect it.
//!
//! An inspecting proxy presents its own certificate for the gateway's name. Its root is in `extra_ca`, so
//! that the agent can tell such a connection from a broken one. The connection is of little use anyway: the
//! proxy cannot present the agent's certificate to the gateway, which then does not know the agent.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use rustls::{
    CertificateError, ClientConfig, DistinguishedName, Error,
    client::danger::{ServerCertVerified, ServerCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use warren_identity::{SwappableKey, TlsError, Trust, tls};

use crate::config::GatewayUrl;

/// How connections to gateways are secured. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct GatewayTls {
    config: Arc<ClientConfig>,
    ours: Arc<Trust>,
    /// Roots of proxies that inspect TLS.
    extra: Option<Arc<Trust>>,
}

/// The certificates that the other side of one connection presented, leaf first, trusted or not.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shown(Arc<OnceLock<Vec<CertificateDer<'static>>>>);

/// Whether a proxy inspected one connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Opened(Arc<AtomicBool>);

impl GatewayTls {
    /// `shown` is the agent's certificate. Before the enrolment there is none.
    pub(crate) fn new(
        ours: Arc<Trust>,
        extra: Option<Arc<Trust>>,
        shown: Option<Arc<SwappableKey>>,
        alpn: &[&str],
    ) -> Result<Self, TlsError> {
        Ok(Self { config: tls::agent_client(ours.clone(), shown, alpn)?, ours, extra })
    }

    /// The configuration for one connection. After the handshake, the second value tells whether a proxy
    /// inspected it.
    pub(crate) fn begin(&self) -> (Arc<ClientConfig>, Opened) {
        if self.extra.is_none() {
            return (self.config.clone(), Opened::default());
        }
        let (config, opened, _) = self.begin_watched();
        (config, opened)
    }

    /// Like [`Self::begin`]. The third value holds the presented certificates as soon as they arrive.
    pub(crate) fn begin_watched(&self) -> (Arc<ClientConfig>, Opened, Shown) {
        let (opened, shown) = (Opened::default(), Shown::default());
        let verifier = Verifier {
            ours: self.ours.server_verifier(),
            extra: self.extra.as_ref().map(|extra| extra.server_verifier()),
            opened: opened.clone(),
            shown: shown.clone(),
        };
        let mut config = ClientConfig::clone(&self.config);
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        (Arc::new(config), opened, shown)
    }
}

impl Shown {
    /// Empty if the handshake did not get that far.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        self.0.get().map(Vec::as_slice).unwrap_or_default()
    }
}

impl Opened {
    pub(crate) fn is_opened(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Logs a warning if a proxy inspected it.
    pub(crate) fn warn(&self, gateway: &GatewayUrl) {
        if self.is_opened() {
            tracing::warn!(
                %gateway,
                "TLS inspection detected: the gateway certificate was issued by a CA in `extra_ca`; exempt \
                 the gateway host from inspection"
            );
        }
    }
}

/// What to do when a gateway saw no certificate, although the agent presented one.
pub(crate) fn advice(gateway: &GatewayUrl) -> String {
    format!(
        "the gateway did not receive this agent's client certificate, probably because a proxy or load \
         balancer terminates TLS; exempt {} from TLS inspection or enable TLS passthrough",
        gateway.host()
    )
}

/// Checks our roots first, and the extra roots if ours do not know the issuer. Keeps the presented
/// certificates.
#[derive(Debug)]
struct Verifier {
    ours: Arc<dyn ServerCertVerifier>,
    extra: Option<Arc<dyn ServerCertVerifier>>,
    opened: Opened,
    shown: Shown,
}

impl ServerCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        self.ours.root_hint_subjects()
    }

    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = [leaf].into_iter().chain(intermediates).map(|one| one.clone().into_owned());
        self.shown.0.get_or_init(|| chain.collect());
        let by_ours = self.ours.verify_server_cert(leaf, intermediates, name, ocsp, now);
        let Some(extra) = &self.extra else { return by_ours };
        // The second error: an authority of the same name with another key.
        let Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) =
            by_ours
        else {
            return by_ours;
        };
        let by_extra = extra.verify_server_cert(leaf, intermediates, name, ocsp, now);
        self.opened.0.store(by_extra.is_ok(), Ordering::Relaxed);
        by_extra
    }

    warren_core::forward_signature_checks!(|this| this.ours);
}

#[cfg(test)]
pub(crate) mod tests;
