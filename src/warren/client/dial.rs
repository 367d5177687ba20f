//! Opens TLS connections to the admin API, with errors that say what the user should check.

use std::{io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::Uri;
use tower::util::BoxCloneSyncService;
use warren_identity::tls::{self, TrustStore};
use warren_net::{
    dial::{Connector as _, DialError, Direct},
    text_file,
    tls::{TlsFailure, with_self_signed_roots},
    transport::Transport,
};

use super::ConnectionConfig;
use crate::exit::CliError;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

type GatewayStream = TokioIo<TlsStream<Transport>>;

/// The connector in the form that tonic accepts.
pub(super) type TonicConnector = BoxCloneSyncService<Uri, GatewayStream, CliError>;

#[derive(Clone)]
pub(super) struct ApiDialer {
    api: String,
    host: String,
    port: u16,
    name: ServerName<'static>,
    tls: TlsConnector,
    has_ca: bool,
}

/// Builds a client TLS configuration that trusts the configured CA certificate, or else the system's roots.
pub(crate) fn client_tls_config(config: &ConnectionConfig) -> Result<Arc<ClientConfig>, CliError> {
    let roots = match &config.ca {
        Some(path) => {
            let unreadable =
                || CliError::usage(format!("failed to load CA certificate `{}`", path.display()));
            let pem = text_file::read(path).map_err(|error| unreadable().with_source(error))?;
            tls::roots_from_pem(&pem).map_err(|error| unreadable().with_source(error))?
        }
        None => tls::native_roots().map_err(|error| {
            CliError::usage("failed to load the system trust store (pass --ca FILE or set WARREN_CA)")
                .with_source(error)
        })?,
    };
    let unusable = |error| CliError::usage("failed to configure TLS").with_source(error);
    let trust = TrustStore::new(roots).map_err(unusable)?;
    let verifier = with_self_signed_roots(trust.server_verifier(), trust.roots());
    let mut config = Arc::unwrap_or_clone(tls::agent_client_config(trust, None, &["h2"]).map_err(unusable)?);
    config.dangerous().set_certificate_verifier(verifier);
    Ok(Arc::new(config))
}

impl ApiDialer {
    pub(super) fn new(config: &ConnectionConfig) -> Result<Self, CliError> {
        let name = ServerName::try_from(config.host.clone()).map_err(|error| {
            CliError::usage(format!("invalid host name `{}`", config.host)).with_source(error)
        })?;
        let tls = TlsConnector::from(client_tls_config(config)?);
        Ok(Self {
            api: config.api.clone(),
            host: config.host.clone(),
            port: config.port,
            name,
            tls,
            has_ca: config.ca.is_some(),
        })
    }

    /// Dials once and returns a connector that yields this connection first and dials new ones afterward.
    pub(super) async fn into_connector(self) -> Result<TonicConnector, CliError> {
        let first = Arc::new(Mutex::new(Some(self.dial().await?)));
        let service = tower::service_fn(move |_: Uri| {
            let initial = first.lock().take();
            let dialer = self.clone();
            async move {
                match initial {
                    Some(stream) => Ok(stream),
                    None => dialer.dial().await,
                }
            }
        });
        Ok(BoxCloneSyncService::new(service))
    }

    async fn dial(&self) -> Result<GatewayStream, CliError> {
        let tcp = Direct.connect(&self.host, self.port).await.map_err(|error| match error {
            DialError::Timeout { .. } => self.timeout_error().with_source(error),
            // Drop the source error, which only repeats the message.
            DialError::Refused { .. } => self
                .connect_error("check the URL and that the gateway is running")
                .with_source(error.to_string()),
            _ => self.connect_error("check the URL and that the gateway is running").with_source(error),
        })?;
        // Best effort: without TCP_NODELAY, RPCs are only slower.
        let _ = tcp.socket().set_nodelay(true);
        let handshake = timeout(HANDSHAKE_TIMEOUT, self.tls.connect(self.name.clone(), tcp)).await;
        let stream = handshake.map_err(|_| self.timeout_error())?;
        Ok(TokioIo::new(stream.map_err(|error| self.handshake_error(&error))?))
    }

    fn handshake_error(&self, error: &io::Error) -> CliError {
        match TlsFailure::from_handshake_error(error) {
            TlsFailure::UnknownIssuer => self.connect_error(untrusted_ca_hint(self.has_ca)),
            failure @ TlsFailure::WrongName { .. } => {
                self.connect_error(&format!("{failure}; check the URL"))
            }
            failure @ (TlsFailure::Expired(_) | TlsFailure::NotYetValid(_)) => {
                self.connect_error(&failure.to_string())
            }
            failure => self
                .connect_error("TLS 1.3 handshake failed; check that the URL points to a Warren gateway")
                .with_source(failure),
        }
    }

    fn timeout_error(&self) -> CliError {
        self.connect_error("timed out; check the URL and your firewall rules")
    }

    fn connect_error(&self, hint: &str) -> CliError {
        CliError::unreachable(format!("failed to connect to the gateway at {} ({hint})", self.api))
    }
}

/// Returns the hint for an untrusted gateway certificate. `has_ca` is whether the user specified a CA
/// certificate.
pub(crate) const fn untrusted_ca_hint(has_ca: bool) -> &'static str {
    if has_ca {
        "its certificate is not signed by a trusted CA; check that the CA certificate you specified belongs to this gateway"
    } else {
        "its certificate is not signed by a trusted CA; pass the CA certificate with --ca or WARREN_CA"
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::exit::Exit;

    async fn connect_failure(port: u16, dir: &std::path::Path) -> (Exit, String) {
        let ca = dir.join("ca.pem");
        let authority =
            warren_identity::CertificateAuthority::generate(std::time::SystemTime::now()).unwrap();
        std::fs::write(&ca, authority.bundle_pem()).unwrap();
        let config = ConnectionConfig::new(&format!("https://127.0.0.1:{port}"), "t", Some(ca)).unwrap();
        let error = super::super::AdminClient::connect(&config).await.unwrap_err();
        (error.exit_code(), format!("{:#}", anyhow::Error::new(error)))
    }

    #[tokio::test]
    async fn refused_connection_error_has_hint() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let (exit, message) = connect_failure(port, dir.path()).await;
        assert_eq!(exit, Exit::Unreachable);
        assert!(
            message.contains(&format!(
                "failed to connect to the gateway at https://127.0.0.1:{port} (check the URL and that the gateway is running"
            )),
            "{message}"
        );
        assert!(message.ends_with("refused the connection"), "{message}");
    }

    #[tokio::test]
    async fn non_tls_server_fails_handshake() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let (exit, message) = connect_failure(port, dir.path()).await;
        assert_eq!(exit, Exit::Unreachable);
        assert!(message.contains("TLS 1.3 handshake failed"), "{message}");
    }
}
