//! Replaceable root certificates, and the certificate verifiers that use them.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use arc_swap::ArcSwap;
use rustls::{
    CertificateError, DistinguishedName, Error, OtherError, RootCertStore,
    client::{
        WebPkiServerVerifier,
        danger::{ServerCertVerified, ServerCertVerifier},
    },
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use rustls_pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use warren_core::id::GroupId;

use super::{TlsError, crypto_provider, roots_from_pem};
use crate::{
    ca::ROOT_NAME_PREFIX,
    peer_identity::{PeerIdentity, Validity},
};

/// The roots that may sign a peer's certificate. A [`swap`](Self::swap) takes effect with the next
/// handshake.
#[derive(Debug)]
pub struct TrustStore {
    current: ArcSwap<Verifiers>,
}

#[derive(Debug)]
struct Verifiers {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    /// Like `servers`, with only the roots of internal CAs. `None` if there are none.
    internal_servers: Option<Arc<WebPkiServerVerifier>>,
    /// Subject names of the roots that belong to a gateway's internal CA.
    internal_roots: Vec<DistinguishedName>,
}

impl TrustStore {
    /// Creates a store that trusts `roots`.
    ///
    /// # Errors
    ///
    /// Fails if `roots` is empty.
    pub fn new(roots: RootCertStore) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(Self {
            current: ArcSwap::from_pointee(Verifiers::new(roots)?),
        }))
    }

    /// Creates a store that trusts every certificate in `pem`, such as a CA bundle.
    ///
    /// # Errors
    ///
    /// Fails if a certificate is malformed or there is none.
    pub fn from_pem(pem: &str) -> Result<Arc<Self>, TlsError> {
        Self::new(roots_from_pem(pem)?)
    }

    /// Returns a verifier of the server's chain and name, for a client that adds its own checks.
    pub fn server_verifier(self: &Arc<Self>) -> Arc<dyn ServerCertVerifier> {
        ServerVerifier::new(self.clone(), None)
    }

    /// Like [`Self::server_verifier`], but trusts only the roots of a gateway's internal CA. No
    /// public or corporate CA, and so no proxy or load balancer, can issue a certificate that it
    /// accepts.
    pub fn internal_server_verifier(self: &Arc<Self>) -> Arc<dyn ServerCertVerifier> {
        let mut verifier = Arc::unwrap_or_clone(ServerVerifier::new(self.clone(), None));
        verifier.is_internal_only = true;
        Arc::new(verifier)
    }

    /// Returns the roots that do not belong to a gateway's internal CA.
    pub fn third_party_roots(&self) -> Vec<TrustAnchor<'static>> {
        self.roots()
            .roots
            .iter()
            .filter(|root| !is_internal_subject(&root.subject))
            .cloned()
            .collect()
    }

    /// Returns the current roots.
    pub fn roots(&self) -> Arc<RootCertStore> {
        self.current.load().roots.clone()
    }

    /// Returns whether a trusted root signed this DER client certificate, even if it has expired
    /// since.
    pub fn has_issued(&self, der: &[u8]) -> bool {
        let Ok(validity) = Validity::from_der(der) else {
            return false;
        };
        let at = UnixTime::since_unix_epoch(
            validity
                .not_after
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default(),
        );
        self.current
            .load()
            .clients
            .verify_client_cert(&CertificateDer::from(der), &[], at)
            .is_ok()
    }

    /// Replaces the roots, starting with the next handshake.
    ///
    /// # Errors
    ///
    /// Fails if `roots` is empty. The previous roots then stay in use.
    pub fn swap(&self, roots: RootCertStore) -> Result<(), TlsError> {
        self.current.store(Arc::new(Verifiers::new(roots)?));
        Ok(())
    }
}

impl Verifiers {
    fn new(roots: RootCertStore) -> Result<Self, TlsError> {
        if roots.is_empty() {
            return Err(TlsError::NoRoots);
        }

        let mut internal_roots = roots.subjects();
        internal_roots.retain(is_internal_root);
        let internal = roots
            .roots
            .iter()
            .filter(|root| is_internal_subject(&root.subject));
        let internal = Arc::new(RootCertStore {
            roots: internal.cloned().collect(),
        });

        let roots = Arc::new(roots);
        Ok(Self {
            clients: WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider())
                .build()
                .map_err(|source| TlsError::Verifier { source })?,
            servers: WebPkiServerVerifier::builder_with_provider(roots.clone(), crypto_provider())
                .build()
                .map_err(|source| TlsError::Verifier { source })?,
            internal_servers: WebPkiServerVerifier::builder_with_provider(
                internal,
                crypto_provider(),
            )
            .build()
            .ok(),
            roots,
            internal_roots,
        })
    }
}

/// Verifies client certificates.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) trust: Arc<TrustStore>,
    /// If set, only agents of this group are accepted. Otherwise, a client may also present no
    /// certificate.
    pub(super) group: Option<GroupId>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.group.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Agents have only one certificate, and hints would be stale after a swap.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified =
            self.trust
                .current
                .load()
                .clients
                .verify_client_cert(leaf, intermediates, now)?;
        check_peer_group(leaf, self.group, now)?;
        Ok(verified)
    }

    warren_core::forward_signature_checks!(|this| this.trust.current.load().clients);
}

/// Verifies server certificates, and optionally the server's group.
#[derive(Debug, Clone)]
pub(super) struct ServerVerifier {
    trust: Arc<TrustStore>,
    group: Option<GroupId>,
    /// CA names sent in the `ClientHello`, so that a gateway with two certificates presents the
    /// trusted one.
    hints: Option<Vec<DistinguishedName>>,
    is_internal_only: bool,
}

impl ServerVerifier {
    /// Accepts a server whose certificate is valid for the server name. With `group`, it must also
    /// be an agent of that group.
    pub(super) fn new(trust: Arc<TrustStore>, group: Option<GroupId>) -> Arc<Self> {
        let hints =
            Some(trust.current.load().internal_roots.clone()).filter(|roots| !roots.is_empty());
        Arc::new(Self {
            trust,
            group,
            hints,
            is_internal_only: false,
        })
    }
}

/// Returns whether `name` is the subject of a gateway's internal CA. All such names share a prefix.
pub(super) fn is_internal_root(name: &DistinguishedName) -> bool {
    is_internal_subject(name.as_ref())
}

fn is_internal_subject(name: &[u8]) -> bool {
    name.windows(ROOT_NAME_PREFIX.len())
        .any(|part| part == ROOT_NAME_PREFIX.as_bytes())
}

impl ServerCertVerifier for ServerVerifier {
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        self.hints.as_deref()
    }

    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifiers = self.trust.current.load();
        let servers = if self.is_internal_only {
            verifiers
                .internal_servers
                .as_ref()
                .ok_or(CertificateError::UnknownIssuer)?
        } else {
            &verifiers.servers
        };
        let verified = servers.verify_server_cert(leaf, intermediates, name, ocsp, now)?;
        check_peer_group(leaf, self.group, now)?;
        Ok(verified)
    }

    warren_core::forward_signature_checks!(|this| this.trust.current.load().servers);
}

fn check_peer_group(leaf: &[u8], group: Option<GroupId>, now: UnixTime) -> Result<(), Error> {
    let Some(group) = group else { return Ok(()) };
    let now = UNIX_EPOCH + Duration::from_secs(now.as_secs());
    PeerIdentity::from_leaf(leaf, now)
        .and_then(|peer| peer.expect_group(group))
        .map_err(|error| {
            Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
        })
}
