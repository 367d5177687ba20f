//! The certificates of the test servers.

use std::{collections::BTreeMap, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::aws_lc_rs::default_provider,
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{
    canary::hex,
    cases::{APPLICATION_HOST, ATTACKER_HOST, Identity, NEIGHBOR_HOST},
};

/// One server certificate for each [`Identity`] that has TLS.
pub(super) struct Pki(BTreeMap<Identity, Leaf>);

struct Leaf {
    certificate: rcgen::Certificate,
    key: KeyPair,
    /// The issuer's certificate, as PEM.
    ca: String,
}

impl Pki {
    pub(super) fn new() -> Self {
        // Agents take a server for a middlebox unless its CA is named like a gateway's.
        let [system, site, gateway] = ["system", "site", warren_identity::ca::ROOT_NAME_PREFIX]
            .map(|name| {
                let mut params = CertificateParams::default();
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                params.distinguished_name.push(DnType::CommonName, name);
                CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
            });
        let issue = |names: &[&str], issuer: &CertifiedIssuer<'_, KeyPair>| {
            let key = KeyPair::generate().unwrap();
            let params =
                CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>());
            Leaf {
                certificate: params.unwrap().signed_by(&key, issuer).unwrap(),
                key,
                ca: issuer.pem(),
            }
        };
        let names = ["127.0.0.1", "127.0.0.2", APPLICATION_HOST, NEIGHBOR_HOST];
        Self(BTreeMap::from([
            (Identity::SystemRoots, issue(&names, &system)),
            (Identity::SiteCa, issue(&names, &site)),
            (Identity::WrongName, issue(&[ATTACKER_HOST], &site)),
            (Identity::Pinned, issue(&names, &gateway)),
            (Identity::GatewayCa, issue(&names, &gateway)),
        ]))
    }

    /// The PEM certificate of the CA that issued a server's certificate.
    pub(super) fn ca_pem(&self, identity: Identity) -> &str {
        &self.0[&identity].ca
    }

    /// The PEM certificates of all CAs.
    pub(super) fn all_cas(&self) -> String {
        [Identity::SystemRoots, Identity::SiteCa, Identity::GatewayCa]
            .map(|server| self.ca_pem(server))
            .concat()
    }

    /// The SHA-256 fingerprint of a server's certificate, in hexadecimal. Arbitrary for a server
    /// without TLS.
    pub(super) fn fingerprint(&self, identity: Identity) -> String {
        let der = self
            .0
            .get(&identity)
            .map(|leaf| leaf.certificate.der().to_vec())
            .unwrap_or_default();
        hex(digest(&SHA256, &der).as_ref())
    }

    /// A TLS server that requests a client certificate and accepts any, or none.
    pub(super) fn server_config(
        &self,
        identity: Identity,
        alpn: &[&str],
    ) -> Option<Arc<ServerConfig>> {
        let Leaf {
            certificate, key, ..
        } = self.0.get(&identity)?;
        let builder = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(Arc::new(AcceptAnyClientCert));
        let key = key.serialize_der().try_into().unwrap();
        let mut config = builder
            .with_single_cert(vec![certificate.der().clone()], key)
            .unwrap();
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        config.send_tls13_tickets = 0;
        Some(Arc::new(config))
    }
}

#[derive(Debug)]
struct AcceptAnyClientCert;

impl ClientCertVerifier for AcceptAnyClientCert {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
