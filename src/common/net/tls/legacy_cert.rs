//! Verifies handshake signatures from legacy self-signed certificates that rustls rejects.
//!
//! SQL Server up to 2016 generates 1024-bit RSA keys, and some databases generate X.509 v1 certificates. When
//! a certificate is pinned or not verified, only its public key matters, so this module extracts just that.

use aws_lc_rs::signature::{
    RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
    UnparsedPublicKey,
};
use rustls::{SignatureScheme, crypto::WebPkiSupportedAlgorithms};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Whether `signature` over `message` is valid for the public key in the DER certificate `leaf`.
pub(super) fn is_signature_valid(
    leaf: &[u8],
    scheme: SignatureScheme,
    signature: &[u8],
    message: &[u8],
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    let key = &*leaf.public_key().subject_public_key.data;
    let legacy_rsa = match scheme {
        SignatureScheme::RSA_PKCS1_SHA256 => Some(&RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY),
        SignatureScheme::RSA_PKCS1_SHA512 => Some(&RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY),
        _ => None,
    };
    let is_valid_legacy = legacy_rsa
        .is_some_and(|legacy_rsa| UnparsedPublicKey::new(legacy_rsa, key).verify(message, signature).is_ok());
    let mut candidates = algorithms.mapping.iter().filter(|(of, _)| *of == scheme).flat_map(|(_, all)| *all);
    is_valid_legacy || candidates.any(|algorithm| algorithm.verify_signature(key, message, signature).is_ok())
}

#[cfg(test)]
mod tests {
    use rustls::crypto::aws_lc_rs::default_provider;
    use rustls_pki_types::{CertificateDer, pem::PemObject};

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
        let (message, signature) = (parsed.tbs_certificate.as_ref(), &*parsed.signature_value.data);
        let is_valid = |scheme, message| is_signature_valid(&leaf, scheme, signature, message, &algorithms);
        assert!(is_valid(SignatureScheme::RSA_PKCS1_SHA256, message));
        assert!(!is_valid(SignatureScheme::RSA_PKCS1_SHA512, message));
        assert!(!is_valid(SignatureScheme::RSA_PKCS1_SHA256, &message[1..]));
        assert!(!is_valid(SignatureScheme::ECDSA_NISTP256_SHA256, message));
    }
}
