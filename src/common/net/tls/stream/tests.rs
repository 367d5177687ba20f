//! Tests of the TLS stream over loopback sockets.

use std::sync::Arc;

use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::{
    CipherSuite, RootCertStore, crypto::aws_lc_rs::default_provider, pki_types::PrivateKeyDer,
    server::WebPkiClientVerifier,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;

fn configs() -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    configs_of(CipherSuite::TLS13_AES_128_GCM_SHA256)
}

pub(super) fn configs_of(suite: CipherSuite) -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    build_configs(suite, true)
}

fn build_configs(suite: CipherSuite, is_mutual: bool) -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    let mut provider = default_provider();
    provider.cipher_suites.retain(|known| known.suite() == suite);
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let root = ca.self_signed(&ca_key).unwrap();
    let issuer = Issuer::new(ca, ca_key);
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    let verifier =
        WebPkiClientVerifier::builder(roots.clone().into()).allow_unauthenticated().build().unwrap();
    let server = ServerConfig::builder().with_client_cert_verifier(verifier);
    let mut server = server.with_single_cert(vec![leaf.der().clone()], key.clone_key()).unwrap();
    let client = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions();
    let client = client.unwrap().with_root_certificates(roots);
    let mut client = if is_mutual {
        client.with_client_auth_cert(vec![leaf.der().clone()], key).unwrap()
    } else {
        client.with_no_client_auth()
    };
    (server.enable_secret_extraction, client.enable_secret_extraction) = (true, true);
    (Arc::new(server), Arc::new(client))
}

async fn pair(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> (io::Result<TlsStream>, io::Result<TlsStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async { TlsStream::accept(server, listener.accept().await.unwrap().0).await };
    let connect = async {
        let socket = TcpStream::connect(address).await.unwrap();
        TlsStream::connect(client, "localhost".try_into().unwrap(), socket).await
    };
    tokio::join!(accept, connect)
}

/// Returns the error that `end` reports and the bytes that it sends when its peer does not speak TLS.
async fn answer_to_no_tls(end: impl AsyncFnOnce(TcpStream) -> io::Error) -> (io::Error, Vec<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stranger = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    stranger.write_all(b"SSH-2.0-OpenSSH\r\n").await.unwrap();
    let error = end(listener.accept().await.unwrap().0).await;
    let mut answer = Vec::new();
    stranger.read_to_end(&mut answer).await.unwrap();
    (error, answer)
}

#[tokio::test]
async fn who_speaks_no_tls_is_told_once_and_is_an_error() {
    const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];
    let (server, client) = configs();
    let accept = async |socket| TlsStream::accept(server, socket).await.unwrap_err();
    let (error, answer) = answer_to_no_tls(accept).await;
    assert_eq!((error.kind(), &*answer), (io::ErrorKind::InvalidData, &ALERT[..]));
    let connect =
        async |socket| TlsStream::connect(client, "localhost".try_into().unwrap(), socket).await.unwrap_err();
    let (error, answer) = answer_to_no_tls(connect).await;
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(answer.ends_with(&ALERT), "its hello, and one alert: {answer:?}");
    assert!(!answer[..answer.len() - ALERT.len()].ends_with(&ALERT), "one alert: {answer:?}");
}

pub(super) fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 % 251) as u8).collect()
}

#[tokio::test]
async fn carries_bytes_of_any_size_both_ways_and_ends() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    assert!(client.peer_certificates().is_some());
    let echo = tokio::spawn(async move {
        let (mut read, mut write) = tokio::io::split(&mut server);
        tokio::io::copy(&mut read, &mut write).await.unwrap();
        write.shutdown().await.unwrap();
    });
    let sent = pattern(3_000_000);
    let (mut read, mut write) = tokio::io::split(&mut client);
    let send = async {
        let mut rest = &sent[..];
        for size in [1, 2, 4095, 4096, 16_384, 16_385, 300_000].into_iter().cycle() {
            let (head, tail) = rest.split_at(size.min(rest.len()));
            write.write_all(head).await.unwrap();
            write.flush().await.unwrap();
            rest = tail;
            if rest.is_empty() {
                break;
            }
        }
        write.shutdown().await.unwrap();
    };
    let mut back = Vec::new();
    let (_, count) = tokio::join!(send, read.read_to_end(&mut back));
    assert_eq!(count.unwrap(), sent.len());
    assert_eq!(back, sent);
    echo.await.unwrap();
}

#[tokio::test]
async fn many_slices_leave_in_one_write() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    let parts = [pattern(24), pattern(65_536), pattern(24), pattern(65_536), pattern(3)];
    let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let count =
        std::future::poll_fn(|cx| Pin::new(&mut client).poll_write_vectored(cx, &slices)).await.unwrap();
    assert_eq!(count, parts.iter().map(Vec::len).sum::<usize>());
    client.flush().await.unwrap();
    let mut back = vec![0; count];
    server.read_exact(&mut back).await.unwrap();
    assert_eq!(back, parts.concat());
}

#[tokio::test]
async fn a_reader_with_little_room_loses_nothing() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    let sent = pattern(200_000);
    let writer = sent.clone();
    // Keep the client alive, because dropping a socket with unread data resets the connection.
    let client = tokio::spawn(async move {
        client.write_all(&writer).await.unwrap();
        client.shutdown().await.unwrap();
        client
    });
    let mut back = Vec::new();
    let mut small = [0; 7];
    loop {
        match server.read(&mut small).await.unwrap() {
            0 => break,
            count => back.extend_from_slice(&small[..count]),
        }
    }
    assert_eq!(back, sent);
    client.await.unwrap();
}

#[tokio::test]
async fn a_stranger_is_told_by_an_alert() {
    let (server, _) = configs();
    let (_, other) = configs();
    let (server, client) = pair(server, other).await;
    let of = |error: io::Error| error.get_ref().unwrap().downcast_ref::<rustls::Error>().unwrap().clone();
    assert!(matches!(of(client.unwrap_err()), rustls::Error::InvalidCertificate(_)));
    assert!(matches!(of(server.unwrap_err()), rustls::Error::AlertReceived(_)));
}

#[tokio::test]
async fn an_end_without_goodbye_is_an_error() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    drop(server.unwrap());
    let error = client.unwrap().read(&mut [0; 10]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn an_end_that_nobody_has_read_yet_can_be_seen() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (server, mut client) = (server.unwrap(), client.unwrap());
    assert!(!server.has_ended());
    client.write_all(b"last words").await.unwrap();
    assert!(!server.has_ended(), "data is not a close");
    drop(client);
    assert!(server.has_ended());
}

#[tokio::test]
async fn a_connection_that_waits_holds_next_to_nothing() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    for _ in 0..2 {
        client.write_all(b"SELECT 1").await.unwrap();
        server.read_exact(&mut [0; 8]).await.unwrap();
        server.write_all(b"1").await.unwrap();
        client.read_exact(&mut [0]).await.unwrap();
    }
    for end in [&mut server, &mut client] {
        let waits = tokio::time::timeout(std::time::Duration::from_millis(20), end.read(&mut [0])).await;
        assert!(waits.is_err());
        let held = end.incoming.capacity() + end.plain.capacity() + end.outgoing.capacity();
        assert!(held <= 1_024, "{held}");
    }
}

#[tokio::test]
async fn own_record_layer_requires_tls_13_a_peer_certificate_and_key_extraction() {
    let (new, old) =
        (CipherSuite::TLS13_AES_128_GCM_SHA256, CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256);
    for (suite, is_mutual, allows, is_taken) in [
        (new, true, true, true),
        (new, false, true, false),
        (new, true, false, false),
        (old, true, true, false),
    ] {
        let (mut server, client) = build_configs(suite, is_mutual);
        Arc::make_mut(&mut server).enable_secret_extraction = allows;
        let (server, client) = pair(server, client).await;
        let (mut server, mut client) = (server.unwrap(), client.unwrap());
        server.use_own_record_layer();
        for _ in 0..2 {
            let mut pieces = Vec::new();
            client.write_all(b"ping").await.unwrap();
            std::future::poll_fn(|cx| server.poll_pieces(cx, &mut pieces)).await.unwrap();
            server.write_all(&pieces.concat()).await.unwrap();
            assert_eq!(&client.read_u32().await.unwrap().to_be_bytes(), b"ping");
            assert_eq!(matches!(server.records, Records::Direct(_)), is_taken);
        }
    }
}

#[tokio::test]
async fn small_pieces_that_wait_keep_only_so_many_buffers() {
    let (server, client) = configs();
    let (server, client) = pair(server, client).await;
    let (mut server, mut client) = (server.unwrap(), client.unwrap());
    server.use_own_record_layer();
    server.write_all(b"hello").await.unwrap();
    let sent = pattern(16_000);
    let mut carry = async |server: &mut TlsStream| {
        let mut pieces = Vec::new();
        client.write_all(&sent).await.unwrap();
        std::future::poll_fn(|cx| server.poll_pieces(cx, &mut pieces)).await.unwrap();
        assert_eq!(pieces.concat(), sent);
        pieces[0].split_to(4_096).freeze()
    };
    let mut waiting = Vec::new();
    for _ in 0..10 * lent::LENT_MAX {
        waiting.push(carry(&mut server).await);
    }
    assert!((lent::LENT_MAX..=lent::LENT_MAX + 1).contains(&server.lent.count()), "{}", server.lent.count());
    assert!(waiting.pop().unwrap().is_unique(), "the last one is a copy");
    waiting.clear();
    assert!(!carry(&mut server).await.is_unique(), "buffers are shared again");
    assert_eq!(server.lent.count(), 0);
}
