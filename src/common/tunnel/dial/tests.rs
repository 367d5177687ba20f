//! Tests of dialing a gateway over TLS on loopback.

use hyper::Response;
use hyper_util::server::conn::auto;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{RootCertStore, ServerConfig, crypto::aws_lc_rs, server::WebPkiClientVerifier};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_rustls::TlsAcceptor;
use warren_net::dial::{Direct, ViaProxy};

use super::*;
use crate::{
    Budget, Config, Hello, TunnelRole,
    accept_websocket::upgrade,
    echo::{check_echo, serve_echo},
    run,
};

/// A CA that issues test certificates.
struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    root: CertificateDer<'static>,
}

struct CertAndKey {
    cert: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
}

impl TestCa {
    fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let root = params.self_signed(&key).unwrap().der().clone();
        Self {
            issuer: Issuer::new(params, key),
            root,
        }
    }

    fn issue(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertAndKey {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        change(&mut params);
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        CertAndKey {
            cert: cert.der().clone(),
            key: PrivatePkcs8KeyDer::from(key.serialize_der()),
        }
    }

    fn roots(&self) -> Arc<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.clone()).unwrap();
        Arc::new(roots)
    }

    fn client(&self, CertAndKey { cert, key }: CertAndKey) -> Arc<ClientConfig> {
        let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(self.roots())
            .with_client_auth_cert(vec![cert], key.into())
            .unwrap();
        Arc::new(config)
    }

    fn server(&self, CertAndKey { cert, key }: CertAndKey) -> TlsAcceptor {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots(), provider.clone())
            .build()
            .unwrap();
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![cert], key.into())
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }
}

/// Starts a gateway on loopback and returns its URL. It responds with 403 unless `accepts_agents`
/// is set.
async fn spawn_gateway(tls: TlsAcceptor, accepts_agents: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(stream) = tls.accept(socket).await else {
                continue;
            };
            let service = hyper::service::service_fn(move |mut request| async move {
                if !accepts_agents {
                    let rejection = Response::builder()
                        .status(403)
                        .header("warren-reason", "revoked")
                        .body("agent is revoked".to_owned());
                    return Ok::<_, hyper::Error>(rejection.unwrap());
                }
                let (response, upgrading) = upgrade(&mut request).unwrap();
                tokio::spawn(async move {
                    let upgraded = upgrading
                        .into_stream::<tokio_rustls::server::TlsStream<TcpStream>>()
                        .await
                        .unwrap();
                    assert_eq!(
                        upgraded
                            .stream
                            .get_ref()
                            .1
                            .peer_certificates()
                            .unwrap()
                            .len(),
                        1
                    );
                    let hello = Hello::new(1, 1, 0);
                    let (handle, driver) = run(
                        upgraded.stream,
                        upgraded.read_buf,
                        TunnelRole::Gateway,
                        Config::default(),
                        hello,
                        &Budget::default(),
                    );
                    let check = async {
                        check_echo(&handle, Duration::from_secs(5)).await.unwrap();
                        handle.close(crate::CloseReason::Shutdown, "checked");
                        std::future::pending::<()>().await;
                    };
                    tokio::select! { _ = driver => {}, () = check => {} }
                });
                Ok(response)
            });
            let server = auto::Builder::new(hyper_util::rt::TokioExecutor::new());
            tokio::spawn(async move {
                let _ = server
                    .serve_connection_with_upgrades(TokioIo::new(stream), service)
                    .await;
            });
        }
    });
    format!("https://localhost:{port}")
}

fn default_params(_: &mut CertificateParams) {}

#[tokio::test]
async fn dialed_tunnel_passes_echo_check() {
    let authority = TestCa::new();
    let url = spawn_gateway(
        authority.server(authority.issue("localhost", default_params)),
        true,
    )
    .await;
    let dialed = dial(
        &url,
        authority.client(authority.issue("agent", default_params)),
        &Direct,
    )
    .await
    .unwrap();
    let (handle, driver) = run(
        dialed.stream,
        dialed.read_buf,
        TunnelRole::Agent,
        Config::default(),
        Hello::new(2, 1, 0),
        &Budget::default(),
    );
    let agent = handle.clone();
    tokio::spawn(async move {
        while let Some(incoming) = agent.accept().await {
            tokio::spawn(serve_echo(incoming.accept()));
        }
    });
    let closed = timeout(Duration::from_secs(10), driver).await.unwrap();
    assert_eq!((closed.detail.as_str(), closed.by_peer), ("checked", true));
}

#[track_caller]
fn assert_tls_failure(
    result: Result<DialedStream, DialError>,
    expected: impl Fn(&TlsFailure) -> bool,
) {
    match result {
        Err(DialError::Tls { failure, .. }) if expected(&failure) => {}
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn tls_failures_are_classified() {
    let authority = TestCa::new();
    let other = TestCa::new();
    let good = || authority.issue("agent", default_params);
    let past = |params: &mut CertificateParams| params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let future = |params: &mut CertificateParams| {
        params.not_before = rcgen::date_time_ymd(2090, 1, 1);
        params.not_after = rcgen::date_time_ymd(2091, 1, 1);
    };
    let url = spawn_gateway(
        authority.server(authority.issue("localhost", default_params)),
        true,
    )
    .await;
    let untrusting_client = other.client(other.issue("agent", default_params));
    assert_tls_failure(dial(&url, untrusting_client, &Direct).await, |failure| {
        *failure == TlsFailure::UnknownIssuer
    });

    let url = spawn_gateway(authority.server(authority.issue("localhost", past)), true).await;
    assert_tls_failure(
        dial(&url, authority.client(good()), &Direct).await,
        |failure| matches!(failure, TlsFailure::Expired(_)),
    );

    let url = spawn_gateway(authority.server(authority.issue("localhost", future)), true).await;
    assert_tls_failure(
        dial(&url, authority.client(good()), &Direct).await,
        |failure| matches!(failure, TlsFailure::NotYetValid(_)),
    );

    let url = spawn_gateway(
        authority.server(authority.issue("elsewhere.example", default_params)),
        true,
    )
    .await;
    assert_tls_failure(
        dial(&url, authority.client(good()), &Direct).await,
        |failure| matches!(failure, TlsFailure::WrongName { presented, .. } if presented == "elsewhere.example"),
    );

    let url = spawn_gateway(
        authority.server(authority.issue("localhost", default_params)),
        true,
    )
    .await;
    for identity in [
        other.issue("agent", default_params),
        authority.issue("agent", past),
    ] {
        let result = dial(&url, authority.client(identity), &Direct).await;
        assert_tls_failure(result, |failure| {
            matches!(failure, TlsFailure::ClientCertificateRejected(_))
        });
    }
}

#[tokio::test]
async fn rejection_includes_status_and_body() {
    let authority = TestCa::new();
    let url = spawn_gateway(
        authority.server(authority.issue("localhost", default_params)),
        false,
    )
    .await;
    let error = dial(
        &url,
        authority.client(authority.issue("agent", default_params)),
        &Direct,
    )
    .await
    .unwrap_err();
    assert!(
        matches!(&error, DialError::Rejected { status: 403, reason, body } if reason == "revoked" && body == "agent is revoked"),
        "{error:?}"
    );
}

#[tokio::test]
async fn refused_unresolvable_and_invalid_urls_are_distinguished() {
    let authority = TestCa::new();
    let tls = || authority.client(authority.issue("agent", default_params));
    // A socket that is bound but not listening refuses connections, and keeps the port from other
    // tests.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = closed.local_addr().unwrap().port();
    let refused = dial(&format!("https://127.0.0.1:{port}"), tls(), &Direct)
        .await
        .unwrap_err();
    assert!(matches!(refused, DialError::Refused { .. }), "{refused:?}");
    let unknown = dial("https://gateway.invalid", tls(), &Direct)
        .await
        .unwrap_err();
    assert!(matches!(unknown, DialError::Dns { .. }), "{unknown:?}");
    for url in [
        "http://localhost",
        "localhost:443",
        "https://",
        "https://user@host",
    ] {
        let bad = dial(url, tls(), &Direct).await.unwrap_err();
        assert!(matches!(bad, DialError::Url { .. }), "{url}: {bad:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_gateway_times_out() {
    let authority = TestCa::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let result = dial(
        &url,
        authority.client(authority.issue("agent", default_params)),
        &Direct,
    )
    .await;
    assert!(
        matches!(result, Err(DialError::Timeout { .. })),
        "{result:?}"
    );
}

#[test]
fn gateway_url_yields_host_port_and_tunnel_path() {
    let parse = |url| {
        TunnelUrl::parse(url)
            .map(|parsed| (parsed.host, parsed.port, parsed.authority, parsed.path))
    };
    let is = |host: &str, port, authority: &str, path: &str| {
        (host.to_owned(), port, authority.to_owned(), path.to_owned())
    };
    assert_eq!(
        parse("https://gw.example").unwrap(),
        is("gw.example", 443, "gw.example", "/tunnel")
    );
    assert_eq!(
        parse("https://gw.example:8443/eu/").unwrap(),
        is("gw.example", 8443, "gw.example:8443", "/eu/tunnel")
    );
    assert_eq!(
        parse("https://[::1]:9").unwrap(),
        is("::1", 9, "[::1]:9", "/tunnel")
    );
}

#[tokio::test]
async fn tunnel_is_dialed_through_a_proxy() {
    let authority = TestCa::new();
    let url = spawn_gateway(
        authority.server(authority.issue("localhost", default_params)),
        true,
    )
    .await;
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut client, _) = proxy.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(client.read_u8().await.unwrap());
        }
        let request = String::from_utf8(request).unwrap();
        let to = request.split(' ').nth(1).unwrap();
        let mut server = TcpStream::connect(to.to_owned()).await.unwrap();
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    });
    let via = ViaProxy::new(format!("http://{address}").parse().unwrap(), Vec::new());
    let dialed = dial(
        &url,
        authority.client(authority.issue("agent", default_params)),
        &via,
    )
    .await
    .unwrap();
    assert_eq!(dialed.stream.socket().peer_addr().unwrap(), address);
}
