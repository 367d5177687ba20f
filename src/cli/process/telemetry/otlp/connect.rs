//! The gRPC channel to the collector, which connects on first use and reconnects automatically.
//!
//! The exporter's own channel does not read `OTEL_EXPORTER_OTLP_CERTIFICATE`.

use std::{io, sync::Arc, time::Duration};

use anyhow::Context;
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint, Uri};
use warren_core::net::destination::Target;
use warren_fs::text_file;
use warren_net::tls::{CertVerification, TlsFailure, client_config};

use super::settings::CollectorSettings;

const CA_VARIABLE: &str = "OTEL_EXPORTER_OTLP_CERTIFICATE";
/// Idle time during a request after which an HTTP/2 ping is sent.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn lazy_channel(settings: &CollectorSettings) -> anyhow::Result<Channel> {
    // The connector handles TLS. An https URI would make tonic require its own TLS configuration.
    let endpoint = Endpoint::from_shared(format!("http://{}", settings.url.target()))?
        .connect_timeout(settings.timeout)
        .timeout(settings.timeout)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    if !settings.url.is_tls() {
        return Ok(endpoint.connect_lazy());
    }

    let connector = Arc::new(CollectorTlsConnector::new(settings)?);
    Ok(
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let connector = connector.clone();
            async move { Ok::<_, io::Error>(TokioIo::new(connector.connect().await?)) }
        })),
    )
}

/// Connects to a collector that has an https URL.
struct CollectorTlsConnector {
    target: Target,
    name: ServerName<'static>,
    tls: TlsConnector,
}

impl CollectorTlsConnector {
    #[allow(clippy::disallowed_methods, reason = "runs before serving")]
    fn new(settings: &CollectorSettings) -> anyhow::Result<Self> {
        let verification = match &settings.ca {
            Some(path) => {
                let pem = text_file::read(path).with_context(|| {
                    format!("{CA_VARIABLE}: failed to read `{}`", path.display())
                })?;
                CertVerification::Roots(pem)
            }
            None => CertVerification::SystemRoots,
        };

        let config = client_config(&verification, Some("h2"))
            .ok()
            .with_context(|| {
                format!("no CA certificates found; set {CA_VARIABLE} to a PEM file")
            })?;

        let target = settings.url.target().clone();
        Ok(Self {
            name: ServerName::try_from(target.host().to_owned())?,
            tls: TlsConnector::from(Arc::new(config)),
            target,
        })
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect((self.target.host(), self.target.port())).await?;
        self.tls
            .connect(self.name.clone(), socket)
            .await
            .map_err(|error| {
                let failure = TlsFailure::from_handshake_error(&error);
                io::Error::new(
                    error.kind(),
                    format!("{failure}{}", failure.ca_advice(CA_VARIABLE)),
                )
            })
    }
}
