//! Sends requests to HTTP applications with the site's credentials.
//!
//! The agent connects to the application before it accepts the session. If that fails, the request has not
//! been sent, and the gateway can try another agent.

use std::{fmt, time::Duration};

use parking_lot::Mutex;
use tokio::time::timeout;
use warren_core::{
    config::{Http, HttpTls, Offer, ResourceKind},
    destination::Target,
    id::Name,
    secret_policy::{PolicyRefusal, Recipient},
};
use warren_net::tls::{self, Judgement, TargetTlsError};
use warren_protocols::{account::LoginError, http::Preface, stream::TargetStream};
use warren_secrets::{Secret, Secrets};

use crate::{
    logins::LoginFailure,
    offers::{LocalServiceError, Offers},
    targets::Targets,
};

mod answers;
mod credentials;
mod exchange;
mod line;
mod ntlm;
mod pool;
mod tokens;

use answers::Answers;
use credentials::ResourceSecrets;
use exchange::State;
pub(crate) use exchange::{Exchange, IsCurrent};
use line::{Handshake, Line};
use pool::{Key, Pool};
use tokens::Tokens;

/// Opens connections to applications. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Applications {
    targets: Targets,
    secrets: Secrets,
    offers: Offers,
    pool: Pool,
    tokens: Tokens,
}

/// The settings of an HTTP resource, with its connection pool key.
#[derive(Debug, Clone)]
pub(crate) struct Application {
    http: Http,
    key: Key,
}

/// What answers the requests to an HTTP-based resource.
#[derive(Debug, Clone)]
pub(crate) enum Upstream {
    Application(Box<Application>),
    Folder(Name),
    Commands(Name),
}

impl Upstream {
    /// Returns `None` for folders and commands, which this agent serves itself.
    fn application(&self) -> Option<&Application> {
        match self {
            Self::Application(application) => Some(application),
            Self::Folder(_) | Self::Commands(_) => None,
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Application(application) => application.key.target.fmt(f),
            Self::Folder(name) => write!(f, "folder {name}"),
            Self::Commands(name) => write!(f, "command set {name}"),
        }
    }
}

impl Applications {
    pub(crate) fn new(targets: Targets, secrets: Secrets, offers: Offers) -> Self {
        Self { targets, secrets, offers, pool: Pool::default(), tokens: Tokens::default() }
    }

    /// Takes a pooled connection or opens one for a session's first request. The session can carry more
    /// requests while `is_current` returns true.
    pub(crate) async fn open(
        &self,
        name: &str,
        upstream: Upstream,
        preface: Preface,
        within: Duration,
        is_current: IsCurrent,
    ) -> Result<Exchange, LoginFailure> {
        let secrets = match upstream.application() {
            Some(application) => self.read_secrets(application).await?,
            None => ResourceSecrets::default(),
        };
        // A pooled connection might be closing, so only retryable requests use one. gRPC is the exception:
        // its servers keep connections open, and one per call would be expensive.
        let may_keep = preface.may_repeat || preface.is_http2;
        let kept = upstream.application().filter(|_| may_keep).and_then(|known| self.pool.take(&known.key));
        let kept = kept.filter(|line| line.handshake().secrets == secrets.tls);
        let is_kept = kept.is_some();
        let line = match kept {
            Some(line) => line,
            None => self.dial(&upstream, &secrets, within).await?,
        };
        if let Some(application) = upstream.application() {
            // Each request is checked again. Failing here lets the gateway record the reason and try another agent.
            self.authorize(application, &secrets, line.handshake().peer.as_ref(), None, within).await?;
        }
        let may_repeat = preface.may_repeat && is_kept;
        Ok(Exchange {
            applications: self.clone(),
            upstream,
            is_http2: preface.is_http2,
            may_repeat,
            secrets,
            within,
            is_current,
            answers: Answers::of(name),
            state: Mutex::new(State::new(line)),
        })
    }

    /// Checks that the application is reachable and its secrets are usable, without sending a request.
    pub(crate) async fn look(
        &self,
        target: &Target,
        http: &Http,
        within: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.application("", target, http, false);
        let secrets = self.read_secrets(&application).await?;
        let peer = if application.key.tls == HttpTls::Off {
            self.targets.look(target, within).await?;
            None
        } else {
            self.connect_to(&application, &secrets, within).await?.peer()
        };
        self.authorize(&application, &secrets, peer.as_ref(), None, within).await.map(drop)
    }

    /// Checks that this agent can serve a folder or a command set.
    pub(crate) async fn check_offer(&self, offer: Offer<'_>, within: Duration) -> Result<(), LoginFailure> {
        self.offers.look(offer, within).await.map_err(not_offered)
    }

    /// Returns what serves the resource's requests, or `None` if it does not use HTTP.
    pub(crate) fn upstream(&self, resource: &str, kind: &ResourceKind, is_http2: bool) -> Option<Upstream> {
        match kind {
            ResourceKind::Http(target, http) => {
                Some(Upstream::Application(Box::new(self.application(resource, target, http, is_http2))))
            }
            ResourceKind::Folder(name) => Some(Upstream::Folder(name.clone())),
            ResourceKind::Commands(name) => Some(Upstream::Commands(name.clone())),
            ResourceKind::Tcp(_) | ResourceKind::Database(_) => None,
        }
    }

    fn application(&self, resource: &str, target: &Target, http: &Http, is_http2: bool) -> Application {
        let key = Key {
            resource: resource.to_owned(),
            credentials: http.credentials.clone(),
            rules: self.targets.rules(),
            target: target.clone(),
            tls: http.tls_at(target),
            authority: http.authority_at(target),
            is_http2,
        };
        Application { http: http.clone(), key }
    }

    async fn dial(
        &self,
        upstream: &Upstream,
        secrets: &ResourceSecrets,
        within: Duration,
    ) -> Result<Line, LoginFailure> {
        let offer = match upstream {
            Upstream::Application(application) => {
                let stream = self.connect_to(application, secrets, within).await?;
                let tls = Handshake {
                    end_point: stream.end_point(),
                    peer: stream.peer(),
                    secrets: secrets.tls.clone(),
                };
                let line = Line::begin(stream, application.key.is_http2).await;
                let line = line.map_err(|error| unusable(&application.key.target, &error.to_string()))?;
                return Ok(line.after(tls));
            }
            Upstream::Folder(name) => Offer::Folder(name.as_str()),
            Upstream::Commands(name) => Offer::Commands(name.as_str()),
        };
        let stream = self.offers.connect(offer, within).await.map_err(not_offered)?;
        let line = Line::begin(stream, false).await;
        line.map_err(|error| LoginFailure::NotOffered(format!("failed to open {upstream}: {error}")))
    }

    async fn connect_to(
        &self,
        application: &Application,
        secrets: &ResourceSecrets,
        within: Duration,
    ) -> Result<TargetStream, LoginFailure> {
        let (key, certificate) = (&application.key, secrets.tls.certificate.as_ref());
        let judgement = application.judgement(secrets)?;
        self.connect(&key.target, key.host(), judgement, certificate, key.is_http2, within).await
    }

    /// Connects to `target`, without TLS if `verification` is `None`.
    async fn connect(
        &self,
        target: &Target,
        server_name: &str,
        judgement: Option<Judgement>,
        certificate: Option<&Secret>,
        is_http2: bool,
        within: Duration,
    ) -> Result<TargetStream, LoginFailure> {
        let socket = self.targets.dial(target, within).await?;
        let Some(judgement) = judgement else { return Ok(TargetStream::Plain(socket)) };
        let own = match certificate {
            Some(secret) => {
                let invalid = |source| LoginFailure::Certificate { secret: secret.name().clone(), source };
                Some(secret.client_certificate(target, server_name)?.map_err(invalid)?)
            }
            None => None,
        };
        let alpn = if is_http2 { "h2" } else { "http/1.1" };
        let shaken = timeout(within, tls::connect_as(own, socket, server_name, &judgement, Some(alpn))).await;
        let stream =
            shaken.map_err(|_| LoginFailure::Timeout { target: target.to_string(), after: within })?;
        let failed = |error: TargetTlsError| match (&error, certificate) {
            // The caller sees only the top-level message, and needs the cause to correct `host` and `tls`.
            (TargetTlsError::Handshake(cause), _) => unusable(target, &format!("{error}: {cause}")),
            (TargetTlsError::Untrusted, Some(secret)) => {
                secret.refusal(Recipient::Server(target), PolicyRefusal::TlsUnverified).into()
            }
            _ => LoginFailure::Login { target: target.to_string(), source: LoginError::Tls(error) },
        };
        Ok(TargetStream::Tls(Box::new(stream.map_err(failed)?)))
    }
}

fn not_offered(error: LocalServiceError) -> LoginFailure {
    LoginFailure::NotOffered(error.to_string())
}

fn unusable(target: &Target, why: &str) -> LoginFailure {
    LoginFailure::Login { target: target.to_string(), source: LoginError::Refused(why.to_owned()) }
}
