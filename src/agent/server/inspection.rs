//! The TLS client configuration for gateway connections, with detection of TLS inspection.
//!
//! An inspecting proxy presents its own certificate for the gateway's name. If its CA is in `extra_ca`, the
//! agent can recognize this and report it. Tunnels still cannot work, because the proxy cannot present the
//! agent's client certificate to the gateway.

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

/// Creates the TLS configuration for each gateway connection. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct GatewayTls {
    config: Arc<ClientConfig>,
    ours: Arc<Trust>,
    /// The CA certificates of TLS inspection proxies.
    extra: Option<Arc<Trust>>,
}

/// The certificate chain that a server presented, leaf first, whether or not it was trusted.
#[derive(Debug, Clone, Default)]
pub(crate) struct Shown(Arc<OnceLock<Vec<CertificateDer<'static>>>>);

/// Set during a handshake if a TLS inspection proxy intercepted the connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Opened(Arc<AtomicBool>);

impl GatewayTls {
    /// `client_cert` is the agent's certificate, or `None` before enrollment.
    pub(crate) fn new(
        ours: Arc<Trust>,
        extra: Option<Arc<Trust>>,
        shown: Option<Arc<SwappableKey>>,
        alpn: &[&str],
    ) -> Result<Self, TlsError> {
        Ok(Self { config: tls::agent_client(ours.clone(), shown, alpn)?, ours, extra })
    }

    /// Returns the configuration for one connection, and a flag that shows after the handshake whether the
    /// connection was inspected.
    pub(crate) fn begin(&self) -> (Arc<ClientConfig>, Opened) {
        if self.extra.is_none() {
            return (self.config.clone(), Opened::default());
        }
        let (config, opened, _) = self.begin_watched();
        (config, opened)
    }

    /// Like [`Self::client_config`], but also captures the server's certificate chain.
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
    /// Returns the chain, which is empty if the handshake did not get that far.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        self.0.get().map(Vec::as_slice).unwrap_or_default()
    }
}

impl Opened {
    pub(crate) fn is_opened(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Logs a warning if the connection was inspected.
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

/// Returns the hint for a gateway that received no client certificate although the agent presented one.
pub(crate) fn advice(gateway: &GatewayUrl) -> String {
    format!(
        "the gateway did not receive this agent's client certificate, probably because a proxy or load \
         balancer terminates TLS; exempt {} from TLS inspection or enable TLS passthrough",
        gateway.host()
    )
}

/// Verifies against the gateway CAs and, if the issuer is unknown, against `extra_ca`. Records the presented
/// chain.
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
        // `BadSignature` means a CA with the same name but a different key.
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
