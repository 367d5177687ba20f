//! The fingerprint by which a new agent recognizes a gateway's CA certificate.

use std::{fmt, str::FromStr};

use aws_lc_rs::digest::{SHA256, digest};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;

use super::to_pem;

/// The SHA-256 hash of a DER certificate, written as `sha256:HEX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaFingerprint([u8; 32]);

/// A string is not a valid [`CaFingerprint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("invalid CA fingerprint: expected `sha256:` followed by 64 hexadecimal digits")]
pub struct FingerprintError;

impl CaFingerprint {
    pub(super) fn of(der: &[u8]) -> Self {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, der).as_ref());
        Self(hash)
    }

    /// Returns the fingerprint of the first certificate in `pem`, if there is one.
    pub fn of_first(pem: &str) -> Option<Self> {
        CertificateDer::from_pem_slice(pem.as_bytes())
            .ok()
            .map(|der| Self::of(&der))
    }

    /// Returns the one certificate in the untrusted PEM text `candidates` that has this
    /// fingerprint, as PEM.
    pub fn find_in(&self, candidates: &str) -> Option<String> {
        let mut certificates =
            CertificateDer::pem_slice_iter(candidates.as_bytes()).map_while(Result::ok);
        certificates
            .find(|der| Self::of(der) == *self)
            .map(|der| to_pem(&der))
    }
}

impl FromStr for CaFingerprint {
    type Err = FingerprintError;

    /// Also accepts OpenSSL's form, which has a colon between bytes and no prefix.
    fn from_str(text: &str) -> Result<Self, FingerprintError> {
        let digits = text
            .strip_prefix("sha256:")
            .unwrap_or(text)
            .replace(':', "");
        let mut hash = [0; 32];
        hex::decode_to_slice(digits, &mut hash).map_err(|_| FingerprintError)?;
        Ok(Self(hash))
    }
}

impl fmt::Display for CaFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", hex::encode(self.0))
    }
}

warren_core::text_value!(CaFingerprint);

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::CertificateAuthority;

    #[test]
    fn only_the_matching_certificate_is_returned() {
        let [genuine, forged] =
            [(); 2].map(|()| CertificateAuthority::generate(SystemTime::now()).unwrap());
        let fingerprint: CaFingerprint = genuine.fingerprint().to_string().parse().unwrap();
        let both = forged.certificate_pem() + genuine.certificate_pem().as_str();
        assert_eq!(fingerprint.find_in(&both), Some(genuine.certificate_pem()));
        assert_eq!(fingerprint.find_in(&forged.certificate_pem()), None);
        assert_eq!(
            "sha256:abcd".parse::<CaFingerprint>(),
            Err(FingerprintError)
        );
    }
}
