//! The gateway's certificate authority.
//!
//! One self-signed P-256 root signs every leaf directly. The authority chooses the names in a leaf, never the
//! requester. Only the public key is taken from a request, after its signature has proven that the requester
//! holds the private key.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyUsagePurpose};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;
use warren_core::id::{AgentId, GatewayId, GroupId};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    key::{KeyError, PrivateKey},
    leaf::{IdentityError, Validity, issuer_of},
    random::random,
    seal::{OperatorKey, SealError},
};

mod issue;
mod request;
mod serial;

pub use issue::{
    IssuedCertificate, agent_dns_name, agent_server_name, gateway_dns_name, gateway_server_name,
};
pub use request::{AgentRequest, REQUEST_BYTES_MAX};
pub use serial::follows;

/// How long a root is valid.
pub const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * DAY);
/// How long an agent's certificate is valid by default.
pub const AGENT_LIFETIME: Duration = Duration::from_secs(7 * DAY);
/// How long a gateway's server certificate is valid by default.
pub const GATEWAY_LIFETIME: Duration = Duration::from_secs(90 * DAY);
/// How far certificates are dated back, for peers whose clocks are slow.
pub const SKEW: Duration = Duration::from_secs(5 * 60);
/// Start of the name of every root.
pub const ROOT_NAME: &str = "Warren gateway CA";
/// Roots that may be trusted at once: the one in use and, while rotating, the one before or after it.
pub const ROOTS_MAX: usize = 2;

const DAY: u64 = 24 * 60 * 60;
const PURPOSE: &str = "certificate authority key";

/// Why the authority cannot be set up or cannot issue.
#[derive(Debug, Error)]
pub enum AuthorityError {
    #[error("the certificate signing request exceeds the limit of {REQUEST_BYTES_MAX} bytes")]
    RequestTooLarge,
    #[error("the certificate signing request is malformed or has an invalid signature")]
    Request { source: rcgen::Error },
    #[error("the certificate signing request has an unsupported key type; use P-256")]
    RequestKey,
    #[error("invalid name `{name}` for a gateway certificate: {why}")]
    Name { name: String, why: &'static str },
    #[error("a gateway certificate requires at least one hostname or IP address")]
    NoName,
    #[error("the certificate lifetime must be at least one minute")]
    Lifetime,
    #[error("the CA certificate has expired; rotate the CA")]
    Expired,
    #[error("the CA private key does not match the CA certificate")]
    Mismatch,
    #[error("the CA certificate is malformed or is not allowed to sign certificates")]
    Root,
    #[error("{ROOTS_MAX} CA certificates are already trusted; remove one first")]
    TooManyRoots,
    #[error("failed to sign certificate")]
    Sign { source: rcgen::Error },
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Certificate(#[from] IdentityError),
}

/// An authority as it is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedAuthority {
    /// Sealed under the operator's key.
    pub sealed_key: String,
    pub certificate_pem: String,
}

/// The certificate authority of one gateway store. Store it as [`SealedAuthority`].
pub struct Authority {
    key: PrivateKey,
    certificate: CertificateDer<'static>,
    validity: Validity,
    also_trusted: Vec<CertificateDer<'static>>,
}

impl Authority {
    /// Makes a new root that is valid for [`ROOT_LIFETIME`].
    pub fn generate(now: SystemTime) -> Result<Self, AuthorityError> {
        let key = PrivateKey::generate()?;
        let serial = serial::new(None);
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        // During a rotation there are two roots. Their names must differ, or a verifier tries the wrong one.
        let name = format!("{ROOT_NAME} {:08x}", u32::from_be_bytes(random()));
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = (now - SKEW).into();
        params.not_after = (now + ROOT_LIFETIME).into();
        let certificate = params.self_signed(key.pair()).map_err(|source| AuthorityError::Sign { source })?;
        Self::assemble(key, certificate.into())
    }

    /// The form to store: the key sealed, the certificate as plain PEM.
    pub fn export(&self, operator: &OperatorKey) -> Result<SealedAuthority, AuthorityError> {
        let sealed_key = operator.seal(PURPOSE, self.key.pair().serialized_der())?;
        Ok(SealedAuthority { sealed_key, certificate_pem: self.certificate_pem() })
    }

    /// Restores what [`Self::export`] gave. Fails with `SealError::WrongKey` when another key than `operator`
    /// sealed it.
    pub fn import(sealed: &SealedAuthority, operator: &OperatorKey) -> Result<Self, AuthorityError> {
        let key = PrivateKey::from_pkcs8(&operator.open(PURPOSE, &sealed.sealed_key)?)?;
        Self::assemble(key, root_from_pem(&sealed.certificate_pem)?)
    }

    /// Trusts another root beside this one, so that no agent loses its access while the authority is rotated.
    /// The same root twice counts once; at most [`ROOTS_MAX`] in all.
    pub fn also_trust(&mut self, certificate_pem: &str) -> Result<(), AuthorityError> {
        let root = root_from_pem(certificate_pem)?;
        if root == self.certificate || self.also_trusted.contains(&root) {
            return Ok(());
        }
        if self.also_trusted.len() + 1 >= ROOTS_MAX {
            return Err(AuthorityError::TooManyRoots);
        }
        self.also_trusted.push(root);
        Ok(())
    }

    /// The root in use.
    pub fn certificate_pem(&self) -> String {
        to_pem(&self.certificate)
    }

    /// Every root that holders of this authority's certificates should trust, the one in use first.
    pub fn bundle_pem(&self) -> String {
        std::iter::once(&self.certificate).chain(&self.also_trusted).map(to_pem).collect()
    }

    /// The name of the root in use, as [`crate::leaf::issuer_of`] reads it from what the root has signed.
    pub fn name(&self) -> Result<String, AuthorityError> {
        Ok(issuer_of(&self.certificate)?)
    }

    /// When the root in use is valid.
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// Certifies an agent as client and server. The certificate has the agent's URI and the DNS name that its
    /// peers dial ([`agent_dns_name`]). It is valid for `lifetime` from `now`, but never longer than the
    /// root.
    pub fn issue_agent(
        &self,
        request: &AgentRequest,
        group: GroupId,
        agent: AgentId,
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<IssuedCertificate, AuthorityError> {
        issue::agent(self, request, group, agent, now, lifetime)
    }

    /// Makes a key and certifies it as a gateway's server, for DNS names (`*.` allowed in front) and IP
    /// addresses.
    pub fn issue_gateway(
        &self,
        gateway: GatewayId,
        names: &[String],
        now: SystemTime,
        lifetime: Duration,
    ) -> Result<(IssuedCertificate, PrivateKey), AuthorityError> {
        let key = PrivateKey::generate()?;
        let issued = issue::gateway(self, key.pair(), gateway, names, now, lifetime)?;
        Ok((issued, key))
    }

    fn assemble(key: PrivateKey, certificate: CertificateDer<'static>) -> Result<Self, AuthorityError> {
        let (_, parsed) = X509Certificate::from_der(&certificate).map_err(|_| AuthorityError::Root)?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.pair().public_key_raw() {
            return Err(AuthorityError::Mismatch);
        }
        let validity = Validity::of(&certificate)?;
        Ok(Self { key, certificate, validity, also_trusted: Vec::new() })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("validity", &self.validity)
            .field("also_trusted", &self.also_trusted.len())
            .finish_non_exhaustive()
    }
}

fn root_from_pem(pem: &str) -> Result<CertificateDer<'static>, AuthorityError> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| AuthorityError::Root)?;
    match X509Certificate::from_der(&certificate) {
        Ok((_, parsed)) if parsed.is_ca() => Ok(certificate),
        _ => Err(AuthorityError::Root),
    }
}

fn to_pem(certificate: &CertificateDer<'_>) -> String {
    issue::pem("CERTIFICATE", certificate)
}

#[cfg(test)]
mod tests;
