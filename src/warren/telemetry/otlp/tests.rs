//! Tests of span export against a fake collector.

use std::{
    fs, io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
    trace_service_server::{TraceService, TraceServiceServer},
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status, transport::Server};
use tracing::{
    Dispatch,
    subscriber::{DefaultGuard, NoSubscriber},
};
use warren_core::{
    id::GatewayId,
    trace::{SpanId, SpanSide, TraceId},
};
use warren_identity::{
    CertificateAuthority, SwappableKey, TrustStore, ca::GATEWAY_LIFETIME,
    tls::gateway_server_config,
};

use super::{connect::CollectorTlsConnector, *};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A collector that stores requests, or responds with an error if one is set.
#[derive(Debug, Clone, Default)]
struct FakeCollector {
    requests: Arc<Mutex<Vec<ExportTraceServiceRequest>>>,
    /// The `authorization` header of every request, including rejected ones.
    tokens: Arc<Mutex<Vec<String>>>,
    error_response: Arc<Mutex<Option<Status>>>,
}

#[tonic::async_trait]
impl TraceService for FakeCollector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let token = request
            .metadata()
            .get("authorization")
            .map(|token| token.to_str().unwrap().to_owned());
        self.tokens.lock().extend(token);
        if let Some(status) = self.error_response.lock().clone() {
            return Err(status);
        }
        self.requests.lock().push(request.into_inner());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl FakeCollector {
    async fn serve(&self, address: SocketAddr) -> (SocketAddr, JoinHandle<()>) {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let service = TraceServiceServer::new(self.clone());
        let serving = tokio::spawn(async move {
            let incoming = tonic::transport::server::TcpIncoming::from(listener);
            Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        (address, serving)
    }

    /// Serves TLS on 127.0.0.1 with a certificate issued by `authority`.
    async fn serve_https(&self, authority: &CertificateAuthority) -> SocketAddr {
        let (plain, _) = self.serve("127.0.0.1:0".parse().unwrap()).await;
        let names = ["127.0.0.1".to_owned()];
        let id = GatewayId::from_random(1);
        let (issued, key) = authority
            .issue_gateway(id, &names, SystemTime::now(), GATEWAY_LIFETIME)
            .unwrap();
        let key = SwappableKey::new(&issued.pem, key.to_rustls());
        let trust = TrustStore::from_pem(&authority.bundle_pem());
        let acceptor = TlsAcceptor::from(
            gateway_server_config(key.unwrap(), trust.unwrap(), &["h2"]).unwrap(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // The handshake fails for a client that does not trust the certificate.
                let Ok(mut stream) = acceptor.accept(socket).await else {
                    continue;
                };
                let mut inner = TcpStream::connect(plain).await.unwrap();
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut stream, &mut inner).await
                });
            }
        });
        address
    }

    fn last_token(&self) -> Option<String> {
        self.tokens.lock().last().cloned()
    }

    fn span_count(&self) -> usize {
        let requests = self.requests.lock();
        requests
            .iter()
            .flat_map(|request| &request.resource_spans[0].scope_spans)
            .map(|all| all.spans.len())
            .sum()
    }

    async fn wait_for_spans(&self, spans: usize) {
        let arrived = async {
            while self.span_count() < spans {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TEST_TIMEOUT, arrived)
            .await
            .unwrap_or_else(|_| panic!("{} of {spans} spans", self.span_count()));
    }
}

fn otlp_config(address: SocketAddr) -> OtlpConfig {
    OtlpConfig {
        endpoint: Some(format!("http://{address}").parse().unwrap()),
        ..OtlpConfig::default()
    }
}

fn emit_spans(tracer: &Tracer, count: usize) {
    let trace = TraceId([7; 16]);
    let now = SystemTime::now();
    for number in 0..count as u64 {
        tracer.emit(Span {
            trace,
            id: SpanId::for_attempt(trace, 1, number),
            parent: None,
            name: "session",
            kind: SpanSide::Server,
            start: now,
            end: now,
            attributes: Vec::new(),
            failure: None,
        });
    }
}

/// Returns an address that nothing listens on.
fn unused_address() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    // The socket stays bound, so that the kernel does not assign the port to another test.
    std::mem::forget(socket);
    address
}

fn start_exporter(address: SocketAddr) -> (Tracer, ExporterHandle) {
    start_exporter_with(&otlp_config(address))
}

fn start_exporter_with(otlp: &OtlpConfig) -> (Tracer, ExporterHandle) {
    let (tracer, exporter) = init(otlp).unwrap();
    (
        tracer,
        exporter
            .unwrap()
            .start(OtlpResource::new("warren-test", "1")),
    )
}

/// Everything that this thread logs, including library output.
#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl CapturedLog {
    fn capture() -> (Self, DefaultGuard) {
        // While only one subscriber exists, tracing asks the current thread whether a new callsite
        // is enabled, and caches the answer for all threads. A test without a subscriber would
        // disable it for this one.
        static SECOND_SUBSCRIBER: OnceLock<Dispatch> = OnceLock::new();
        SECOND_SUBSCRIBER.get_or_init(|| Dispatch::new(NoSubscriber::new()));
        let log = Self::default();
        let lines = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::TRACE)
            .with_ansi(false)
            .with_writer(move || lines.clone());
        (log, tracing::subscriber::set_default(subscriber.finish()))
    }

    fn text(&self) -> String {
        String::from_utf8(self.0.lock().clone()).unwrap()
    }

    async fn wait_for(&self, line: &str) {
        let logged = async {
            while !self.text().contains(line) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(TEST_TIMEOUT, logged)
            .await
            .unwrap_or_else(|_| panic!("no `{line}` in {}", self.text()));
    }
}

impl io::Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Generates a CA and writes its certificate to a file.
fn authority(dir: &Path, name: &str) -> (CertificateAuthority, std::path::PathBuf) {
    let authority = CertificateAuthority::generate(SystemTime::now()).unwrap();
    let file = dir.join(name);
    fs::write(&file, authority.bundle_pem()).unwrap();
    (authority, file)
}

#[tokio::test]
async fn tracing_is_disabled_without_collector() {
    let (tracer, exporter) = init(&OtlpConfig::default()).unwrap();
    assert!(!tracer.is_sampled(TraceId([7; 16])) && exporter.is_none());
}

#[tokio::test]
async fn spans_are_batched_and_flushed_at_shutdown() {
    let collector = FakeCollector::default();
    let (address, _serving) = collector.serve("127.0.0.1:0".parse().unwrap()).await;
    let (tracer, handle) = start_exporter(address);
    emit_spans(&tracer, MAX_BATCH_SPANS + 1);
    collector.wait_for_spans(MAX_BATCH_SPANS).await;
    emit_spans(&tracer, 2);
    handle.shutdown(&CancellationToken::new()).await;
    assert_eq!(collector.span_count(), MAX_BATCH_SPANS + 3);
}

#[tokio::test]
async fn queued_spans_reach_late_collector() {
    let (log, _logging) = CapturedLog::capture();
    let collector = FakeCollector::default();
    let address = unused_address();
    let (tracer, handle) = start_exporter(address);
    emit_spans(&tracer, 3);
    log.wait_for("trace export failed").await;
    let _serving = collector.serve(address).await;
    collector.wait_for_spans(3).await;
    handle.shutdown(&CancellationToken::new()).await;
}

#[tokio::test]
async fn full_queue_never_blocks() {
    let (tracer, handle) = start_exporter(unused_address());
    // The queue never drains, so blocking on it would hang the test.
    emit_spans(&tracer, MAX_QUEUED_SPANS * 3);
    timeout(TEST_TIMEOUT, handle.shutdown(&CancellationToken::new()))
        .await
        .unwrap();
}

#[tokio::test]
async fn permanently_rejected_batch_is_dropped() {
    let (log, _logging) = CapturedLog::capture();
    let collector = FakeCollector::default();
    let (address, _serving) = collector.serve("127.0.0.1:0".parse().unwrap()).await;
    *collector.error_response.lock() = Some(Status::invalid_argument("no such thing"));
    let (tracer, handle) = start_exporter(address);
    emit_spans(&tracer, 1);
    log.wait_for("trace export failed").await;
    *collector.error_response.lock() = None;
    emit_spans(&tracer, 2);
    collector.wait_for_spans(2).await;
    handle.shutdown(&CancellationToken::new()).await;
    assert_eq!(collector.span_count(), 2, "the first was not sent again");
}

#[tokio::test]
async fn shutdown_does_not_wait_for_hung_collector() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (tracer, handle) = start_exporter(listener.local_addr().unwrap());
    emit_spans(&tracer, MAX_BATCH_SPANS);
    // The export is retried for longer than this.
    timeout(TEST_TIMEOUT, handle.shutdown(&CancellationToken::new()))
        .await
        .unwrap();
}

#[tokio::test]
async fn https_export_uses_rotated_token_and_never_logs_it() {
    let (log, _logging) = CapturedLog::capture();
    let dir = tempfile::tempdir().unwrap();
    let (authority, ca) = authority(dir.path(), "ca.pem");
    let token = dir.path().join("token");
    fs::write(&token, "Bearer hush-1\n").unwrap();
    let collector = FakeCollector::default();
    let address = collector.serve_https(&authority).await;
    let header = format!("authorization=@{}", token.display())
        .parse()
        .unwrap();
    let (tracer, handle) = start_exporter_with(&OtlpConfig {
        endpoint: Some(format!("https://{address}").parse().unwrap()),
        ca: Some(ca),
        headers: vec![header],
        ..OtlpConfig::default()
    });
    emit_spans(&tracer, 1);
    collector.wait_for_spans(1).await;
    assert_eq!(collector.last_token().as_deref(), Some("Bearer hush-1"));

    // Replace the file atomically, as Kubernetes does for a mounted Secret.
    fs::write(dir.path().join("new"), "Bearer hush-2").unwrap();
    fs::rename(dir.path().join("new"), &token).unwrap();
    emit_spans(&tracer, 1);
    collector.wait_for_spans(2).await;
    assert_eq!(collector.last_token().as_deref(), Some("Bearer hush-2"));

    // No request is sent while the token file is missing.
    fs::remove_file(&token).unwrap();
    emit_spans(&tracer, 1);
    log.wait_for(&format!(
        "failed to read the value of header `authorization` from `{}`",
        token.display()
    ))
    .await;
    assert_eq!(collector.tokens.lock().len(), 2);
    fs::write(&token, "Bearer hush-3").unwrap();
    collector.wait_for_spans(3).await;
    log.wait_for("trace export recovered").await;

    // A token that the collector quotes is not logged.
    *collector.error_response.lock() = Some(Status::unauthenticated("nobody knows hush-3"));
    emit_spans(&tracer, 1);
    log.wait_for("nobody knows …").await;
    handle.shutdown(&CancellationToken::new()).await;
    assert_eq!(collector.last_token().as_deref(), Some("Bearer hush-3"));
    let text = log.text();
    assert!(
        text.contains("TRACE") && text.contains("h2::"),
        "library logs were captured"
    );
    assert!(!text.contains("hush"), "{text}");
}

#[tokio::test]
async fn untrusted_collector_receives_nothing() {
    let (log, _logging) = CapturedLog::capture();
    let dir = tempfile::tempdir().unwrap();
    let (_, other) = authority(dir.path(), "other.pem");
    let (authority, ca) = authority(dir.path(), "ca.pem");
    let collector = FakeCollector::default();
    let address = collector.serve_https(&authority).await;
    let url: warren_core::trace::CollectorUrl = format!("https://{address}").parse().unwrap();
    assert!(
        CollectorTlsConnector::new(&url, Some(&ca))
            .unwrap()
            .connect()
            .await
            .is_ok()
    );
    // On a machine without system roots, the second connector cannot be created.
    let connectors = [
        CollectorTlsConnector::new(&url, Some(&other)).ok(),
        CollectorTlsConnector::new(&url, None).ok(),
    ];
    assert!(connectors[0].is_some());
    for connector in connectors.iter().flatten() {
        let message = connector.connect().await.unwrap_err().to_string();
        assert!(
            message.starts_with("the server certificate is signed by an untrusted CA (CN="),
            "{message}"
        );
        assert!(message.ends_with("set `otlp.ca`"), "{message}");
    }

    let (tracer, handle) = start_exporter_with(&OtlpConfig {
        endpoint: Some(url),
        ca: Some(other),
        ..OtlpConfig::default()
    });
    emit_spans(&tracer, 1);
    log.wait_for("signed by an untrusted CA").await;
    handle.shutdown(&CancellationToken::new()).await;
    assert_eq!(collector.span_count(), 0);
}

#[tokio::test]
async fn cleartext_headers_log_one_warning() {
    for (url, lines) in [("http://192.0.2.1", 1), ("http://127.0.0.1", 0)] {
        let (log, _logging) = CapturedLog::capture();
        let headers = vec!["authorization=hush".parse().unwrap()];
        let otlp = OtlpConfig {
            endpoint: Some(url.parse().unwrap()),
            headers,
            ..OtlpConfig::default()
        };
        init(&otlp).unwrap();
        let text = log.text();
        assert_eq!(text.matches("WARN").count(), lines, "{text}");
        assert!(!text.contains("hush"), "{text}");
    }
}
