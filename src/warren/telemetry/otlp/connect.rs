//! The gRPC channel to the collector, which connects on first use and reconnects automatically.

use std::{io, path::Path, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint, Uri};
use warren_core::{net::destination::Target, trace::CollectorUrl};
use warren_net::{
    text_file,
    tls::{CertVerification, TlsFailure, client_config},
};

use crate::exit::{CliError, OrUsage};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one export request, so that a hung collector is treated as unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time during a request after which an HTTP/2 ping is sent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a channel that connects on first use. `ca` is a PEM file that replaces the system roots.
pub(super) fn lazy_channel(
    collector: &CollectorUrl,
    ca: Option<&Path>,
) -> Result<Channel, CliError> {
    // The connector handles TLS. An https URI would make tonic require its own TLS configuration.
    let endpoint = Endpoint::from_shared(format!("http://{}", collector.target()))
        .or_usage(error_message(collector, "invalid address"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .user_agent(concat!("warren/", env!("CARGO_PKG_VERSION")))
        .or_usage(error_message(collector, "invalid user agent"))?;
    if !collector.is_tls() {
        return Ok(endpoint.connect_lazy());
    }
    let connector = Arc::new(CollectorTlsConnector::new(collector, ca)?);
    Ok(
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let connector = connector.clone();
            async move { Ok::<_, io::Error>(TokioIo::new(connector.connect().await?)) }
        })),
    )
}

/// Connects to a collector that has an https URL.
pub(super) struct CollectorTlsConnector {
    target: Target,
    name: ServerName<'static>,
    tls: TlsConnector,
}

impl CollectorTlsConnector {
    /// Trusts the CA certificates in the file `ca`, or else the system's roots.
    pub(super) fn new(collector: &CollectorUrl, ca: Option<&Path>) -> Result<Self, CliError> {
        let verification = match ca {
            Some(path) => CertVerification::Roots(text_file::read(path).or_usage(
                error_message(collector, &format!("failed to read `{}`", path.display())),
            )?),
            None => CertVerification::SystemRoots,
        };
        let config = client_config(&verification, Some("h2")).map_err(|_| {
            CliError::usage(error_message(
                collector,
                "failed to load CA certificates: expected at least one in PEM format",
            ))
        })?;
        let target = collector.target().clone();
        Ok(Self {
            name: ServerName::try_from(target.host().to_owned())
                .or_usage(error_message(collector, "invalid host name"))?,
            tls: TlsConnector::from(Arc::new(config)),
            target,
        })
    }

    pub(super) async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect((self.target.host(), self.target.port())).await?;
        self.tls
            .connect(self.name.clone(), socket)
            .await
            .map_err(|error| {
                let failure = TlsFailure::from_handshake_error(&error);
                io::Error::new(
                    error.kind(),
                    format!("{failure}{}", failure.ca_advice("otlp.ca")),
                )
            })
    }
}

fn error_message(collector: &CollectorUrl, what: &str) -> String {
    format!("cannot export traces to {collector}: {what}")
}
