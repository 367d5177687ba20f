//! Boilerplate for rustls certificate verifiers. It is a macro so that this crate need not depend
//! on rustls.

/// Implements the three signature methods of `ServerCertVerifier` or `ClientCertVerifier` by
/// forwarding them to another verifier: `forward_signature_checks!(|this| this.inner);`.
#[macro_export]
macro_rules! forward_signature_checks {
    (|$this:ident| $verifier:expr) => {
        $crate::forward_signature_checks!(verify_tls12_signature, $this, $verifier);
        $crate::forward_signature_checks!(verify_tls13_signature, $this, $verifier);

        fn supported_verify_schemes(&self) -> Vec<::rustls::SignatureScheme> {
            let $this = self;
            $verifier.supported_verify_schemes()
        }
    };
    ($method:ident, $this:ident, $verifier:expr) => {
        fn $method(
            &self,
            message: &[u8],
            leaf: &::rustls::pki_types::CertificateDer<'_>,
            signature: &::rustls::DigitallySignedStruct,
        ) -> Result<::rustls::client::danger::HandshakeSignatureValid, ::rustls::Error> {
            let $this = self;
            $verifier.$method(message, leaf, signature)
        }
    };
}
