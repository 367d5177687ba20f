//! An OTLP/gRPC trace collector that stores spans in memory.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::Path,
    sync::{Arc, Mutex},
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span as Message, span::SpanKind, status::StatusCode},
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{ServerConfig, crypto::aws_lc_rs::default_provider, pki_types::PrivateKeyDer};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use tokio_rustls::TlsAcceptor;
use tonic::{
    Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

/// A running collector. Dropping it stops the server.
pub(super) struct Collector {
    pub(super) address: SocketAddr,
    store: SpanStore,
    runtime: Runtime,
}

#[derive(Clone, Default)]
struct SpanStore {
    spans: Arc<Mutex<Vec<Span>>>,
    /// The last token that each service sent.
    tokens: Arc<Mutex<BTreeMap<String, String>>>,
}

/// A received span.
#[derive(Debug, Clone)]
pub(super) struct Span {
    pub(super) service: String,
    pub(super) name: String,
    pub(super) trace: String,
    pub(super) id: String,
    /// Empty if the span has no parent.
    pub(super) parent: String,
    pub(super) kind: SpanKind,
    pub(super) is_error: bool,
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
    pub(super) attributes: BTreeMap<String, String>,
    /// The attributes of the process.
    pub(super) resource: BTreeMap<String, String>,
}

impl Collector {
    pub(super) fn start() -> Self {
        Self::start_at(SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    pub(super) fn start_at(address: SocketAddr) -> Self {
        let store = SpanStore::default();
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
        let address = listener.local_addr().unwrap();
        let service = TraceServiceServer::new(store.clone());
        let serve = Server::builder()
            .add_service(service)
            .serve_with_incoming(TcpIncoming::from(listener));
        runtime.spawn(serve);
        Self {
            address,
            store,
            runtime,
        }
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Also serves the collector over TLS and returns the URL. Writes a new CA certificate to
    /// `root`.
    pub(super) fn serve_https(&self, root: &Path) -> String {
        let acceptor = TlsAcceptor::from(Arc::new(server_config(root)));
        let listener = self
            .runtime
            .block_on(TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let https = listener.local_addr().unwrap();
        let plain = self.address;
        self.runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    // The handshake fails if the client does not trust the CA.
                    let Ok(mut outer) = acceptor.accept(socket).await else {
                        return;
                    };
                    let mut inner = TcpStream::connect(plain).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut outer, &mut inner).await;
                });
            }
        });
        format!("https://{https}")
    }

    /// The latest `authorization` header from `warren-gateway` or `warren-agent`.
    pub(super) fn last_authorization(&self, service: &str) -> Option<String> {
        self.store.tokens.lock().unwrap().get(service).cloned()
    }

    pub(super) fn spans(&self) -> Vec<Span> {
        self.store.spans.lock().unwrap().clone()
    }

    pub(super) fn spans_of_trace(&self, trace: &str) -> Vec<Span> {
        self.spans()
            .into_iter()
            .filter(|span| span.trace == trace)
            .collect()
    }
}

#[tonic::async_trait]
impl TraceService for SpanStore {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let token = request
            .metadata()
            .get("authorization")
            .map(|token| token.to_str().unwrap().to_owned());
        for all in request.into_inner().resource_spans {
            let resource = attributes_to_map(all.resource.unwrap_or_default().attributes);
            let service = resource["service.name"].clone();
            self.tokens
                .lock()
                .unwrap()
                .extend(token.clone().map(|token| (service, token)));
            let spans = all.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.spans
                .lock()
                .unwrap()
                .extend(spans.map(|span| Span::from_proto(span, &resource)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Span {
    fn from_proto(span: Message, resource: &BTreeMap<String, String>) -> Self {
        let hex = |bytes: &[u8]| {
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        Self {
            service: resource["service.name"].clone(),
            trace: hex(&span.trace_id),
            id: hex(&span.span_id),
            parent: hex(&span.parent_span_id),
            kind: span.kind(),
            is_error: span
                .status
                .as_ref()
                .is_some_and(|status| status.code() == StatusCode::Error),
            start_ns: span.start_time_unix_nano,
            end_ns: span.end_time_unix_nano,
            name: span.name,
            attributes: attributes_to_map(span.attributes),
            resource: resource.clone(),
        }
    }
}

fn attributes_to_map(attributes: Vec<KeyValue>) -> BTreeMap<String, String> {
    let text = |value| match value {
        Some(Value::StringValue(text)) => text,
        Some(Value::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    attributes
        .into_iter()
        .map(|one| (one.key, text(one.value.and_then(|value| value.value))))
        .collect()
}

/// Returns a TLS config for 127.0.0.1, signed by a new CA whose certificate is written to `root`.
fn server_config(root: &Path) -> ServerConfig {
    let root_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    // Each CA needs a distinct name. Otherwise clients report a bad signature instead of an unknown
    // issuer.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("root in {}", root.display()));
    fs::write(root, params.self_signed(&root_key).unwrap().pem()).unwrap();
    let issuer = Issuer::new(params, root_key);
    let key = KeyPair::generate().unwrap();
    let leaf = CertificateParams::new(["127.0.0.1".to_owned()])
        .unwrap()
        .signed_by(&key, &issuer)
        .unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let mut config = ServerConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![leaf.der().clone()], key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}
