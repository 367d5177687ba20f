//! A blocking gRPC client for the admin API and the peer API.
//!
//! The messages are written by hand from `proto/`, with only the fields that tests need, so that
//! the product's generated code cannot hide a bug. A background thread drives the connection.

use std::{error::Error, fmt, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use prost::Message;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, version::TLS13};
use rustls_pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::{net::TcpStream, runtime, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint, Uri},
};
use tonic_prost::ProstCodec;

use crate::tls::AgentCredentials;

pub mod admin;
pub mod peer;
pub mod signer;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A client for one server. It connects on the first call, and reconnects when needed.
#[derive(Debug)]
pub struct RpcClient {
    runtime: runtime::Runtime,
    channel: Channel,
    token: Option<MetadataValue<Ascii>>,
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RpcError {
    /// The server cannot have received the request: there was no connection.
    NotSent(String),
    /// The server returned an error status with a machine-readable reason.
    Status { reason: String, message: String },
    /// The request was sent, but its outcome is unknown.
    NoResponse(String),
}

impl RpcClient {
    /// Connects to a gateway as a user. The gateway's certificate is for `name`.
    pub fn to_gateway(address: SocketAddr, name: &str, ca: &Path, token: &str) -> Self {
        let mut token: MetadataValue<Ascii> =
            format!("Bearer {token}").parse().expect("a token is ASCII");
        token.set_sensitive(true);
        Self::new(address, name, tls_config_with_ca(ca), Some(token))
    }

    /// Connects to the agent with this id, as another member of its group.
    pub fn to_peer(address: SocketAddr, id: &str, credentials: &AgentCredentials) -> Self {
        let config = credentials
            .client_config("h2")
            .expect("credentials of an agent");
        Self::new(
            address,
            &format!("{id}.agent.warren.internal"),
            config,
            None,
        )
    }

    /// Connects to a server whose certificate is for `name`. `tls` must offer `h2`.
    pub fn new(
        address: SocketAddr,
        name: &str,
        tls: ClientConfig,
        token: Option<MetadataValue<Ascii>>,
    ) -> Self {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("a runtime");
        let tls = TlsConnector::from(Arc::new(tls));
        let name = ServerName::try_from(name.to_owned()).expect("a server has a name");
        let connector = tower::service_fn(move |_: Uri| {
            let tls = tls.clone();
            let name = name.clone();
            async move { timeout(CONNECT_TIMEOUT, dial(tls, name, address)).await? }
        });
        // The connector does TLS itself.
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).expect("an address is a URI");
        let entered = runtime.enter();
        let channel = endpoint.connect_with_connector_lazy(connector);
        drop(entered);
        Self {
            runtime,
            channel,
            token,
        }
    }

    /// Calls a unary method, such as `Config/Get`.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be sent, the server returns an error, or the call times out.
    pub fn call<Q, A>(
        &self,
        method: &str,
        message: Q,
        call_timeout: Duration,
    ) -> Result<A, RpcError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let path = PathAndQuery::try_from(format!("/warren.v1.{method}"));
        let path =
            path.map_err(|error| RpcError::NotSent(format!("{method} is no method: {error}")))?;
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        let mut client = Grpc::new(self.channel.clone());
        let work = async {
            client.ready().await.map_err(|error| not_sent(&error))?;
            let response = client
                .unary(request, path, ProstCodec::<Q, A>::default())
                .await;
            response
                .map(tonic::Response::into_inner)
                .map_err(|status| classify_status(&status))
        };
        let result = self
            .runtime
            .block_on(async { timeout(call_timeout, work).await });
        result.unwrap_or_else(|_| {
            Err(RpcError::NoResponse(format!(
                "no answer within {call_timeout:?}"
            )))
        })
    }
}

impl RpcError {
    /// Returns the server's machine-readable reason, or an empty string if there was no response.
    pub fn reason(&self) -> &str {
        match self {
            Self::Status { reason, .. } => reason,
            Self::NotSent(_) | Self::NoResponse(_) => "",
        }
    }
}

impl fmt::Display for RpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotSent(detail) => write!(f, "not sent: {detail}"),
            Self::Status { reason, message } => write!(f, "{reason}: {message}"),
            Self::NoResponse(detail) => write!(f, "no answer: {detail}"),
        }
    }
}

async fn dial(
    tls: TlsConnector,
    name: ServerName<'static>,
    address: SocketAddr,
) -> std::io::Result<TokioIo<TlsStream<TcpStream>>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(TokioIo::new(tls.connect(name, socket).await?))
}

fn tls_config_with_ca(ca: &Path) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(ca).expect("read CA file") {
        roots
            .add(root.expect("roots are PEM"))
            .expect("roots are certificates");
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder
        .with_protocol_versions(&[&TLS13])
        .expect("the provider speaks TLS 1.3");
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config
}

fn classify_status(status: &Status) -> RpcError {
    let metadata = |key| {
        status
            .metadata()
            .get(key)
            .and_then(|value| value.to_str().ok())
    };
    match (metadata("warren-reason"), status.source()) {
        (Some(reason), _) => RpcError::Status {
            reason: reason.to_owned(),
            message: status.message().to_owned(),
        },
        (None, Some(source)) if is_connect_error(source) => not_sent(source),
        (None, _) => RpcError::NoResponse(format!("{status}")),
    }
}

fn not_sent(error: &(dyn Error + 'static)) -> RpcError {
    let causes: Vec<_> = causes(error).map(ToString::to_string).collect();
    RpcError::NotSent(causes.join(": "))
}

fn is_connect_error(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|cause| cause.is::<tonic::ConnectError>())
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}
