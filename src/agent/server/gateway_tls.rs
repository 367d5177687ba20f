//! The TLS client configuration for gateway connections, with detection of TLS termination.
//!
//! A proxy or load balancer that terminates TLS cannot present the agent's client certificate to
//! the gateway, so tunnels cannot work even if the agent trusts it. The agent recognizes one during
//! the handshake and aborts it, so such a server receives neither a token nor a tunnel.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::{
    CertificateError, ClientConfig, DistinguishedName, Error, SignatureScheme,
    client::{
        ResolvesClientCert,
        danger::{ServerCertVerified, ServerCertVerifier},
    },
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use warren_agent_config::GatewayUrl;
use warren_identity::{SwappableKey, TlsError, TrustStore, ca, peer_identity::issuer_name, tls};
use warren_net::{
    dial::DialError,
    tls::{CertVerification, TlsFailure, with_self_signed_roots},
};
use warren_tunnel::dial::DialTls;

/// The hint shown when the gateway's certificate is not signed by a trusted CA.
pub const UNTRUSTED_CA_HINT: &str = "pass the gateway's CA certificate with --ca";
/// The start of the message for a connection whose TLS ends before the gateway.
pub const TLS_TERMINATED_MESSAGE: &str = "TLS is terminated by a proxy or load balancer";

/// Creates the TLS configuration for each gateway connection. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GatewayTls {
    config: Arc<ClientConfig>,
    /// `None` if the gateway is not verified.
    gateway_cas: Option<Arc<TrustStore>>,
    /// The CA certificates of proxies and load balancers.
    extra_cas: Option<Arc<TrustStore>>,
}

/// Records what the server does during one handshake. For a `wss://` URL, that is the inner
/// handshake.
#[derive(Debug, Clone, Default)]
pub struct HandshakeObserver(Arc<Mutex<ObservedHandshake>>);

#[derive(Debug, Default)]
struct ObservedHandshake {
    /// The certificate chain that the server presented, leaf first, whether or not it was trusted.
    chain: Vec<CertificateDer<'static>>,
    /// `None` until the server has presented its certificate.
    peer: Option<Peer>,
    /// The server requested a client certificate without naming any CA, as every gateway does.
    has_gateway_certificate_request: bool,
}

/// Who is at the other end of a handshake.
#[derive(Debug, Clone)]
enum Peer {
    Gateway,
    /// A proxy or load balancer that terminates TLS with a trusted certificate.
    Middlebox,
    /// A server whose certificate failed verification.
    Untrusted(Error),
}

impl GatewayTls {
    /// Creates the configuration. `client_cert` is the agent's certificate, or `None` before
    /// enrollment.
    pub fn new(
        gateway_cas: Arc<TrustStore>,
        extra_cas: Option<Arc<TrustStore>>,
        client_cert: Option<Arc<SwappableKey>>,
        alpn: &str,
    ) -> Result<Self, TlsError> {
        Ok(Self {
            config: tls::agent_client_config(gateway_cas.clone(), client_cert, &[alpn])?,
            gateway_cas: Some(gateway_cas),
            extra_cas,
        })
    }

    /// Creates a configuration that accepts any gateway. Use it only to download the CA
    /// certificate, or for a connection that carries nothing secret.
    pub fn unverified(extra_cas: Option<Arc<TrustStore>>, alpn: &str) -> Self {
        let config = warren_net::tls::client_config(&CertVerification::None, Some(alpn))
            .expect("no CA certificates are needed, and the provider supports TLS 1.2 and 1.3");
        Self {
            config: Arc::new(config),
            gateway_cas: None,
            extra_cas,
        }
    }

    /// Returns the settings for one connection to `gateway`, and the observer of its handshake.
    pub fn client_config(&self, gateway: &GatewayUrl) -> (DialTls, HandshakeObserver) {
        let observer = HandshakeObserver::default();
        let config = match &self.gateway_cas {
            Some(trusted) => self.observed_config(trusted, gateway, &observer),
            None => self.config.clone(),
        };
        if !gateway.is_websocket() {
            return (config.into(), observer);
        }
        let stores = self.extra_cas.iter().chain(&self.gateway_cas);
        let load_balancer_cas = stores
            .flat_map(|store| store.roots().roots.clone())
            .collect();
        (DialTls::for_websocket(config, load_balancer_cas), observer)
    }

    fn observed_config(
        &self,
        trusted: &Arc<TrustStore>,
        gateway: &GatewayUrl,
        observer: &HandshakeObserver,
    ) -> Arc<ClientConfig> {
        let (gateway_cas, extra_cas) = if gateway.is_websocket() {
            (trusted.internal_server_verifier(), None)
        } else {
            (
                with_self_signed_roots(trusted.server_verifier(), trusted.roots()),
                self.extra_cas
                    .as_ref()
                    .map(|extra_cas| extra_cas.server_verifier()),
            )
        };
        let verifier = RecordingVerifier {
            gateway_cas,
            extra_cas,
            observer: observer.clone(),
        };

        let mut config = ClientConfig::clone(&self.config);
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));

        let inner = config.client_auth_cert_resolver.clone();
        config.client_auth_cert_resolver = Arc::new(RecordingResolver {
            inner,
            observer: observer.clone(),
        });

        Arc::new(config)
    }
}

impl HandshakeObserver {
    /// Returns the server's chain, which is empty if the handshake did not get that far.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.0.lock().chain.clone()
    }

    /// Returns whether the server had a trusted certificate but is not a gateway. The handshake has
    /// then failed.
    pub fn is_terminated(&self) -> bool {
        matches!(self.0.lock().peer, Some(Peer::Middlebox))
    }

    /// Describes the TLS termination and its remedy, if the connection was terminated.
    pub(crate) fn describe_termination(&self, gateway: &GatewayUrl) -> Option<String> {
        self.is_terminated().then(|| {
            let issuer = self.issuer();
            let hint = termination_hint(gateway);
            format!("{TLS_TERMINATED_MESSAGE} (certificate issued by {issuer}); {hint}")
        })
    }

    /// Describes `error` with the issuer's name and a remedy, if it is about an untrusted
    /// certificate.
    pub(crate) fn describe_untrusted(
        &self,
        gateway: &GatewayUrl,
        error: &DialError,
    ) -> Option<String> {
        if !matches!(
            error,
            DialError::Tls {
                failure: TlsFailure::UnknownIssuer,
                ..
            }
        ) {
            return None;
        }

        let issuer = self.issuer();
        let message = format!("certificate is not signed by a trusted CA (issued by {issuer})");
        if gateway.is_websocket() || issuer.contains(ca::ROOT_NAME_PREFIX) {
            return Some(format!("{message}; {UNTRUSTED_CA_HINT}"));
        }

        let hint = termination_hint(gateway);
        Some(format!(
            "{message}; if a proxy or load balancer terminates TLS, {hint}; otherwise, \
             {UNTRUSTED_CA_HINT}"
        ))
    }

    fn record_peer(
        &self,
        peer: Peer,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) {
        let mut observed = self.0.lock();
        observed.peer = Some(peer);
        observed.chain = [leaf]
            .into_iter()
            .chain(intermediates)
            .map(|der| der.clone().into_owned())
            .collect();
    }

    fn issuer(&self) -> String {
        let issuer = self
            .0
            .lock()
            .chain
            .first()
            .and_then(|leaf| issuer_name(leaf).ok());
        issuer.unwrap_or_else(|| "an unknown CA".to_owned())
    }
}

/// Returns the remedies for a proxy or load balancer that terminates TLS.
pub fn termination_hint(gateway: &GatewayUrl) -> String {
    format!(
        "exempt {} from TLS inspection, enable TLS passthrough, or use a wss:// gateway URL and enable \
         `websocket_transport` on the gateway",
        gateway.host()
    )
}

/// Returns the hint for a gateway that received no client certificate although the agent presented
/// one.
pub fn missing_client_cert_hint(gateway: &GatewayUrl) -> String {
    format!(
        "the gateway did not receive this agent's client certificate, probably because a proxy or load \
         balancer terminates TLS; {}",
        termination_hint(gateway)
    )
}

/// Verifies against the gateway CAs, and fails the handshake if TLS is terminated. `extra_ca` only
/// tells a known middlebox from an untrusted server.
#[derive(Debug)]
struct RecordingVerifier {
    gateway_cas: Arc<dyn ServerCertVerifier>,
    extra_cas: Option<Arc<dyn ServerCertVerifier>>,
    observer: HandshakeObserver,
}

impl RecordingVerifier {
    /// Decides who the server is, from its certificate and the CertificateRequest before it.
    fn identify_peer(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Peer {
        let verified = self
            .gateway_cas
            .verify_server_cert(leaf, intermediates, name, ocsp, now);
        let error = match verified {
            Ok(_) if self.behaves_like_gateway(leaf) => return Peer::Gateway,
            Ok(_) => return Peer::Middlebox,
            Err(error) => error,
        };

        // `BadSignature` means a CA with the same name but a different key.
        let has_other_ca = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature
            )
        );
        if has_other_ca && let Some(extra_cas) = &self.extra_cas {
            return match extra_cas.verify_server_cert(leaf, intermediates, name, ocsp, now) {
                Ok(_) => Peer::Middlebox,
                Err(error) => Peer::Untrusted(error),
            };
        }

        Peer::Untrusted(error)
    }

    /// Returns whether a server with the trusted certificate `leaf` has done what a gateway would.
    fn behaves_like_gateway(&self, leaf: &CertificateDer<'_>) -> bool {
        // A gateway presents its internal certificate to every client that names its CA.
        let has_named_ca = self.root_hint_subjects().is_some();
        if has_named_ca
            && !issuer_name(leaf).is_ok_and(|issuer| issuer.contains(ca::ROOT_NAME_PREFIX))
        {
            return false;
        }

        self.observer.0.lock().has_gateway_certificate_request
    }
}

impl ServerCertVerifier for RecordingVerifier {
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
        let peer = self.identify_peer(leaf, intermediates, name, ocsp, now);
        self.observer.record_peer(peer.clone(), leaf, intermediates);

        match peer {
            Peer::Gateway => Ok(ServerCertVerified::assertion()),
            Peer::Middlebox => Err(CertificateError::ApplicationVerificationFailure.into()),
            Peer::Untrusted(error) => Err(error),
        }
    }

    warren_core::forward_signature_checks!(|this| this.gateway_cas);
}

/// Records the server's CertificateRequest, which precedes its certificate (RFC 8446, section
/// 4.3.2).
#[derive(Debug)]
struct RecordingResolver {
    inner: Arc<dyn ResolvesClientCert>,
    observer: HandshakeObserver,
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(
        &self,
        root_hints: &[&[u8]],
        schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        self.observer.0.lock().has_gateway_certificate_request = root_hints.is_empty();
        self.inner.resolve(root_hints, schemes)
    }

    fn has_certs(&self) -> bool {
        self.inner.has_certs()
    }
}

#[cfg(test)]
pub(crate) mod tests;
