//! Compares Warren's TLS 1.3 record layer with rustls.
//!
//! The input is a script for an authenticated peer that may send anything. The script runs on two connections: one to Warren's
//! `TlsStream` and one to an unmodified rustls stream. Both must deliver the same plaintext and end the same way, and rustls must be
//! able to read everything that they write.

use std::{
    io,
    pin::Pin,
    sync::{Arc, LazyLock},
    task::{Context, Poll, Waker},
};

use rustls::{
    ClientConfig, Error, PeerMisbehaved, RootCertStore, ServerConfig, crypto::aws_lc_rs::default_provider,
    server::WebPkiClientVerifier,
};
use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
    task::yield_now,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use warren_net::tls::TlsStream;

use crate::{
    Target,
    input::Input,
    stream::{block_on, socket_pair},
};

mod script;
mod sealer;

use script::Step;
use sealer::{SUITES, Sealer, SecretLog};

/// Input: an index into [`SUITES`], flags, a write size, then a [`script`].
///
/// In the flags, bit 0 makes Warren the client, and bit 1 leaves the records to rustls's unbuffered API, as for callers and targets.
pub(super) const TARGET: Target = Target { name: "record_layer", check, seeds: script::seeds };

pub(super) const SERVER_NAME: &str = "localhost";

/// Configurations for mutual TLS.
pub(super) struct Configs {
    pub(super) client: ClientConfig,
    pub(super) server: ServerConfig,
    client_by_suite: [ClientConfig; SUITES.len()],
}

pub(super) static TLS: LazyLock<Configs> =
    LazyLock::new(|| build_configs().expect("create TLS configurations"));

type RustlsStream = tokio_rustls::TlsStream<TcpStream>;

#[derive(Clone, Copy)]
struct Setup {
    suite: usize,
    is_client: bool,
    write_size: usize,
}

/// What the application on the tested end has seen.
#[derive(Default)]
struct Outcome {
    plaintext: Vec<u8>,
    /// `Ok` after a `close_notify` alert.
    end: Option<io::Result<()>>,
}

fn check(input: &[u8]) -> bool {
    let mut input = Input(input);
    let (suite, flags) = (usize::from(input.byte()) % SUITES.len(), input.byte());
    let setup = Setup { suite, is_client: flags & 1 != 0, write_size: input.read_size() };
    let steps = script::parse(input);
    let warren = block_on(run_warren(setup, flags & 2 == 0, &steps));
    let rustls = block_on(run_rustls(setup, &steps));

    let summary = |outcome: &Outcome| format!("{} bytes, then {:?}", outcome.plaintext.len(), outcome.end);
    let context = format!("Warren: {}; rustls: {}", summary(&warren), summary(&rustls));
    let is_prefix = |one: &Outcome, other: &Outcome| other.plaintext.starts_with(&one.plaintext);
    if warren.hit_flood_limit() {
        assert!(
            is_prefix(&warren, &rustls) || rustls.hit_flood_limit() && is_prefix(&rustls, &warren),
            "{context}"
        );
    } else if rustls.hit_flood_limit() {
        assert!(is_prefix(&rustls, &warren), "{context}");
    } else {
        assert!(
            warren.plaintext == rustls.plaintext && warren.is_closed() == rustls.is_closed(),
            "{context}"
        );
    }
    warren.is_closed()
}

async fn run_warren(setup: Setup, uses_own_layer: bool, steps: &[Step<'_>]) -> Outcome {
    let (socket, peer_socket) = socket_pair();
    let handshake = async {
        match setup.is_client {
            true => {
                let name = SERVER_NAME.try_into().expect("a valid name");
                TlsStream::connect(TLS.client_by_suite[setup.suite].clone().into(), name, socket).await
            }
            false => TlsStream::accept(TLS.server.clone().into(), socket).await,
        }
    };
    let (stream, (mut peer, sealer)) =
        tokio::join!(handshake, connect_rustls(setup, !setup.is_client, peer_socket));
    let mut stream = stream.expect("complete the handshake");
    if uses_own_layer {
        stream.use_own_record_layer();
    }
    // The first write switches the record layer. From then on, the handshake's state is gone.
    write_to_peer(&mut stream, &mut peer, 1).await;
    assert_eq!(stream.peer_certificates().is_none(), uses_own_layer);
    run_script(stream, peer, sealer, setup, steps).await
}

async fn run_rustls(setup: Setup, steps: &[Step<'_>]) -> Outcome {
    let (socket, peer_socket) = socket_pair();
    let ((stream, _), (peer, sealer)) = tokio::join!(
        connect_rustls(setup, setup.is_client, socket),
        connect_rustls(setup, !setup.is_client, peer_socket)
    );
    run_script(stream, peer, sealer, setup, steps).await
}

/// Completes a handshake with rustls. Also returns a sealer with that end's sending key.
async fn connect_rustls(setup: Setup, is_client: bool, socket: TcpStream) -> (RustlsStream, Sealer) {
    let log = Arc::new(SecretLog::new(is_client));
    let stream = if is_client {
        let mut config = TLS.client_by_suite[setup.suite].clone();
        config.key_log = log.clone();
        let name = SERVER_NAME.try_into().expect("a valid name");
        TlsConnector::from(Arc::new(config)).connect(name, socket).await.map(RustlsStream::Client)
    } else {
        let mut config = TLS.server.clone();
        config.key_log = log.clone();
        TlsAcceptor::from(Arc::new(config)).accept(socket).await.map(RustlsStream::Server)
    };
    (stream.expect("complete the handshake"), Sealer::new(setup.suite, &log))
}

/// The peer reads through rustls, but sends only what `sealer` produces.
async fn run_script(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    mut peer: RustlsStream,
    mut sealer: Sealer,
    setup: Setup,
    steps: &[Step<'_>],
) -> Outcome {
    let (mut outcome, mut wire) = (Outcome::default(), Vec::new());
    let mut buffer = vec![0; setup.write_size * 128];
    // The final data and alert show whether the connection has survived the script.
    for step in steps.iter().chain(&script::FINAL_STEPS).map(Some).chain([None]) {
        let write_length = match step {
            Some(Step::Write(length)) => *length,
            Some(step) => {
                sealer.append(step, &mut wire);
                continue;
            }
            None => 0,
        };
        // The socket's buffer must hold a whole piece, because nothing reads during the write.
        for piece in wire.chunks(setup.write_size.max(wire.len() / 32).min(32 * 1024)) {
            if outcome.end.is_none() {
                peer.get_mut().0.write_all(piece).await.expect("write to the socket");
                yield_now().await;
                outcome.read_available(&mut stream, &mut buffer);
            }
        }
        wire.clear();
        if outcome.end.is_some() {
            break;
        }
        write_to_peer(&mut stream, &mut peer, write_length).await;
    }
    peer.get_mut().0.shutdown().await.expect("close the socket");
    while outcome.end.is_none() {
        yield_now().await;
        outcome.read_available(&mut stream, &mut buffer);
    }
    if outcome.is_closed() {
        stream.shutdown().await.expect("send close_notify");
        assert_eq!(peer.read(&mut buffer).await.expect("rustls reads close_notify"), 0);
    } else {
        drop(stream);
        let error = peer.read(&mut buffer).await.expect_err("a failed connection does not close cleanly");
        assert!(
            matches!(tls_error(&error), None | Some(Error::AlertReceived(_))),
            "unreadable alert: {error}"
        );
    }
    outcome
}

async fn write_to_peer(stream: &mut (impl AsyncWrite + Unpin), peer: &mut RustlsStream, length: usize) {
    let (sent, mut received) = (script::pattern(length), vec![0; length]);
    stream.write_all(sent).await.expect("write plaintext");
    stream.flush().await.expect("flush plaintext");
    peer.read_exact(&mut received).await.expect("rustls reads the records");
    assert!(received == sent, "rustls read different plaintext");
}

impl Outcome {
    /// Reads until the stream would block. Reads on after an error, which must not let later records through.
    fn read_available(&mut self, stream: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) {
        loop {
            let mut out = ReadBuf::new(buffer);
            let poll = Pin::new(&mut *stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut out);
            self.plaintext.extend_from_slice(out.filled());
            match poll {
                Poll::Ready(Ok(())) if !out.filled().is_empty() => {}
                Poll::Ready(Err(error)) if self.end.is_none() => self.end = Some(Err(error)),
                Poll::Ready(result) => {
                    self.end.get_or_insert(result);
                    return;
                }
                Poll::Pending => return,
            }
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self.end, Some(Ok(())))
    }

    /// Whether the end gave up on too many records without data. RFC 8446 leaves that limit to the implementation.
    fn hit_flood_limit(&self) -> bool {
        use PeerMisbehaved::{TooManyEmptyFragments, TooManyKeyUpdateRequests, TooManyWarningAlertsReceived};
        let Some(Err(error)) = &self.end else { return false };
        matches!(
            tls_error(error),
            Some(Error::PeerMisbehaved(
                TooManyEmptyFragments | TooManyKeyUpdateRequests | TooManyWarningAlertsReceived
            ))
        )
    }
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Both ends use the same self-signed certificate.
fn build_configs() -> Result<Configs, Box<dyn std::error::Error>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let certificate = rcgen::CertificateParams::new([SERVER_NAME.to_owned()])?.self_signed(&key)?;
    let (chain, key) = (vec![certificate.der().clone()], PrivateKeyDer::try_from(key.serialize_der())?);
    let mut roots = RootCertStore::empty();
    roots.add(chain[0].clone())?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.clone().into(), default_provider().into());
    let mut server = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build()?)
        .with_single_cert(chain.clone(), key.clone_key())?;
    // Tickets would use up sequence numbers before the script starts. Scripts can send their own.
    (server.enable_secret_extraction, server.send_tls13_tickets) = (true, 0);
    let client = |suite: Option<rustls::CipherSuite>| {
        let mut provider = default_provider();
        provider.cipher_suites.retain(|known| suite.is_none_or(|suite| known.suite() == suite));
        let mut config = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        (config.enable_secret_extraction, config.resumption) = (true, rustls::client::Resumption::disabled());
        Ok::<_, Error>(config)
    };
    let [first, second, third] = SUITES.map(|(suite, ..)| client(Some(suite)));
    Ok(Configs { client: client(None)?, server, client_by_suite: [first?, second?, third?] })
}
