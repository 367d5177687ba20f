//! Sends requests to HTTP applications with the site's credentials.
//!
//! The agent connects to the application before it accepts the session. If that fails, the request
//! has not been sent, and the gateway can try another agent.

use std::{fmt, net::IpAddr, time::Duration};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::timeout;
use warren_core::{
    config::{ApplicationCheck, HttpCheck, HttpConfig, HttpTls, Resource, ResourceKind},
    id::Name,
    net::destination::Target,
    secret_policy::{PolicyRefusal, Recipient},
};
use warren_net::{
    logins::{Account, Login, Route},
    tls::{self, CertVerification, SocketStream, TargetTlsError},
};
use warren_protocols::{
    http::{ConnectionReuse, HttpPreface},
    site_account::LoginError,
    stream::TargetStream,
};
use warren_secrets::{Secret, SecretStore};

use super::{DialFailure, TargetDialer, logins::LoginFailure};
use crate::{
    accounts::{SiteCredential, http_account},
    local_services::{LocalService, LocalServiceError, LocalServices},
};
use connection::{TcpPeer, TlsInfo, UpstreamConnection, full_body};
use credentials::ResourceSecrets;
use oauth::AccessTokenCache;
use passive_close::TimeWaitBudget;
use pool::{ConnectionKey, ConnectionPool};
use response_counters::ResponseCounters;
use session_proxy::ProxyState;

mod connection;
mod credentials;
mod health_check;
mod ntlm;
mod oauth;
mod passive_close;
mod pool;
mod response_counters;
mod session_proxy;

pub use session_proxy::HttpSessionProxy;

pub(crate) use health_check::check_plain_http;
pub(crate) use session_proxy::IsCurrent;

/// Opens connections to applications. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ApplicationClient {
    pub(crate) targets: TargetDialer,
    secrets: SecretStore,
    pub services: LocalServices,
    pool: ConnectionPool,
    time_wait: TimeWaitBudget,
    tokens: AccessTokenCache,
}

/// The settings of an HTTP resource, with its connection pool key.
#[derive(Debug, Clone)]
pub struct Application {
    http: HttpConfig,
    key: ConnectionKey,
    /// The account of the site's credential, if the resource has one.
    account: Option<Account>,
    route: Route,
    /// The resource's health check, which may be one that logs in.
    check: Option<HttpCheck>,
}

/// The account that a request logs in to, and the value that its secret has.
#[derive(Debug)]
struct SiteLogin<'a> {
    account: &'a Account,
    route: Route,
    credential: SiteCredential,
}

impl SiteLogin<'_> {
    const fn as_request(&self) -> Login {
        Login {
            route: self.route,
            is_request: true,
        }
    }

    const fn as_check(&self) -> Login {
        Login {
            route: self.route,
            is_request: false,
        }
    }
}

impl Application {
    /// Returns whether the health check should test the password before another request does.
    fn awaits_check(&self, login: &SiteLogin<'_>) -> bool {
        self.check.is_some() && login.account.awaits_check(login.route)
    }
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
        }
    }

    /// Returns a client that shares this one's state, and dials [for sessions](TargetDialer::for_sessions).
    #[must_use]
    pub fn for_sessions(&self) -> Self {
        Self {
            targets: self.targets.for_sessions(),
            ..self.clone()
        }
    }

    /// Forgets the access tokens of every secret for which `exists` returns false.
    pub(crate) fn retain_secrets(&self, exists: impl Fn(&Name) -> bool) {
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
            Some(application) => {
                let secrets = self.read_secrets(application).await?;
                self.check_not_suspended(application, &secrets).await?;
                secrets
            }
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
        let application = self.application_for_check(target, http);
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
        settings: &Resource,
        is_http2: bool,
    ) -> Option<Upstream> {
        match &settings.kind {
            ResourceKind::Http(target, http) => {
                let mut application =
                    self.build_application(Some(resource), target, http, is_http2);
                if let Some(ApplicationCheck::Http(check)) = &settings.application_check {
                    application.check = Some(check.clone());
                }
                Some(Upstream::Application(Box::new(application)))
            }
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

    /// Returns an HTTP/1.1 application for a health check, which belongs to no resource's pool.
    fn application_for_check(&self, target: &Target, http: &HttpConfig) -> Application {
        self.build_application(None, target, http, false)
    }

    fn build_application(
        &self,
        resource: Option<&Name>,
        target: &Target,
        http: &HttpConfig,
        is_http2: bool,
    ) -> Application {
        let key = ConnectionKey {
            resource: resource.cloned(),
            credentials: http.credentials.clone(),
            rules: self.targets.dial_rules(),
            target: target.clone(),
            tls: http.tls_for(target),
            authority: http.authority_for(target),
            is_http2,
        };
        Application {
            http: http.clone(),
            account: http.credentials.as_ref().map(|it| http_account(target, it)),
            route: Route::named(&key.authority),
            check: None,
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
        match upstream {
            Upstream::Application(application) => {
                self.open_application_connection(application, secrets, time_limit)
                    .await
            }
            Upstream::Local(service) => {
                let stream = self.services.connect(service, time_limit).await?;
                UpstreamConnection::handshake(stream, false, None)
                    .await
                    .map_err(|error| {
                        LoginFailure::NotAvailable(format!("failed to open {upstream}: {error}"))
                    })
            }
        }
    }

    async fn open_application_connection(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        time_limit: Duration,
    ) -> Result<UpstreamConnection, LoginFailure> {
        let target = &application.key.target;
        let stream = self
            .connect_application(application, secrets, time_limit)
            .await?;

        let tls = TlsInfo {
            channel_binding: stream.channel_binding(),
            peer: stream.tls_peer(),
            secrets: secrets.tls.clone(),
        };
        let peer = TcpPeer::new(stream.socket())
            .map_err(|error| DialFailure::from_connect_error(target, error))?;
        let passive_close = self
            .time_wait
            .admit(stream.socket())
            .map_err(|error| DialFailure::from_connect_error(target, error))?;

        let connection =
            UpstreamConnection::handshake(stream, application.key.is_http2, passive_close)
                .await
                .map_err(|error| login_failure(target, &error.to_string()))?;
        Ok(connection.with_peer(peer, tls))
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
                let released = secret.release_as_client_certificate(target, server_name)?;
                Some(released.map_err(|source| LoginFailure::Certificate {
                    secret: secret.name().clone(),
                    source,
                })?)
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

        match (stream, certificate) {
            (Ok(stream), _) => Ok(TargetStream::Tls(Box::new(stream))),
            (Err(TargetTlsError::Untrusted(failure)), Some(secret)) => {
                let mut refusal =
                    secret.record_refusal(Recipient::Server(target), PolicyRefusal::TlsUnverified);
                refusal.certificate = Some(Box::new(failure));
                Err(refusal.into())
            }
            (Err(error), _) => Err(LoginFailure::Login {
                target: target.to_string(),
                source: LoginError::Tls(error),
            }),
        }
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
