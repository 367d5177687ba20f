//! TLS from an agent to a target.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use aws_lc_rs::digest;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
    client::{
        Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs::default_provider, verify_tls12_signature, verify_tls13_signature},
    version::{TLS12, TLS13},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_tunnel::{dial::describe_tls_error, splice::OverSocket, tls::TlsStream};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::sqlserver::InRecords;

mod old;
mod own;
mod peer;

pub use own::{OwnCertificate, OwnCertificateError};
use peer::PolicyVerifier;
pub use peer::TlsPeer;

/// How the certificate of a target is judged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Judgement {
    /// Not at all. The login has to prove who the server is.
    Unjudged,
    /// SHA-256 of the certificate.
    Pin([u8; 32]),
    /// PEM of the roots that may vouch for it. Its name counts, too.
    Roots(String),
    /// The same with the roots that this machine trusts.
    Public,
}

/// Why there is no TLS to a target.
#[derive(Debug, Error)]
pub enum TargetTlsError {
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    /// The cause is left out, because a PEM parser's errors quote their input.
    #[error("invalid CA certificate for the target: expected one or more PEM-encoded certificates")]
    Roots,
    #[error("the target's certificate is not trusted by the client certificate's policy")]
    Untrusted,
    #[error("TLS handshake with the target failed")]
    Handshake(#[source] io::Error),
}

/// A connection to a target.
#[derive(Debug)]
pub enum TargetStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
    /// With a record for each packet.
    Packets(Box<InRecords>),
}

impl TargetStream {
    /// The TLS server, or `None` without TLS.
    pub fn peer(&self) -> Option<TlsPeer> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => Some(TlsPeer::of(stream)),
            Self::Packets(stream) => Some(stream.peer()),
        }
    }

    /// What ties a login to this connection, see [`end_point`].
    pub fn end_point(&self) -> Option<Vec<u8>> {
        let Self::Tls(stream) = self else { return None };
        end_point(stream.peer_certificates()?.first()?)
    }
}

/// Shakes hands with the target on `socket`, which is called `host`. Has no deadline of its own.
pub async fn connect(
    socket: TcpStream,
    host: &str,
    judgement: &Judgement,
    alpn: Option<&str>,
) -> Result<TlsStream, TargetTlsError> {
    connect_as(None, socket, host, judgement, alpn).await
}

/// Like [`connect`], and shows `own` to a target that asks for a certificate.
pub async fn connect_as(
    own: Option<OwnCertificate>,
    socket: TcpStream,
    host: &str,
    judgement: &Judgement,
    alpn: Option<&str>,
) -> Result<TlsStream, TargetTlsError> {
    let (mut config, name) = config(host, judgement, &[&TLS13, &TLS12])?;
    let mut policy_verifier = None;
    if let Some(OwnCertificate { resolver, anchors }) = own {
        config.client_auth_cert_resolver = resolver;
        if let Some(policy) = anchors {
            let inner = verifier(judgement, Arc::new(default_provider()))?;
            let both = Arc::new(PolicyVerifier { inner, policy, refused: AtomicBool::new(false) });
            config.dangerous().set_certificate_verifier(both.clone());
            policy_verifier = Some(both);
        }
    }
    config.alpn_protocols = alpn.into_iter().map(|name| name.as_bytes().to_vec()).collect();
    TlsStream::connect(Arc::new(config), name, socket).await.map_err(|error| {
        if policy_verifier.is_some_and(|verifier| verifier.refused.load(Relaxed)) {
            TargetTlsError::Untrusted
        } else {
            TargetTlsError::Handshake(describe_tls_error(error))
        }
    })
}

/// For protocols that carry the handshake in packets of their own. Their servers know TLS up to 1.2 there.
pub(crate) fn older(
    host: &str,
    judgement: &Judgement,
) -> Result<(Arc<ClientConfig>, ServerName<'static>), TargetTlsError> {
    config(host, judgement, &[&TLS12]).map(|(config, name)| (Arc::new(config), name))
}

fn config(
    host: &str,
    judgement: &Judgement,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<(ClientConfig, ServerName<'static>), TargetTlsError> {
    let name = ServerName::try_from(host.to_owned()).map_err(|_| TargetTlsError::Name(host.to_owned()))?;
    let provider = Arc::new(default_provider());
    let verifier = verifier(judgement, provider.clone())?;
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
    let builder = builder.map_err(|error| TargetTlsError::Handshake(io::Error::other(error)))?;
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    // A resumed session presents no certificate to verify.
    config.resumption = Resumption::disabled();
    Ok((config, name))
}

fn verifier(
    judgement: &Judgement,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TargetTlsError> {
    let verifier: Arc<dyn ServerCertVerifier> = match judgement {
        Judgement::Unjudged => Arc::new(Lenient { pin: None, provider }),
        Judgement::Pin(pin) => Arc::new(Lenient { pin: Some(*pin), provider }),
        Judgement::Roots(pem) => by_roots(read_roots(pem)?, provider)?,
        Judgement::Public => by_roots(public_roots(), provider)?,
    };
    Ok(verifier)
}

/// What ties a login to a TLS connection (`tls-server-end-point`, RFC 5929): a digest of the server's certificate, which is in DER.
/// `None` for a certificate of a kind for which nothing is defined, such as Ed25519.
pub fn end_point(leaf: &[u8]) -> Option<Vec<u8>> {
    let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
    let algorithm = match certificate.signature_algorithm.algorithm.to_id_string().as_str() {
        // RSA and ECDSA with SHA-384 and SHA-512. Older digests are replaced by SHA-256.
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        "1.2.840.113549.1.1.4" | "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => &digest::SHA256,
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        // Such as Ed25519.
        _ => return None,
    };
    Some(digest::digest(algorithm, leaf).as_ref().to_vec())
}

fn read_roots(pem: &str) -> Result<Arc<RootCertStore>, TargetTlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(root.map_err(|_| TargetTlsError::Roots)?).map_err(|_| TargetTlsError::Roots)?;
    }
    Ok(Arc::new(roots))
}

/// Read once: there are more than a hundred.
fn public_roots() -> Arc<RootCertStore> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let read = || {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    };
    ROOTS.get_or_init(read).clone()
}

fn by_roots(
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, TargetTlsError> {
    WebPkiServerVerifier::builder_with_provider(roots, provider).build().map_err(|_| TargetTlsError::Roots)
}

/// Takes any certificate whose key the server has, or only one.
#[derive(Debug)]
struct Lenient {
    pin: Option<[u8; 32]>,
    provider: Arc<CryptoProvider>,
}

impl Lenient {
    /// Looks at the key alone where the certificate cannot be read.
    fn or_by_key(
        &self,
        judged: Result<HandshakeSignatureValid, Error>,
        message: &[u8],
        leaf: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        match judged {
            Err(Error::InvalidCertificate(_))
                if old::has_signed(leaf, (signed.scheme, signed.signature()), message, known) =>
            {
                Ok(HandshakeSignatureValid::assertion())
            }
            judged => judged,
        }
    }
}

impl ServerCertVerifier for Lenient {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.pin {
            Some(pin) if digest::digest(&digest::SHA256, leaf).as_ref() != pin => {
                Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        let judged = verify_tls12_signature(message, leaf, signed, known);
        self.or_by_key(judged, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        let judged = verify_tls13_signature(message, leaf, signed, known);
        self.or_by_key(judged, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl OverSocket for TargetStream {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.socket(),
            Self::Packets(stream) => stream.socket(),
        }
    }
}

impl AsyncRead for TargetStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Packets(stream) => Pin::new(stream).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for TargetStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Packets(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Packets(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    /// Otherwise hyper copies each upload into a buffer of its own first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Packets(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Packets(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
