//! Connects the CLI to the gateway, through a proxy if there is one, with errors that say what to
//! check.

use std::{env, sync::Arc};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::transport::Uri;
use tower::util::BoxCloneSyncService;
use warren_fs::text_file;
use warren_identity::tls::{self, TrustStore};
use warren_net::{
    dial::{Connector, DialError, Direct, Proxy, ViaProxy, proxy_env},
    tls::{TlsFailure, TlsStream, with_self_signed_roots},
};
use warren_terminal::exit::{CliError, OrUsage};
use warren_tunnel::dial::{DialTls, dial_grpc};

use super::ConnectionConfig;

/// Names the proxy, or is `none`. It overrides the conventional variables, including `NO_PROXY`.
const PROXY_VARIABLE: &str = "WARREN_PROXY";

type GatewayStream = TokioIo<TlsStream>;

/// The connector in the form that tonic accepts.
pub(super) type TonicConnector = BoxCloneSyncService<Uri, GatewayStream, CliError>;

/// The route to a gateway and the CAs to trust, for both the admin API and tunnels.
#[derive(Debug, Clone)]
pub struct GatewayDialer {
    api: String,
    pub tls: DialTls,
    pub connector: Arc<dyn Connector>,
    /// The environment variable that names the proxy, and the proxy's URL without credentials.
    proxy: Option<(&'static str, String)>,
    has_ca: bool,
}

impl GatewayDialer {
    /// Reads the CA certificate, or else the system trust store, and the proxy variables.
    pub fn new(config: &ConnectionConfig) -> Result<Self, CliError> {
        let unusable = "failed to configure TLS";
        let trust = TrustStore::new(load_roots(config)?).or_usage(unusable)?;
        let mut tls = tls::agent_client_config(trust.clone(), None, &[]).or_usage(unusable)?;

        let verifier = if config.is_websocket {
            trust.internal_server_verifier()
        } else {
            with_self_signed_roots(trust.server_verifier(), trust.roots())
        };
        Arc::make_mut(&mut tls)
            .dangerous()
            .set_certificate_verifier(verifier);
        let tls = if config.is_websocket {
            DialTls::for_websocket(tls, trust.roots().roots.clone())
        } else {
            tls.into()
        };

        let selected = proxy_from_environment(config)?;
        let proxy = selected
            .as_ref()
            .map(|(variable, proxy)| (*variable, proxy.to_string()));
        let connector: Arc<dyn Connector> = match selected {
            Some((_, proxy)) => {
                Arc::new(ViaProxy::new(proxy, Vec::new()).with_cas(trust.third_party_roots()))
            }
            None => Arc::new(Direct),
        };

        Ok(Self {
            api: config.api.clone(),
            tls,
            connector,
            proxy,
            has_ca: config.ca.is_some(),
        })
    }

    /// Dials once and returns a connector that yields this connection first and dials new ones
    /// afterward.
    pub(super) async fn into_connector(self) -> Result<TonicConnector, CliError> {
        let first = Arc::new(Mutex::new(Some(Box::new(self.dial_api().await?))));
        let service = tower::service_fn(move |_: Uri| {
            let initial = first.lock().take();
            let dialer = self.clone();
            async move {
                match initial {
                    Some(stream) => Ok(*stream),
                    None => dialer.dial_api().await,
                }
            }
        });
        Ok(BoxCloneSyncService::new(service))
    }

    async fn dial_api(&self) -> Result<GatewayStream, CliError> {
        let dialed = dial_grpc(&self.api, self.tls.clone(), self.connector.as_ref()).await;
        dialed
            .map(TokioIo::new)
            .map_err(|error| self.explain_error(error))
    }

    /// Converts a failure to dial. Only the gateway's own rejection of the token exits as refused.
    pub fn explain_error(&self, error: DialError) -> CliError {
        const CHECK_URL: &str = "check the URL and that the gateway is running";

        match error {
            DialError::Rejected {
                status: 401 | 403,
                body,
                ..
            } => CliError::refused(body),
            DialError::Proxy(_) => {
                let variable = self
                    .proxy
                    .as_ref()
                    .map_or(PROXY_VARIABLE, |(variable, _)| *variable);
                let hint = format!(
                    "the proxy is set by {variable}; to bypass it, set {PROXY_VARIABLE}=none"
                );
                self.unreachable(&hint).with_source(error)
            }
            DialError::Timeout { .. } => self
                .unreachable("timed out; check the URL and your firewall rules")
                .with_source(error),
            // Drop the source error, which only repeats the message.
            DialError::Refused { .. } => self.unreachable(CHECK_URL).with_source(error.to_string()),
            DialError::Dns { .. } | DialError::Connect { .. } => self
                .unreachable(&format!(
                    "{CHECK_URL}; if this host needs a proxy, set HTTPS_PROXY"
                ))
                .with_source(error),
            DialError::Tls {
                failure: TlsFailure::UnknownIssuer,
                ..
            } => self.unreachable(untrusted_ca_hint(self.has_ca)),
            DialError::Tls {
                failure: failure @ TlsFailure::WrongName { .. },
                ..
            } => self.unreachable(&format!("{failure}; check the URL")),
            DialError::Tls {
                failure: failure @ (TlsFailure::Expired(_) | TlsFailure::NotYetValid(_)),
                ..
            } => self.unreachable(&failure.to_string()),
            DialError::Tls { .. } => {
                let through_proxy = self.proxy.as_ref().map(|(variable, proxy)| {
                    format!(
                        ", and that proxy {proxy}, which is set by {variable}, does not block it"
                    )
                });
                let hint =
                    "TLS 1.3 handshake failed; check that the URL points to a Warren gateway";
                self.unreachable(&format!("{hint}{}", through_proxy.unwrap_or_default()))
                    .with_source(error)
            }
            error => self.unreachable("").with_source(error),
        }
    }

    /// Returns the error for a failed connection. `hint` may be empty.
    pub fn unreachable(&self, hint: &str) -> CliError {
        let hint = if hint.is_empty() {
            String::new()
        } else {
            format!(" ({hint})")
        };
        CliError::unreachable(format!(
            "failed to connect to the gateway at {}{hint}",
            self.api
        ))
    }
}

#[allow(clippy::disallowed_methods, reason = "blocking API")]
fn load_roots(config: &ConnectionConfig) -> Result<rustls::RootCertStore, CliError> {
    let Some(path) = &config.ca else {
        return tls::native_roots()
            .or_usage("failed to load the system trust store (pass --ca FILE or set WARREN_CA)");
    };
    let unreadable = format!("failed to load CA certificate `{}`", path.display());
    let pem = text_file::read(path).or_usage(&unreadable)?;
    tls::roots_from_pem(&pem).or_usage(&unreadable)
}

/// Returns the proxy for this gateway and the variable that names it. The rules are the same as an
/// agent's.
fn proxy_from_environment(
    config: &ConnectionConfig,
) -> Result<Option<(&'static str, Proxy)>, CliError> {
    let explicit = env::var(PROXY_VARIABLE)
        .ok()
        .filter(|url| !url.trim().is_empty());
    let named = explicit
        .map(|url| (PROXY_VARIABLE, url))
        .or_else(|| proxy_env::proxy_url_for(&config.host, config.port));
    let Some((variable, url)) = named.filter(|(_, url)| !config.is_direct && url.trim() != "none")
    else {
        return Ok(None);
    };
    let proxy = Proxy::parse(&url, None)
        .map_err(|error| CliError::usage(format!("{variable}: {error}")))?;
    Ok(Some((variable, proxy)))
}

/// Returns the hint for an untrusted gateway certificate. `has_ca` is whether the user specified a
/// CA certificate.
const fn untrusted_ca_hint(has_ca: bool) -> &'static str {
    if has_ca {
        "its certificate is not signed by a trusted CA; check that the CA certificate you specified belongs to this gateway, and that no proxy inspects TLS"
    } else {
        "its certificate is not signed by a trusted CA; pass the CA certificate with --ca or WARREN_CA"
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use warren_terminal::exit::Exit;

    use super::*;

    async fn connect_failure(port: u16, dir: &std::path::Path) -> (Exit, String) {
        let ca = dir.join("ca.pem");
        let authority =
            warren_identity::CertificateAuthority::generate(std::time::SystemTime::now()).unwrap();
        std::fs::write(&ca, authority.bundle_pem()).unwrap();
        let mut config =
            ConnectionConfig::new(&format!("https://127.0.0.1:{port}"), "t", Some(ca)).unwrap();
        config.is_direct = true;
        let error = super::super::AdminClient::connect(&config)
            .await
            .unwrap_err();
        (
            error.exit_code(),
            format!("{:#}", anyhow::Error::new(error)),
        )
    }

    #[tokio::test]
    async fn refused_connection_error_has_hint() {
        let dir = tempfile::tempdir().unwrap();
        // A socket that is bound but not listening refuses connections, and keeps the port from
        // other tests.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = closed.local_addr().unwrap().port();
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
