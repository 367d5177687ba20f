//! Verifies legacy and self-signed certificates that rustls rejects, but OpenSSL accepts.
//!
//! SQL Server up to 2016 generates 1024-bit RSA keys, and some databases generate X.509 v1
//! certificates. `openssl req -x509` creates CA certificates without a subject alternative name,
//! and servers use them as is.

use std::time::Duration;

use aws_lc_rs::signature::{
    RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
    UnparsedPublicKey,
};
use rustls::{
    CertificateError, Error, SignatureScheme, client::verify_server_name,
    crypto::WebPkiSupportedAlgorithms, server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use x509_parser::{
    asn1_rs::Any,
    prelude::{ASN1Time, FromDer, X509Certificate, X509Version},
};

/// Whether `anchor` has the same key as `leaf`, which is the case if the certificate itself is
/// trusted.
pub(super) fn has_anchor_key(leaf: &X509Certificate<'_>, anchor: &TrustAnchor<'_>) -> bool {
    anchor.name_constraints.is_none()
        && contents(leaf.public_key().raw) == Some(&*anchor.subject_public_key_info)
}

/// Whether `leaf` has a form that rustls rejects, and `anchor` has signed it directly. An anchor
/// with name constraints never counts, because they are not evaluated here.
pub(super) fn is_legacy_issued_by(
    leaf: &X509Certificate<'_>,
    anchor: &TrustAnchor<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let is_legacy = leaf.is_ca() || matches!(leaf.subject_alternative_name(), Ok(None));
    if !is_legacy
        || anchor.name_constraints.is_some()
        || contents(leaf.issuer().as_raw()) != Some(&*anchor.subject)
    {
        return false;
    }

    // The algorithm is followed by a bit string, whose first byte counts unused bits (RFC 5280,
    // section 4.1).
    let bits = Any::from_der(&anchor.subject_public_key_info)
        .ok()
        .and_then(|(rest, _)| contents(rest));
    let Some([0, key @ ..]) = bits else {
        return false;
    };

    let message = leaf.tbs_certificate.as_ref();
    let signature = &*leaf.signature_value.data;
    algorithms
        .all
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

/// Checks the validity period, the key usage and the name of a certificate whose issuer is trusted.
/// The common name counts only if there is no subject alternative name (RFC 6125, section 6.4.4).
pub(super) fn check_properties(
    der: &CertificateDer<'_>,
    leaf: &X509Certificate<'_>,
    name: &ServerName<'_>,
    time: UnixTime,
) -> Result<(), Error> {
    let not_before = to_unix_time(leaf.validity().not_before);
    let not_after = to_unix_time(leaf.validity().not_after);
    if time < not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before }.into());
    }
    if time > not_after {
        return Err(CertificateError::ExpiredContext { time, not_after }.into());
    }

    if !leaf
        .extended_key_usage()
        .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.server_auth))
    {
        return Err(CertificateError::InvalidPurpose.into());
    }

    if leaf.version() != X509Version::V1 || !leaf.extensions().is_empty() {
        // This rejects unknown critical extensions.
        let parsed = ParsedCertificate::try_from(der)?;
        if !matches!(leaf.subject_alternative_name(), Ok(None)) {
            return verify_server_name(&parsed, name);
        }
    }

    let common_name = leaf
        .subject()
        .iter_common_name()
        .last()
        .and_then(|name| name.as_str().ok());
    if common_name.is_some_and(|pattern| matches_common_name(pattern, name)) {
        return Ok(());
    }

    let presented = common_name.map(str::to_owned).into_iter().collect();
    Err(CertificateError::NotValidForNameContext {
        expected: name.to_owned(),
        presented,
    }
    .into())
}

/// Converts a certificate's time. One before 1970 becomes the epoch.
fn to_unix_time(time: ASN1Time) -> UnixTime {
    let seconds = time.timestamp().try_into().unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

/// Whether `name` equals `pattern`, whose first label may be `*` if at least two more follow.
fn matches_common_name(pattern: &str, name: &ServerName<'_>) -> bool {
    let text = name.to_str();
    let text = text.trim_end_matches('.');
    match (pattern.strip_prefix("*."), name) {
        (Some(domain), ServerName::DnsName(_)) => {
            domain.contains('.')
                && text
                    .split_once('.')
                    .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain))
        }
        _ => pattern.eq_ignore_ascii_case(text),
    }
}

/// Returns a DER value without its tag and length, which is how a [`TrustAnchor`] stores it.
fn contents(der: &[u8]) -> Option<&[u8]> {
    Any::from_der(der).ok().map(|(_, value)| value.data)
}

/// The RSA keys that may sign a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RsaKeySize {
    /// At least 2048 bits.
    Standard,
    /// At least 1024 bits.
    AllowShort,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SignedMessage<'a> {
    pub(super) scheme: SignatureScheme,
    pub(super) message: &'a [u8],
    pub(super) signature: &'a [u8],
}

/// Whether `signed` is valid for the public key in the DER certificate `leaf`.
pub(super) fn is_signature_valid(
    leaf: &[u8],
    signed: SignedMessage<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
    key_size: RsaKeySize,
) -> bool {
    let SignedMessage {
        scheme,
        message,
        signature,
    } = signed;
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else {
        return false;
    };
    let key = &*leaf.public_key().subject_public_key.data;

    let legacy_rsa = match scheme {
        SignatureScheme::RSA_PKCS1_SHA256 => Some(&RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY),
        SignatureScheme::RSA_PKCS1_SHA512 => Some(&RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY),
        _ => None,
    };
    if key_size == RsaKeySize::AllowShort
        && let Some(legacy_rsa) = legacy_rsa
        && UnparsedPublicKey::new(legacy_rsa, key)
            .verify(message, signature)
            .is_ok()
    {
        return true;
    }

    algorithms
        .mapping
        .iter()
        .filter(|(of, _)| *of == scheme)
        .flat_map(|(_, all)| *all)
        .any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

#[cfg(test)]
mod tests {
    use rustls::crypto::aws_lc_rs::default_provider;
    use rustls_pki_types::pem::PemObject;

    use super::*;

    /// An X.509 v1 certificate with a 1024-bit key, like the one that SQL Server generates.
    const LEGACY_CERT: &[u8] = b"\
-----BEGIN CERTIFICATE-----\n\
MIIByjCCATMCFF+bWsIJf9qxcasB0P3VSw2xT4bZMA0GCSqGSIb3DQEBCwUAMCMx\n\
ITAfBgNVBAMMGFNTTF9TZWxmX1NpZ25lZF9GYWxsYmFjazAgFw0yNjEyMjIwMjU4\n\
MDFaGA8yMTI2MTEyODAyNTgwMVowIzEhMB8GA1UEAwwYU1NMX1NlbGZfU2lnbmVk\n\
X0ZhbGxiYWNrMIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDLeFoU2939sjD/\n\
IZkKCamr/PoHQn0qWn9Su3QQt8/OdRaXswbbV8+Kybt+nUqgIYsPmF7Q4pH2hqIs\n\
R9C0+LlJQZ6/Bsxp9x0D56NXQljXUsyn8P0E41bHY7PCnklk3Zmu6yd2aFTrqpgE\n\
0YbnCSqOLNFvNkwLPY2aJhfsQQ23OwIDAQABMA0GCSqGSIb3DQEBCwUAA4GBAFf3\n\
2RLoUppITKtJ4tnsDqmr14UMYDUoUr2PFa/i6DWCBpLaeGdYCRbJzqOxozCCKDwy\n\
5GADo2ggcQOcIY/XCxjL8OVqFmX8a13YGZ7YMCGlNM0RnDz/fDkiNngDHd2WtHZX\n\
wKZ/sRDf6xZMukskDfQLsfSXxuU542wFzghshvFs\n\
-----END CERTIFICATE-----";

    #[test]
    fn signature_of_v1_rsa_1024_certificate_is_verified() {
        let leaf = CertificateDer::from_pem_slice(LEGACY_CERT).unwrap();
        let algorithms = default_provider().signature_verification_algorithms;
        // Use the certificate's self-signature as test data.
        let (_, parsed) = X509Certificate::from_der(&leaf).unwrap();
        let message = parsed.tbs_certificate.as_ref();
        let signature = &*parsed.signature_value.data;
        let is_valid = |scheme, message| {
            let signed = SignedMessage {
                scheme,
                message,
                signature,
            };
            is_signature_valid(&leaf, signed, &algorithms, RsaKeySize::AllowShort)
        };
        let signed = SignedMessage {
            scheme: SignatureScheme::RSA_PKCS1_SHA256,
            message,
            signature,
        };
        assert!(!is_signature_valid(
            &leaf,
            signed,
            &algorithms,
            RsaKeySize::Standard
        ));
        assert!(is_valid(SignatureScheme::RSA_PKCS1_SHA256, message));
        assert!(!is_valid(SignatureScheme::RSA_PKCS1_SHA512, message));
        assert!(!is_valid(SignatureScheme::RSA_PKCS1_SHA256, &message[1..]));
        assert!(!is_valid(SignatureScheme::ECDSA_NISTP256_SHA256, message));
    }
}
