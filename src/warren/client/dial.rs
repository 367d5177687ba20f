//! Opens TLS connections to the admin API, with errors that say what the user should check.

use std::{fs, io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::Uri;
use tower::util::BoxCloneSyncService;
use warren_identity::tls::{self, Trust};
use warren_net::{
    dial::{Connector as _, DialError, Direct},
    tls::describe_tls_error,
};

use super::Access;
use crate::exit::Failure;

const SECURE: Duration = Duration::from_secs(5);

type Stream = TokioIo<TlsStream<TcpStream>>;

/// The connector in the form that tonic accepts.
pub(super) type Connector = BoxCloneSyncService<Uri, Stream, Failure>;

#[derive(Clone)]
pub(super) struct Dialer {
    api: String,
    host: String,
    port: u16,
    name: ServerName<'static>,
    tls: TlsConnector,
    has_ca: bool,
}

/// Builds a client TLS configuration that trusts the configured CA certificate, or else the system's roots.
pub(crate) fn tls_of(access: &Access) -> Result<Arc<ClientConfig>, Failure> {
    let roots = match &access.ca {
        Some(path) => {
            let unreadable = || Failure::usage(format!("failed to load CA certificate `{}`", path.display()));
            let pem = fs::read_to_string(path).map_err(|error| unreadable().because(error))?;
            tls::roots_from_pem(&pem).map_err(|error| unreadable().because(error))?
        }
        None => tls::native_roots().map_err(|error| {
            Failure::usage("failed to load the system trust store (pass --ca FILE or set WARREN_CA)")
                .because(error)
        })?,
    };
    let unusable = |error| Failure::usage("failed to configure TLS").because(error);
    tls::agent_client(Trust::new(roots).map_err(unusable)?, None, &["h2"]).map_err(unusable)
}

impl Dialer {
    pub(super) fn new(access: &Access) -> Result<Self, Failure> {
        let name = ServerName::try_from(access.host.clone())
            .map_err(|error| Failure::usage(format!("invalid host name `{}`", access.host)).because(error))?;
        let tls = TlsConnector::from(tls_of(access)?);
        Ok(Self {
            api: access.api.clone(),
            host: access.host.clone(),
            port: access.port,
            name,
            tls,
            has_ca: access.ca.is_some(),
        })
    }

    /// Dials once and returns a connector that yields this connection first and dials new ones afterward.
    pub(super) async fn connector(self) -> Result<Connector, Failure> {
        let first = Arc::new(Mutex::new(Some(self.dial().await?)));
        let service = tower::service_fn(move |_: Uri| {
            let dialled = first.lock().take();
            let dialer = self.clone();
            async move {
                match dialled {
                    Some(stream) => Ok(stream),
                    None => dialer.dial().await,
                }
            }
        });
        Ok(BoxCloneSyncService::new(service))
    }

    async fn dial(&self) -> Result<Stream, Failure> {
        let tcp = Direct.connect(&self.host, self.port).await.map_err(|error| match error {
            DialError::Timeout { .. } => self.silent().because(error),
            // Drop the source error, which only repeats the message.
            DialError::Refused { .. } => {
                self.failed("check the URL and that the gateway is running").because(error.to_string())
            }
            _ => self.failed("check the URL and that the gateway is running").because(error),
        })?;
        // Best effort: without TCP_NODELAY, RPCs are only slower.
        let _ = tcp.set_nodelay(true);
        let secured = timeout(SECURE, self.tls.connect(self.name.clone(), tcp)).await;
        let stream = secured.map_err(|_| self.silent())?;
        Ok(TokioIo::new(stream.map_err(|error| self.handshake_failed(error))?))
    }

    fn handshake_failed(&self, error: io::Error) -> Failure {
        match tls::failure_reason(&error) {
            "unknown_issuer" => self.failed(untrusted_advice(self.has_ca)),
            "hostname_mismatch" => self.failed("its certificate does not match the host name; check the URL"),
            "cert_expired" | "cert_not_yet_valid" => self
                .failed("its certificate has expired or is not yet valid; check the clocks on both machines"),
            _ => self
                .failed("TLS 1.3 handshake failed; check that the URL points to a Warren gateway")
                .because(describe_tls_error(error)),
        }
    }

    fn silent(&self) -> Failure {
        self.failed("timed out; check the URL and your firewall rules")
    }

    fn failed(&self, check: &str) -> Failure {
        Failure::unreachable(format!("failed to connect to the gateway at {} ({check})", self.api))
    }
}

/// Returns the hint for an untrusted gateway certificate. `has_ca` is whether the user specified a CA
/// certificate.
pub(crate) const fn untrusted_advice(has_ca: bool) -> &'static str {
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

    async fn told(port: u16, folder: &std::path::Path) -> (Exit, String) {
        let ca = folder.join("ca.pem");
        let authority = warren_identity::Authority::generate(std::time::SystemTime::now()).unwrap();
        fs::write(&ca, authority.bundle_pem()).unwrap();
        let access = Access::new(&format!("https://127.0.0.1:{port}"), "t", Some(ca)).unwrap();
        let error = super::super::Api::connect(&access).await.unwrap_err();
        (error.exit(), format!("{:#}", anyhow::Error::new(error)))
    }

    #[tokio::test]
    async fn nobody_there_is_told_with_what_to_check() {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        let (exit, told) = told(port, folder.path()).await;
        assert_eq!(exit, Exit::Unreachable);
        assert!(
            told.contains(&format!(
                "failed to connect to the gateway at https://127.0.0.1:{port} (check the URL and that the gateway is running"
            )),
            "{told}"
        );
        assert!(told.ends_with("refused the connection"), "{told}");
    }

    #[tokio::test]
    async fn something_else_there_is_told_apart() {
        let folder = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let (exit, told) = told(port, folder.path()).await;
        assert_eq!(exit, Exit::Unreachable);
        assert!(told.contains("TLS 1.3 handshake failed"), "{told}");
    }
}
