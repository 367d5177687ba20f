//! Tests of the TLS stream over loopback sockets.

use std::sync::Arc;

use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::{RootCertStore, crypto::aws_lc_rs::default_provider, pki_types::PrivateKeyDer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufWriter},
    net::TcpListener,
};

use super::*;

fn configs() -> (Arc<ServerConfig>, Arc<ClientConfig>) {
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let root = ca.self_signed(&ca_key).unwrap();
    let issuer = Issuer::new(ca, ca_key);
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::new(["localhost".to_owned()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    let server = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let server = server
        .with_single_cert(vec![leaf.der().clone()], key)
        .unwrap();
    let client = ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    (Arc::new(server), Arc::new(client))
}

async fn connect_pair(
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

/// Returns the error that `end` reports and the bytes that it sends when its peer does not speak
/// TLS.
async fn response_to_non_tls_input(
    end: impl AsyncFnOnce(TcpStream) -> io::Error,
) -> (io::Error, Vec<u8>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    peer.write_all(b"SSH-2.0-OpenSSH\r\n").await.unwrap();
    let error = end(listener.accept().await.unwrap().0).await;
    let mut response = Vec::new();
    peer.read_to_end(&mut response).await.unwrap();
    (error, response)
}

#[tokio::test]
async fn non_tls_peer_gets_exactly_one_alert() {
    const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 50];
    let (server, client) = configs();
    let accept = async |socket: TcpStream| TlsStream::accept(server, socket).await.unwrap_err();
    let (error, response) = response_to_non_tls_input(accept).await;
    assert_eq!(
        (error.kind(), &*response),
        (io::ErrorKind::InvalidData, &ALERT[..])
    );
    let connect = async |socket: TcpStream| {
        TlsStream::connect(client, "localhost".try_into().unwrap(), socket)
            .await
            .unwrap_err()
    };
    let (error, response) = response_to_non_tls_input(connect).await;
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert!(
        response.ends_with(&ALERT),
        "its hello, and one alert: {response:?}"
    );
    assert!(
        !response[..response.len() - ALERT.len()].ends_with(&ALERT),
        "one alert: {response:?}"
    );
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 % 251) as u8).collect()
}

#[tokio::test]
async fn echoes_writes_of_all_sizes_and_closes() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    let mut server = server.unwrap();
    let mut client = client.unwrap();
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
        for size in [1, 2, 4095, 4096, 16_384, 16_385, 300_000]
            .into_iter()
            .cycle()
        {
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
    let mut received = Vec::new();
    let (_, count) = tokio::join!(send, read.read_to_end(&mut received));
    assert_eq!(count.unwrap(), sent.len());
    assert_eq!(received, sent);
    echo.await.unwrap();
}

#[tokio::test]
async fn vectored_write_takes_all_slices() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    let mut server = server.unwrap();
    let mut client = client.unwrap();
    let parts = [
        pattern(24),
        pattern(65_536),
        pattern(24),
        pattern(65_536),
        pattern(3),
    ];
    let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    let count = std::future::poll_fn(|cx| Pin::new(&mut client).poll_write_vectored(cx, &slices))
        .await
        .unwrap();
    assert_eq!(count, parts.iter().map(Vec::len).sum::<usize>());
    client.flush().await.unwrap();
    let mut received = vec![0; count];
    server.read_exact(&mut received).await.unwrap();
    assert_eq!(received, parts.concat());
}

#[tokio::test]
async fn small_read_buffer_loses_no_data() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    let mut server = server.unwrap();
    let mut client = client.unwrap();
    let sent = pattern(200_000);
    let writer = sent.clone();
    // Keep the client alive, because dropping a socket with unread data resets the connection.
    let client = tokio::spawn(async move {
        client.write_all(&writer).await.unwrap();
        client.shutdown().await.unwrap();
        client
    });
    let mut received = Vec::new();
    let mut small = [0; 7];
    loop {
        match server.read(&mut small).await.unwrap() {
            0 => break,
            count => received.extend_from_slice(&small[..count]),
        }
    }
    assert_eq!(received, sent);
    client.await.unwrap();
}

#[tokio::test]
async fn untrusted_server_receives_an_alert() {
    let (server, _) = configs();
    let (_, other) = configs();
    let (server, client) = connect_pair(server, other).await;
    let tls_error = |error: io::Error| {
        error
            .get_ref()
            .unwrap()
            .downcast_ref::<rustls::Error>()
            .unwrap()
            .clone()
    };
    assert!(matches!(
        tls_error(client.unwrap_err()),
        rustls::Error::InvalidCertificate(_)
    ));
    assert!(matches!(
        tls_error(server.unwrap_err()),
        rustls::Error::AlertReceived(_)
    ));
}

#[tokio::test]
async fn eof_without_close_notify_is_an_error() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    drop(server.unwrap());
    let error = client.unwrap().read(&mut [0; 10]).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn peer_close_is_detected_behind_unread_data() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    let server = server.unwrap();
    let mut client = client.unwrap();
    assert!(!server.is_peer_closed());
    client.write_all(b"last words").await.unwrap();
    assert!(!server.is_peer_closed(), "data is not a close");
    drop(client);
    assert!(server.is_peer_closed());
}

#[tokio::test]
async fn idle_connection_releases_its_buffers() {
    let (server, client) = configs();
    let (server, client) = connect_pair(server, client).await;
    let mut server = server.unwrap();
    let mut client = client.unwrap();
    for _ in 0..2 {
        client.write_all(b"SELECT 1").await.unwrap();
        server.read_exact(&mut [0; 8]).await.unwrap();
        server.write_all(b"1").await.unwrap();
        client.read_exact(&mut [0]).await.unwrap();
    }
    for end in [&mut server, &mut client] {
        let idle_read =
            tokio::time::timeout(std::time::Duration::from_millis(20), end.read(&mut [0])).await;
        assert!(idle_read.is_err());
        assert_eq!(end.inner.get_ref().0.unread.capacity(), 0);
    }
}

impl SocketStream for BufWriter<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref()
    }
}

#[tokio::test]
async fn alert_passes_through_a_layer_that_buffers_writes() {
    let (server, _) = configs();
    let accept = async |socket: TcpStream| {
        let layer = Transport::Layered(Box::new(BufWriter::new(socket)));
        TlsStream::accept(server, layer).await.unwrap_err()
    };
    let (_, response) = response_to_non_tls_input(accept).await;
    assert_eq!(response.first(), Some(&21), "an alert record");
}
