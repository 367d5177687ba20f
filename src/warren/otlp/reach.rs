//! The gRPC channel to the collector, which connects on first use and reconnects automatically.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint, Uri};
use warren_core::{destination::Target, trace::Collector};
use warren_identity::tls::{self, Trust};
use warren_net::tls::describe_tls_error;

use crate::exit::Failure;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Timeout of one export request, so that a hung collector is treated as unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Idle time during a request after which an HTTP/2 ping is sent.
const ASK_AFTER: Duration = Duration::from_secs(5);
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// Creates a channel that connects on first use. `ca` is as for [`CollectorTlsConnector::new`].
pub(super) fn channel(collector: &Collector, ca: Option<&Path>) -> Result<Channel, Failure> {
    // The connector handles TLS. An https URI would make tonic require its own TLS configuration.
    let endpoint = Endpoint::from_shared(format!("http://{}", collector.target()))
        .map_err(|error| unusable(collector, "invalid address").because(error))?
        .connect_timeout(CONNECT_WITHIN)
        .timeout(ANSWER_WITHIN)
        .http2_keep_alive_interval(ASK_AFTER)
        .keep_alive_timeout(ASK_WITHIN)
        .user_agent(concat!("warren/", env!("CARGO_PKG_VERSION")))
        .map_err(|error| unusable(collector, "invalid user agent").because(error))?;
    if !collector.is_tls() {
        return Ok(endpoint.connect_lazy());
    }
    let way = Arc::new(Https::new(collector, ca)?);
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let way = way.clone();
        async move { Ok::<_, io::Error>(TokioIo::new(way.connect().await?)) }
    })))
}

/// Connects to a collector that has an https URL.
pub(super) struct Https {
    target: Target,
    name: ServerName<'static>,
    tls: TlsConnector,
}

impl Https {
    /// Trusts the CA certificates in the file `ca`, or else the system's roots.
    pub(super) fn new(collector: &Collector, ca: Option<&Path>) -> Result<Self, Failure> {
        let roots = match ca {
            Some(path) => tls::roots_from_pem(&fs::read_to_string(path).map_err(|error| {
                unusable(collector, &format!("failed to read `{}`", path.display())).because(error)
            })?),
            None => tls::native_roots(),
        };
        let roots =
            roots.map_err(|error| unusable(collector, "failed to load CA certificates").because(error))?;
        let config = Trust::new(roots).and_then(|trust| tls::agent_client(trust, None, &["h2"]));
        let target = collector.target().clone();
        Ok(Self {
            name: ServerName::try_from(target.host().to_owned())
                .map_err(|error| unusable(collector, "invalid host name").because(error))?,
            tls: TlsConnector::from(
                config.map_err(|error| unusable(collector, "failed to configure TLS").because(error))?,
            ),
            target,
        })
    }

    pub(super) async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect((self.target.host(), self.target.port())).await?;
        self.tls.connect(self.name.clone(), socket).await.map_err(describe_tls_error)
    }
}

fn unusable(collector: &Collector, what: &str) -> Failure {
    Failure::usage(format!("cannot export traces to {collector}: {what}"))
}
