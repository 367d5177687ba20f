//! Extracts an agent's or gateway's identity from the URI SAN of its certificate.
//!
//! Only the leaf is read, because the peer controls the rest of the chain. TLS has already verified
//! that a trusted root signed the leaf and that the peer holds its key. Expiry is checked again
//! here, because a connection can outlive its certificate.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest;
use rustls_pki_types::CertificateDer;
use thiserror::Error;
use warren_core::id::{AgentId, GatewayId, GroupId};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Prefix of every identity URI.
pub const URI_SCHEME: &str = "warren://";
const GATEWAY_PATH_PREFIX: &str = "gateway/";

fn format_whole_seconds(duration: Duration) -> String {
    warren_core::message_formatting::display_duration(Duration::from_secs(duration.as_secs()))
}

/// The reason a peer's certificate was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum IdentityError {
    #[error("the peer did not present a certificate")]
    NoCertificate,
    #[error("the certificate is malformed")]
    #[strum(serialize = "malformed_certificate")]
    Malformed,
    #[error("the certificate does not contain an agent identity")]
    NotAnAgent,
    #[error("the certificate contains {count} identities; expected exactly one")]
    #[strum(serialize = "ambiguous_identity")]
    Ambiguous { count: usize },
    #[error("the certificate of agent {agent} expired {} ago", format_whole_seconds(*ago))]
    #[strum(serialize = "cert_expired")]
    Expired { agent: AgentId, ago: Duration },
    #[error("the certificate of agent {agent} does not become valid for another {}; check for clock skew", format_whole_seconds(*wait))]
    #[strum(serialize = "cert_not_yet_valid")]
    NotYetValid { agent: AgentId, wait: Duration },
    #[error("agent {agent} belongs to group {group}, not {expected}")]
    GroupMismatch {
        agent: AgentId,
        group: GroupId,
        expected: GroupId,
    },
}

impl IdentityError {
    /// Returns a metrics label from a fixed set.
    pub fn reason(&self) -> &'static str {
        self.into()
    }
}

/// A certificate's validity period, in whole seconds. Both bounds are inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Validity {
    /// Reads the validity period of a DER certificate without verifying the certificate.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is malformed.
    pub fn from_der(der: &[u8]) -> Result<Self, IdentityError> {
        Self::from_certificate(&parse_certificate(der)?)
    }

    /// Returns when to renew the certificate: halfway through its validity period.
    pub fn renew_at(&self) -> SystemTime {
        self.not_before
            + self
                .not_after
                .duration_since(self.not_before)
                .unwrap_or_default()
                / 2
    }

    pub fn contains(&self, now: SystemTime) -> bool {
        self.not_before <= now && now <= self.not_after
    }

    /// Returns the time until expiry, or zero if the certificate has expired.
    pub fn remaining(&self, now: SystemTime) -> Duration {
        self.not_after.duration_since(now).unwrap_or_default()
    }

    fn from_certificate(certificate: &X509Certificate<'_>) -> Result<Self, IdentityError> {
        let validity = certificate.validity();
        Ok(Self {
            not_before: to_system_time(validity.not_before.timestamp())?,
            not_after: to_system_time(validity.not_after.timestamp())?,
        })
    }
}

fn to_system_time(unix_s: i64) -> Result<SystemTime, IdentityError> {
    let seconds = u64::try_from(unix_s).map_err(|_| IdentityError::Malformed)?;
    UNIX_EPOCH
        .checked_add(Duration::from_secs(seconds))
        .ok_or(IdentityError::Malformed)
}

/// The identity of the agent at the other end of a connection. Revocation must be checked
/// separately, against the gateway's store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub group: GroupId,
    pub agent: AgentId,
    /// The certificate's serial number in lowercase hex without leading zeros, like
    /// [`crate::IssuedCertificate::serial`].
    pub serial: String,
    pub validity: Validity,
}

impl PeerIdentity {
    /// Reads the identity from rustls's `peer_certificates()`. Call this for every connection, and
    /// again periodically while it stays open.
    ///
    /// # Errors
    ///
    /// Fails if the chain is missing or empty, or if [`Self::from_leaf`] fails.
    pub fn from_chain(
        chain: Option<&[CertificateDer<'_>]>,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let leaf = chain
            .and_then(<[_]>::first)
            .ok_or(IdentityError::NoCertificate)?;
        Self::from_leaf(leaf, now)
    }

    /// Reads the identity from a leaf certificate that TLS has verified.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is malformed, does not have exactly one agent URI, or is not valid
    /// at `now`.
    pub fn from_leaf(der: &[u8], now: SystemTime) -> Result<Self, IdentityError> {
        let identity = read_agent_identity(&parse_certificate(der)?)?;
        identity.check_validity(now)?;
        Ok(identity)
    }

    /// Checks that the certificate is valid at `now`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::Expired`] or [`IdentityError::NotYetValid`].
    pub fn check_validity(&self, now: SystemTime) -> Result<(), IdentityError> {
        let Validity {
            not_before,
            not_after,
        } = self.validity;

        if let Ok(wait) = not_before.duration_since(now)
            && !wait.is_zero()
        {
            return Err(IdentityError::NotYetValid {
                agent: self.agent,
                wait,
            });
        }

        match now.duration_since(not_after) {
            Ok(ago) if !ago.is_zero() => Err(IdentityError::Expired {
                agent: self.agent,
                ago,
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the agent belongs to the group `expected`.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::GroupMismatch`] otherwise.
    pub fn expect_group(&self, expected: GroupId) -> Result<(), IdentityError> {
        if self.group == expected {
            return Ok(());
        }
        Err(IdentityError::GroupMismatch {
            agent: self.agent,
            group: self.group,
            expected,
        })
    }
}

/// The content of an agent's certificate, which may be expired or forged. See
/// [`TrustStore::has_issued`](crate::TrustStore::has_issued).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnverifiedCertificate {
    pub identity: PeerIdentity,
    /// SHA-256 of the public key, like [`crate::AgentCsr::key_hash`].
    pub key_hash: Vec<u8>,
    /// The text passed to [`crate::AgentCsr::with_attributes`]. Empty if there was none.
    pub attributes: String,
}

impl UnverifiedCertificate {
    /// Parses a DER certificate.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is malformed or does not have exactly one agent URI.
    pub fn parse(der: &[u8]) -> Result<Self, IdentityError> {
        let certificate = parse_certificate(der)?;
        let identity = read_agent_identity(&certificate)?;

        let key_hash = digest::digest(
            &digest::SHA256,
            &certificate.public_key().subject_public_key.data,
        );
        let unit = certificate.subject().iter_organizational_unit().next();
        let attributes = unit
            .and_then(|unit| unit.as_str().ok())
            .unwrap_or_default()
            .to_owned();

        Ok(Self {
            identity,
            key_hash: key_hash.as_ref().to_vec(),
            attributes,
        })
    }
}

/// The identity of the gateway at the other end of a connection. Whether that gateway is still
/// registered must be checked separately, against the shared store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayIdentity {
    pub gateway: GatewayId,
    pub validity: Validity,
}

impl GatewayIdentity {
    /// Reads the identity from rustls's `peer_certificates()`. Returns `None` if the peer is not a
    /// gateway.
    pub fn from_chain(chain: Option<&[CertificateDer<'_>]>) -> Option<Self> {
        let leaf = parse_certificate(chain?.first()?).ok()?;
        let gateway = identity_uri_path(&leaf)
            .ok()?
            .strip_prefix(GATEWAY_PATH_PREFIX)?
            .parse()
            .ok()?;
        Some(Self {
            gateway,
            validity: Validity::from_certificate(&leaf).ok()?,
        })
    }
}

/// Returns a certificate's issuer name for display, without control characters. The name is not
/// verified.
///
/// # Errors
///
/// Fails if the certificate is malformed.
pub fn issuer_name(der: &[u8]) -> Result<String, IdentityError> {
    let issuer = parse_certificate(der)?.issuer().to_string();
    Ok(issuer.chars().filter(|c| !c.is_control()).collect())
}

/// Returns the URI SAN that identifies a gateway.
pub fn gateway_uri(gateway: GatewayId) -> String {
    format!("{URI_SCHEME}{GATEWAY_PATH_PREFIX}{gateway}")
}

/// Returns the URI SAN that identifies an agent.
pub fn agent_uri(group: GroupId, agent: AgentId) -> String {
    format!("{URI_SCHEME}group/{group}/agent/{agent}")
}

/// Formats a serial number as lowercase hex without leading zeros.
pub(crate) fn hex_serial(bytes: &[u8]) -> String {
    hex::encode(bytes).trim_start_matches('0').to_owned()
}

fn parse_certificate(der: &[u8]) -> Result<X509Certificate<'_>, IdentityError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(IdentityError::Malformed),
    }
}

fn read_agent_identity(certificate: &X509Certificate<'_>) -> Result<PeerIdentity, IdentityError> {
    let path = identity_uri_path(certificate)?;
    let (group, agent) = parse_agent_path(path).ok_or(IdentityError::NotAnAgent)?;
    Ok(PeerIdentity {
        group,
        agent,
        serial: hex_serial(certificate.raw_serial()),
        validity: Validity::from_certificate(certificate)?,
    })
}

/// Returns the part after [`URI_SCHEME`] in the certificate's only identity URI.
fn identity_uri_path<'a>(certificate: &'a X509Certificate<'_>) -> Result<&'a str, IdentityError> {
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| IdentityError::Malformed)?;
    let paths: Vec<&str> = names
        .iter()
        .flat_map(|names| &names.value.general_names)
        .filter_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(URI_SCHEME),
            _ => None,
        })
        .collect();
    match paths[..] {
        [path] => Ok(path),
        [] => Err(IdentityError::NotAnAgent),
        _ => Err(IdentityError::Ambiguous { count: paths.len() }),
    }
}

fn parse_agent_path(path: &str) -> Option<(GroupId, AgentId)> {
    let (group, agent) = path.strip_prefix("group/")?.split_once("/agent/")?;
    Some((group.parse().ok()?, agent.parse().ok()?))
}

#[cfg(test)]
mod tests;
