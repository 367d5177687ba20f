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
use warren_identity::{SwappableKey, TlsError, TrustStore, tls};
use warren_net::tls::{CertVerification, with_self_signed_roots};

use crate::config::GatewayUrl;

/// Creates the TLS configuration for each gateway connection. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct GatewayTls {
    config: Arc<ClientConfig>,
    /// `None` if the gateway is not verified.
    gateway_cas: Option<Arc<TrustStore>>,
    /// The CA certificates of TLS inspection proxies.
    extra_cas: Option<Arc<TrustStore>>,
}

/// The certificate chain that a server presented, leaf first, whether or not it was trusted.
#[derive(Debug, Clone, Default)]
pub(crate) struct PresentedChain(Arc<OnceLock<Vec<CertificateDer<'static>>>>);

/// A flag that is set during a handshake if a TLS inspection proxy intercepted the connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct InspectionFlag(Arc<AtomicBool>);

impl GatewayTls {
    /// Creates the configuration. `client_cert` is the agent's certificate, or `None` before enrollment.
    pub(crate) fn new(
        gateway_cas: Arc<TrustStore>,
        extra_cas: Option<Arc<TrustStore>>,
        client_cert: Option<Arc<SwappableKey>>,
        alpn: &[&str],
    ) -> Result<Self, TlsError> {
        Ok(Self {
            config: tls::agent_client_config(gateway_cas.clone(), client_cert, alpn)?,
            gateway_cas: Some(gateway_cas),
            extra_cas,
        })
    }

    /// Creates a configuration that accepts any gateway. Use it only to download the CA certificate.
    pub(crate) fn unverified(extra_cas: Option<Arc<TrustStore>>, alpn: &[&str]) -> Result<Self, TlsError> {
        let config = warren_net::tls::client_config(&CertVerification::None, alpn.first().copied());
        Ok(Self { config: Arc::new(config.map_err(|_| TlsError::NoRoots)?), gateway_cas: None, extra_cas })
    }

    /// Returns the configuration for one connection, and a flag that shows after the handshake whether the
    /// connection was inspected.
    pub(crate) fn client_config(&self) -> (Arc<ClientConfig>, InspectionFlag) {
        let (config, inspection, _) = self.client_config_capturing_chain();
        (config, inspection)
    }

    /// Like [`Self::client_config`], but also captures the server's certificate chain.
    pub(crate) fn client_config_capturing_chain(
        &self,
    ) -> (Arc<ClientConfig>, InspectionFlag, PresentedChain) {
        let (inspection, presented) = (InspectionFlag::default(), PresentedChain::default());
        let Some(gateway_cas) = &self.gateway_cas else {
            return (self.config.clone(), inspection, presented);
        };
        let verifier = InspectionVerifier {
            gateway_cas: with_self_signed_roots(gateway_cas.server_verifier(), gateway_cas.roots()),
            extra_cas: self.extra_cas.as_ref().map(|extra_cas| extra_cas.server_verifier()),
            inspection: inspection.clone(),
            presented: presented.clone(),
        };
        let mut config = ClientConfig::clone(&self.config);
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
        (Arc::new(config), inspection, presented)
    }
}

impl PresentedChain {
    /// Returns the chain, which is empty if the handshake did not get that far.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        self.0.get().map(Vec::as_slice).unwrap_or_default()
    }
}

impl InspectionFlag {
    pub(crate) fn is_inspected(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Logs a warning if the connection was inspected.
    pub(crate) fn warn_if_inspected(&self, gateway: &GatewayUrl) {
        if self.is_inspected() {
            tracing::warn!(
                %gateway,
                "TLS inspection detected: the gateway certificate was issued by a CA in `extra_ca`; exempt \
                 the gateway host from inspection"
            );
        }
    }
}

/// Returns the hint for a gateway that received no client certificate although the agent presented one.
pub(crate) fn missing_client_cert_hint(gateway: &GatewayUrl) -> String {
    format!(
        "the gateway did not receive this agent's client certificate, probably because a proxy or load \
         balancer terminates TLS; exempt {} from TLS inspection or enable TLS passthrough",
        gateway.host()
    )
}

/// Verifies against the gateway CAs and, if the issuer is unknown, against `extra_ca`. Records the presented
/// chain.
#[derive(Debug)]
struct InspectionVerifier {
    gateway_cas: Arc<dyn ServerCertVerifier>,
    extra_cas: Option<Arc<dyn ServerCertVerifier>>,
    inspection: InspectionFlag,
    presented: PresentedChain,
}

impl ServerCertVerifier for InspectionVerifier {
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        self.gateway_cas.root_hint_subjects()
    }

    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain =
            [leaf].into_iter().chain(intermediates).map(|certificate| certificate.clone().into_owned());
        self.presented.0.get_or_init(|| chain.collect());
        let gateway_result = self.gateway_cas.verify_server_cert(leaf, intermediates, name, ocsp, now);
        let Some(extra_cas) = &self.extra_cas else { return gateway_result };
        // `BadSignature` means a CA with the same name but a different key.
        let Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) =
            gateway_result
        else {
            return gateway_result;
        };
        let extra_result = extra_cas.verify_server_cert(leaf, intermediates, name, ocsp, now);
        self.inspection.0.store(extra_result.is_ok(), Ordering::Relaxed);
        extra_result
    }

    warren_core::forward_signature_checks!(|this| this.gateway_cas);
}

#[cfg(test)]
pub(crate) mod tests;
