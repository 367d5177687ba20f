//! Sends requests to HTTP applications with the site's credentials.
//!
//! The agent connects to the application before it accepts the session. If that fails, the request
//! has not been sent, and the gateway can try another agent.

use std::{fmt, net::IpAddr, time::Duration};

use futures_util::future::BoxFuture;
use hyper::{Request, header, http::request};
use parking_lot::Mutex;
use tokio::{net::TcpStream, time::timeout};
use warren_core::{
    config::{HostHeader, HttpCheck, HttpConfig, HttpTls, ResourceKind},
    id::Name,
    net::destination::Target,
    secret_policy::{PolicyRefusal, Recipient},
};
use warren_net::tls::{self, CertVerification, SocketStream, TargetTlsError, TlsFailure};
use warren_protocols::{
    http::{ConnectionReuse, HttpPreface},
    site_account::LoginError,
    stream::TargetStream,
};
use warren_secrets::{Secret, SecretStore};

use super::{CheckFailure, DialFailure, TargetDialer, logins::LoginFailure};
use crate::local_services::{LocalService, LocalServiceError, LocalServices};
use connection::{TcpPeer, TlsInfo, UpstreamConnection, full_body};
use credentials::ResourceSecrets;
use oauth::AccessTokenCache;
use passive_close::TimeWaitBudget;
use pool::{ConnectionKey, ConnectionPool};
use response_counters::ResponseCounters;
use rotation::CredentialRotations;
use session_proxy::ProxyState;

mod connection;
mod credentials;
mod ntlm;
mod oauth;
mod passive_close;
mod pool;
mod response_counters;
mod rotation;
mod session_proxy;

pub use session_proxy::HttpSessionProxy;

pub(crate) use session_proxy::IsCurrent;

/// Opens connections to applications. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApplicationClient {
    pub targets: TargetDialer,
    secrets: SecretStore,
    pub services: LocalServices,
    pool: ConnectionPool,
    time_wait: TimeWaitBudget,
    tokens: AccessTokenCache,
    rotations: CredentialRotations,
}

/// The settings of an HTTP resource, with its connection pool key.
#[derive(Debug, Clone)]
pub struct Application {
    http: HttpConfig,
    key: ConnectionKey,
}

/// The application, folder or command set that serves the requests to an HTTP-based resource.
#[derive(Debug, Clone)]
pub enum Upstream {
    Application(Box<Application>),
    Local(LocalService),
}

impl Upstream {
    /// Returns the application, or `None` for a folder or command set, which this agent serves
    /// itself.
    fn application(&self) -> Option<&Application> {
        match self {
            Self::Application(application) => Some(application),
            Self::Local(_) => None,
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Application(application) => application.key.target.fmt(f),
            Self::Local(LocalService::Folder { name, .. }) => write!(f, "folder {name}"),
            Self::Local(LocalService::Commands(name)) => write!(f, "command set {name}"),
        }
    }
}

impl ApplicationClient {
    pub fn new(targets: TargetDialer, secrets: SecretStore, services: LocalServices) -> Self {
        let pool = ConnectionPool::default();
        let tokens = AccessTokenCache::default();
        Self {
            targets,
            secrets,
            services,
            pool,
            time_wait: TimeWaitBudget::default(),
            tokens,
            rotations: CredentialRotations::default(),
        }
    }

    /// Forgets the earlier values of every secret for which `exists` returns false.
    pub(crate) fn retain_secrets(&self, exists: impl Fn(&Name) -> bool + Copy) {
        self.rotations.retain_secrets(exists);
        self.tokens.retain_secrets(exists);
    }

    /// Takes a pooled connection or opens one for a session's first request. The session can carry
    /// more requests while `is_current` returns true.
    pub async fn open_http_session(
        &self,
        name: &str,
        upstream: Upstream,
        preface: HttpPreface,
        time_limit: Duration,
        is_current: IsCurrent,
    ) -> Result<HttpSessionProxy, LoginFailure> {
        let secrets = match upstream.application() {
            Some(application) => self.read_secrets(application).await?,
            None => ResourceSecrets::default(),
        };
        let pooled = match upstream.application() {
            Some(application) => {
                self.take_pooled(&application.key, &secrets, preface.reuse, time_limit)
                    .await
            }
            None => None,
        };
        let connection = match pooled {
            Some(connection) => connection,
            None => {
                self.connect_upstream(&upstream, &secrets, time_limit)
                    .await?
            }
        };
        if let Some(application) = upstream.application() {
            // Each request is checked again. Failing here lets the gateway record the reason and
            // try another agent.
            self.release_request_credential(
                application,
                &secrets,
                connection.tls_info().peer.as_ref(),
                None,
                time_limit,
            )
            .await?;
        }
        Ok(HttpSessionProxy {
            applications: self.clone(),
            upstream,
            is_http2: preface.is_http2,
            secrets,
            time_limit,
            is_current,
            fallback_rewriter: None,
            may_pool: true,
            audit: None,
            counters: ResponseCounters::new(name),
            state: Mutex::new(ProxyState::new(connection)),
        })
    }

    /// Returns an idle connection, if there is one that is equivalent to a new one.
    async fn take_pooled(
        &self,
        key: &ConnectionKey,
        secrets: &ResourceSecrets,
        reuse: ConnectionReuse,
        time_limit: Duration,
    ) -> Option<UpstreamConnection> {
        let mut connection = self
            .pool
            .take(key, reuse)
            .filter(|idle| idle.tls_info().secrets == secrets.tls)?;
        let unchecked = connection.reuse(time_limit);
        self.is_current_address(key, unchecked)
            .await
            .then_some(connection)
    }

    /// Checks the address that [`UpstreamConnection::reuse`] returned, if any.
    async fn is_current_address(&self, key: &ConnectionKey, address: Option<IpAddr>) -> bool {
        let Some(address) = address else { return true };
        let is_current = Box::pin(self.targets.resolves_to(&key.target, address)).await;
        if !is_current {
            tracing::debug!(target = %key.target, %address, "target's address changed, closing idle connections");
            self.pool.clear(key);
        }
        is_current
    }

    /// Checks that the application is reachable and its secrets are usable, without sending a
    /// request.
    pub async fn probe(
        &self,
        target: &Target,
        http: &HttpConfig,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.build_application("", target, http, false);
        let secrets = self.read_secrets(&application).await?;
        let peer = if application.key.tls == HttpTls::Off {
            self.targets.probe(target, time_limit).await?;
            None
        } else {
            self.connect_application(&application, &secrets, time_limit)
                .await?
                .tls_peer()
        };
        self.release_request_credential(&application, &secrets, peer.as_ref(), None, time_limit)
            .await
            .map(drop)
    }

    /// Returns what serves the resource's requests, or `None` if it does not use HTTP.
    pub fn upstream_for_resource(
        &self,
        resource: &Name,
        kind: &ResourceKind,
        is_http2: bool,
    ) -> Option<Upstream> {
        match kind {
            ResourceKind::Http(target, http) => Some(Upstream::Application(Box::new(
                self.build_application(resource.as_str(), target, http, is_http2),
            ))),
            ResourceKind::Folder(name) => Some(Upstream::Local(LocalService::Folder {
                name: name.clone(),
                resource: resource.clone(),
            })),
            ResourceKind::Commands(name) => {
                Some(Upstream::Local(LocalService::Commands(name.clone())))
            }
            ResourceKind::Tcp(_) | ResourceKind::Login(_) => None,
        }
    }

    fn build_application(
        &self,
        resource: &str,
        target: &Target,
        http: &HttpConfig,
        is_http2: bool,
    ) -> Application {
        let key = ConnectionKey {
            resource: resource.to_owned(),
            credentials: http.credentials.clone(),
            rules: self.targets.dial_rules(),
            target: target.clone(),
            tls: http.tls_for(target),
            authority: http.authority_for(target),
            is_http2,
        };
        Application {
            http: http.clone(),
            key,
        }
    }

    /// Boxed, because every request would otherwise copy this large future.
    fn connect_upstream<'a>(
        &'a self,
        upstream: &'a Upstream,
        secrets: &'a ResourceSecrets,
        time_limit: Duration,
    ) -> BoxFuture<'a, Result<UpstreamConnection, LoginFailure>> {
        Box::pin(self.open_connection(upstream, secrets, time_limit))
    }

    async fn open_connection(
        &self,
        upstream: &Upstream,
        secrets: &ResourceSecrets,
        time_limit: Duration,
    ) -> Result<UpstreamConnection, LoginFailure> {
        let service = match upstream {
            Upstream::Application(application) => {
                let stream = self
                    .connect_application(application, secrets, time_limit)
                    .await?;
                let tls = TlsInfo {
                    channel_binding: stream.channel_binding(),
                    peer: stream.tls_peer(),
                    secrets: secrets.tls.clone(),
                };
                let failure =
                    |error| DialFailure::from_connect_error(&application.key.target, error);
                let peer = TcpPeer::new(stream.socket()).map_err(failure)?;
                let passive_close = self.time_wait.admit(stream.socket()).map_err(failure)?;
                let connection =
                    UpstreamConnection::handshake(stream, application.key.is_http2, passive_close)
                        .await;
                let connection = connection
                    .map_err(|error| login_failure(&application.key.target, &error.to_string()))?;
                return Ok(connection.with_peer(peer, tls));
            }
            Upstream::Local(service) => service,
        };
        let stream = self.services.connect(service, time_limit).await?;
        let connection = UpstreamConnection::handshake(stream, false, None).await;
        connection.map_err(|error| {
            LoginFailure::NotAvailable(format!("failed to open {upstream}: {error}"))
        })
    }

    async fn connect_application(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        time_limit: Duration,
    ) -> Result<TargetStream, LoginFailure> {
        let key = &application.key;
        let certificate = secrets.tls.certificate.as_ref();
        let verification = application.cert_verification(secrets)?;
        self.connect_with_optional_tls(
            &key.target,
            key.host(),
            verification,
            certificate,
            key.is_http2,
            time_limit,
        )
        .await
    }

    /// Connects to `target`, without TLS if `verification` is `None`.
    async fn connect_with_optional_tls(
        &self,
        target: &Target,
        server_name: &str,
        verification: Option<CertVerification>,
        certificate: Option<&Secret>,
        is_http2: bool,
        time_limit: Duration,
    ) -> Result<TargetStream, LoginFailure> {
        let socket = self.targets.dial(target, time_limit).await?;
        let Some(verification) = verification else {
            return Ok(TargetStream::Plain(socket));
        };
        let client_certificate = match certificate {
            Some(secret) => {
                let invalid = |source| LoginFailure::Certificate {
                    secret: secret.name().clone(),
                    source,
                };
                Some(
                    secret
                        .release_as_client_certificate(target, server_name)?
                        .map_err(invalid)?,
                )
            }
            None => None,
        };
        let alpn = if is_http2 { "h2" } else { "http/1.1" };
        let handshake = timeout(
            time_limit,
            tls::connect_with_client_cert(
                client_certificate,
                socket,
                server_name,
                &verification,
                Some(alpn),
            ),
        )
        .await;
        let stream = handshake.map_err(|_| LoginFailure::Timeout {
            target: target.to_string(),
            after: time_limit,
        })?;
        let tls_failure = |error: TargetTlsError| match (error, certificate) {
            (TargetTlsError::Untrusted(failure), Some(secret)) => {
                let mut refusal =
                    secret.record_refusal(Recipient::Server(target), PolicyRefusal::TlsUnverified);
                refusal.certificate = Some(Box::new(failure));
                refusal.into()
            }
            (error, _) => LoginFailure::Login {
                target: target.to_string(),
                source: LoginError::Tls(error),
            },
        };
        Ok(TargetStream::Tls(Box::new(stream.map_err(tls_failure)?)))
    }
}

impl From<LocalServiceError> for LoginFailure {
    fn from(error: LocalServiceError) -> Self {
        match error {
            LocalServiceError::Folder(error) if error.is_wrong_directory() => {
                Self::WrongFolder(error.to_string())
            }
            error => Self::NotAvailable(error.to_string()),
        }
    }
}

fn login_failure(target: &Target, reason: &str) -> LoginFailure {
    LoginFailure::Login {
        target: target.to_string(),
        source: LoginError::Other(reason.to_owned()),
    }
}

const USER_AGENT: &str = "warren-health-check";

/// HTTP health checks.
///
/// A check never carries the site's credentials, so it cannot lock an account. It reads only the
/// response's head, and follows no redirect.
impl ApplicationClient {
    /// Runs `check` against an HTTP resource, if the policies of its secrets would allow a caller's
    /// request.
    pub(crate) async fn check_http(
        &self,
        target: &Target,
        http: &HttpConfig,
        check: &HttpCheck,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.build_application("", target, http, false);
        let authority = &application.key.authority;
        let head = build_request(target, authority, check)?;
        let secrets = self.read_secrets(&application).await?;
        secrets.check_request(target, &head, false)?;
        let stream = self
            .connect_application(&application, &secrets, time_limit)
            .await?;
        // The credential is not sent, but releasing it checks the host and may be what verifies the
        // server.
        let peer = stream.tls_peer();
        self.release_request_credential(
            &application,
            &secrets,
            peer.as_ref(),
            Some(authority),
            time_limit,
        )
        .await?;
        send_request(stream, target, head, check, time_limit).await
    }
}

/// Runs `check` without TLS on `socket`, a new connection to the target of a TCP resource.
pub(crate) async fn check_plain_http(
    socket: TcpStream,
    target: &Target,
    check: &HttpCheck,
    time_limit: Duration,
) -> Result<(), LoginFailure> {
    let http = HttpConfig {
        tls: Some(HttpTls::Off),
        host: HostHeader::Target,
        client_certificate: None,
        credentials: None,
    };
    let head = build_request(target, &http.authority_for(target), check)?;
    send_request(TargetStream::Plain(socket), target, head, check, time_limit).await
}

fn build_request(
    target: &Target,
    authority: &str,
    check: &HttpCheck,
) -> Result<request::Parts, LoginFailure> {
    let request = Request::get(check.path.as_str())
        .header(header::HOST, authority)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::CONNECTION, "close")
        .body(())
        .map_err(|error| login_failure(target, &error.to_string()))?;
    Ok(request.into_parts().0)
}

async fn send_request(
    stream: TargetStream,
    target: &Target,
    head: request::Parts,
    check: &HttpCheck,
    time_limit: Duration,
) -> Result<(), LoginFailure> {
    let exchange = async {
        let mut connection = UpstreamConnection::handshake(stream, false, None).await?;
        let response = connection
            .send(Request::from_parts(head, full_body("")))
            .await?;
        Ok::<_, hyper::Error>(response.status().as_u16())
    };
    let source = match timeout(time_limit, exchange).await {
        Ok(Ok(status)) if check.status.contains(status) => return Ok(()),
        Ok(Ok(status)) => CheckFailure::Status {
            status,
            expected: check.status,
        },
        Ok(Err(error)) => match TlsFailure::find(&error) {
            // A TLS 1.3 client learns only now that the server has rejected its certificate.
            Some(failure) => return Err(login_failure(target, &failure.to_string())),
            None => CheckFailure::InvalidHttp,
        },
        Err(_) => CheckFailure::Timeout(time_limit),
    };
    Err(LoginFailure::Check {
        target: target.clone(),
        source,
    })
}
