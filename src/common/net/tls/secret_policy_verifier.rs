//! Verifies a TLS server against the trust anchors of a secret's policy.
//!
//! The gateway chooses a resource's TLS settings, so the site cannot rely on the verification that
//! they configure. However, every [`CertVerification`](super::CertVerification) mode checks the
//! handshake signature, and sessions are never resumed. The server therefore holds the key for the
//! chain that it presented, and that chain can be verified again here.

use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest;
use parking_lot::Mutex;
use rustls::{
    Error,
    client::danger::{ServerCertVerified, ServerCertVerifier},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use warren_core::secret_policy::{SecretPolicy, ServerPin};

use super::{
    error::TlsFailure,
    stream::TlsStream,
    system_roots::system_roots,
    verify::{RootsOrigin, ca_verifier, parse_roots, wrong_pin},
};

/// The server at the other end of a completed TLS handshake.
#[derive(Debug)]
pub struct TlsPeer {
    /// The server's certificate chain, leaf first.
    chain: Vec<CertificateDer<'static>>,
    /// The policies and server names that recently passed verification, so that the chain is not
    /// verified again for each request.
    trusted: Mutex<Vec<(Arc<SecretPolicy>, String)>>,
}

/// Maximum number of cached verification results. A connection uses at most two secrets: a client
/// certificate and one other credential.
const MAX_CACHED_POLICIES: usize = 2;

impl TlsPeer {
    /// Captures the certificate chain that the server of `stream` presented.
    pub fn from_stream(stream: &TlsStream) -> Self {
        Self::with_chain(stream.peer_certificates().unwrap_or_default().to_vec())
    }

    fn with_chain(chain: Vec<CertificateDer<'static>>) -> Self {
        Self {
            chain,
            trusted: Mutex::default(),
        }
    }

    /// Checks that the server's certificate is pinned by `policy`, or is valid for `server_name`
    /// under the policy's CA. The system's roots count only for a policy that has neither pins nor
    /// a CA.
    ///
    /// # Errors
    ///
    /// Returns what is wrong with the certificate.
    pub fn verify(&self, policy: &Arc<SecretPolicy>, server_name: &str) -> Result<(), TlsFailure> {
        let mut trusted = self.trusted.lock();
        if trusted
            .iter()
            .any(|(cached, name)| cached == policy && name == server_name)
        {
            return Ok(());
        }

        let (Some((leaf, intermediates)), Ok(name)) =
            (self.chain.split_first(), ServerName::try_from(server_name))
        else {
            return Err(TlsFailure::Other(
                "the server has no certificate or no valid name".to_owned(),
            ));
        };
        verify_chain(policy, leaf, intermediates, &name)?;

        trusted.insert(0, (policy.clone(), server_name.to_owned()));
        trusted.truncate(MAX_CACHED_POLICIES);
        Ok(())
    }
}

fn verify_chain(
    policy: &SecretPolicy,
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    name: &ServerName<'_>,
) -> Result<(), TlsFailure> {
    let fingerprint = digest::digest(&digest::SHA256, leaf);
    if policy
        .server_pins
        .iter()
        .any(|ServerPin(pin)| fingerprint.as_ref() == pin)
    {
        return Ok(());
    }

    let verifier = match &policy.server_ca {
        Some(pem) => parse_roots(pem).and_then(|roots| ca_verifier(roots, RootsOrigin::Configured)),
        None if policy.server_pins.is_empty() => ca_verifier(system_roots(), RootsOrigin::System),
        None => return Err(wrong_pin(leaf)),
    };
    let verifier = verifier.map_err(|_| TlsFailure::UnknownIssuer)?;

    let result = verifier.verify_server_cert(leaf, intermediates, name, &[], UnixTime::now());
    result
        .map(drop)
        .map_err(|error| TlsFailure::from_rustls(&error))
}

/// A server certificate verifier that requires both `inner` and a secret's policy to trust the
/// server. It protects client certificates, which are sent during the handshake, before a
/// [`TlsPeer`] exists.
#[derive(Debug)]
pub(super) struct PolicyVerifier {
    pub(super) inner: Arc<dyn ServerCertVerifier>,
    pub(super) policy: Arc<SecretPolicy>,
    /// Set if the policy, not `inner`, rejected the server.
    pub(super) rejection: OnceLock<TlsFailure>,
}

impl ServerCertVerifier for PolicyVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self
            .inner
            .verify_server_cert(leaf, intermediates, name, ocsp, now)?;
        match verify_chain(&self.policy, leaf, intermediates, name) {
            Ok(()) => Ok(verified),
            Err(failure) => Err(self.rejection.get_or_init(|| failure).clone().into_rustls()),
        }
    }

    warren_core::forward_signature_checks!(|this| this.inner);
}

#[cfg(test)]
mod tests {
    use rcgen::generate_simple_self_signed;

    use super::*;

    #[test]
    fn server_is_trusted_only_by_policy_anchors() {
        let [own, other] = [(); 2].map(|()| {
            generate_simple_self_signed(["db.corp".to_owned()])
                .unwrap()
                .cert
        });
        let pin = |leaf: &[u8]| {
            ServerPin(
                digest::digest(&digest::SHA256, leaf)
                    .as_ref()
                    .try_into()
                    .unwrap(),
            )
        };
        let peer = TlsPeer::with_chain(vec![own.der().clone()]);
        let trusts = |server_ca: Option<String>, server_pins: Vec<ServerPin>, name: &str| {
            peer.verify(
                &Arc::new(SecretPolicy {
                    server_ca,
                    server_pins,
                    ..SecretPolicy::default()
                }),
                name,
            )
            .is_ok()
        };
        assert!(trusts(Some(own.pem()), vec![], "db.corp"));
        assert!(!trusts(Some(own.pem()), vec![], "other.corp"));
        assert!(!trusts(Some(other.pem()), vec![], "db.corp"));
        assert!(trusts(None, vec![pin(own.der())], "other.corp"));
        assert!(!trusts(None, vec![pin(other.der())], "db.corp"));
        assert!(!trusts(None, vec![], "db.corp"));
        assert!(
            TlsPeer::with_chain(Vec::new())
                .verify(&Arc::default(), "db.corp")
                .is_err()
        );
    }

    #[test]
    fn pem_errors_do_not_quote_their_input() {
        let errors = [
            "-----BEGIN PRIVATE KEY----- MIGHAgEAMBMG -----END PRIVATE KEY----- x",
            "-----BEGIN CERTIFICATE-----\nnot base64!\n-----END CERTIFICATE-----\n",
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        ]
        .map(|pem| parse_roots(pem).unwrap_err().to_string());
        assert!(errors.iter().all(|error| *error == errors[0]), "{errors:?}");
    }
}
