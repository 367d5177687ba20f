//! Sends requests to HTTP applications, with the site's own credentials.
//!
//! A connection to the application is there before the gateway hears that the session is open. So an application that this
//! member cannot reach costs no request: another member gets it.

use std::{fmt, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::header::{self, HeaderName, HeaderValue};
use tokio::time::timeout;
use warren_access::{
    account::LoginError,
    http::Preface,
    target::{self, Judgement, OwnCertificate, TargetStream, TargetTlsError},
};
use warren_core::{
    config::{Credentials, Http, HttpTls, OAuth, Offer, ResourceKind},
    destination::Target,
    id::Name,
};
use zeroize::Zeroizing;

use crate::{
    logins::LoginFailure,
    offers::Offers,
    secrets::{Secret, Secrets},
    targets::Targets,
};

mod answers;
mod exchange;
mod line;
mod ntlm;
mod pool;
mod tokens;

pub(crate) use exchange::{Exchange, IsCurrent};
use line::Line;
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

/// What the site adds to a request.
#[derive(Debug, Clone)]
enum Addition {
    Header(HeaderName, HeaderValue),
    /// The connection is logged in first.
    Ntlm(ntlm::Account),
}

/// An application, as its resource describes it.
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
    /// `None` for what this agent serves itself.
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
    pub(crate) fn new(targets: Targets, secrets: Secrets) -> Self {
        let offers = Offers::new(secrets.live());
        Self { targets, secrets, offers, pool: Pool::default(), tokens: Tokens::default() }
    }

    /// Finds a connection for the request that is about to come. Further ones may come while `is_current` holds.
    pub(crate) async fn open(
        &self,
        (name, upstream): (&str, Upstream),
        preface: Preface,
        (within, is_current): (Duration, IsCurrent),
    ) -> Result<Exchange, LoginFailure> {
        let credentials = match upstream.application() {
            Some(application) => self.credentials(application, within).await?,
            None => None,
        };
        // The application may close a kept connection just when the request arrives there.
        // Servers of gRPC keep theirs open, and a new one for each call would be dear.
        let may_keep = preface.may_repeat || preface.is_http2;
        let kept = upstream.application().filter(|_| may_keep).and_then(|known| self.pool.take(&known.key));
        let is_kept = kept.is_some();
        let line = match kept {
            Some(line) => line,
            None => self.dial(&upstream, within).await?,
        };
        let may_repeat = preface.may_repeat && is_kept;
        Ok(Exchange::new(
            self.clone(),
            (name, upstream),
            (preface.is_http2, may_repeat),
            credentials,
            line,
            (within, is_current),
        ))
    }

    /// Whether the application can be reached and the site's secret is there. It gets no request.
    pub(crate) async fn look(
        &self,
        target: &Target,
        http: &Http,
        within: Duration,
    ) -> Result<(), LoginFailure> {
        let application = self.application(target, http, false);
        self.credentials(&application, within).await?;
        match application.key.tls {
            HttpTls::Off => Ok(self.targets.look(target, within).await?),
            _ => self.connect(&application, within).await.map(drop),
        }
    }

    /// Checks that this agent can serve a folder or a command set.
    pub(crate) async fn check_offer(&self, offer: Offer<'_>, within: Duration) -> Result<(), LoginFailure> {
        self.offers.look(offer, within).await.map_err(LoginFailure::NotOffered)
    }

    /// `None` for resources that are not served over HTTP.
    pub(crate) fn upstream(&self, kind: &ResourceKind, is_http2: bool) -> Option<Upstream> {
        match kind {
            ResourceKind::Http(target, http) => {
                Some(Upstream::Application(Box::new(self.application(target, http, is_http2))))
            }
            ResourceKind::Folder(name) => Some(Upstream::Folder(name.clone())),
            ResourceKind::Commands(name) => Some(Upstream::Commands(name.clone())),
            ResourceKind::Tcp(_) | ResourceKind::Database(_) => None,
        }
    }

    fn application(&self, target: &Target, http: &Http, is_http2: bool) -> Application {
        let key = Key {
            rules: self.targets.rules(),
            target: target.clone(),
            tls: http.tls_at(target),
            certificate: http.certificate.as_ref().map(|own| own.secret.clone()),
            authority: http.authority_at(target),
            is_http2,
        };
        Application { http: http.clone(), key }
    }

    /// A secret, if it is for this server. Whoever makes resources could name a server of their own.
    async fn secret_for(&self, name: &Name, target: &Target) -> Result<Secret, LoginFailure> {
        let secret = self.secrets.get(name, false).await?;
        if !self.secrets.may_go_to(name, target) && !self.targets.may_have_password(target, None) {
            return Err(LoginFailure::Withheld { secret: name.clone(), target: target.clone() });
        }
        Ok(secret)
    }

    async fn certificate(&self, application: &Application) -> Result<Option<OwnCertificate>, LoginFailure> {
        let Some(name) = &application.key.certificate else { return Ok(None) };
        let own = OwnCertificate::read(&self.secret_for(name, &application.key.target).await?);
        own.map(Some).map_err(|source| LoginFailure::Certificate { secret: name.clone(), source })
    }

    /// What the site adds to each request.
    async fn credentials(
        &self,
        application: &Application,
        within: Duration,
    ) -> Result<Option<Addition>, LoginFailure> {
        let target = &application.key.target;
        if let Some(name) = &application.key.certificate {
            // A kept connection has shown it already. The site may have taken it back since.
            self.secret_for(name, target).await?;
        }
        let Some(credentials) = &application.http.credentials else { return Ok(None) };
        let secret = self.secret_for(credentials.secret(), target).await?;
        if OwnCertificate::has_key(&secret) {
            return Err(LoginFailure::PrivateKey(credentials.secret().clone()));
        }
        let (header, value) = match credentials {
            Credentials::Basic { user, .. } => {
                let user = secret.user().unwrap_or(user.as_str());
                let login = Zeroizing::new([user.as_bytes(), b":", &secret[..]].concat());
                let encoded = Zeroizing::new(BASE64_STANDARD.encode(&*login));
                (header::AUTHORIZATION, Zeroizing::new([b"Basic ", encoded.as_bytes()].concat()))
            }
            Credentials::Ntlm { user, .. } => {
                return Ok(Some(Addition::Ntlm(ntlm::Account {
                    user: secret.user().unwrap_or(user.as_str()).to_owned(),
                    password: Arc::new(Zeroizing::new(secret.to_vec())),
                    host: application.key.host().to_owned(),
                })));
            }
            Credentials::Bearer(_) => {
                (header::AUTHORIZATION, Zeroizing::new([b"Bearer ", &secret[..]].concat()))
            }
            Credentials::OAuth(account) => {
                let token = self.access_token(application, account, &secret, within).await?;
                (header::AUTHORIZATION, Zeroizing::new([b"Bearer ", token.as_bytes()].concat()))
            }
            Credentials::Header { name, .. } => {
                let known = HeaderName::from_bytes(name.as_bytes());
                (
                    known.map_err(|_| {
                        unusable(application, "the configured authentication header name is invalid")
                    })?,
                    Zeroizing::new(secret.to_vec()),
                )
            }
        };
        let value = HeaderValue::from_bytes(&value);
        let mut value =
            value.map_err(|_| unusable(application, "the secret is not a valid HTTP header value"))?;
        value.set_sensitive(true);
        Ok(Some(Addition::Header(header, value)))
    }

    /// A token for the application, from the site's login server. That server may have to be named for the secret as well.
    async fn access_token(
        &self,
        application: &Application,
        account: &OAuth,
        secret: &[u8],
        within: Duration,
    ) -> Result<Arc<Zeroizing<String>>, LoginFailure> {
        let (name, target) = (&account.secret.secret, &account.url.target);
        if !self.secrets.may_go_to(name, target) && !self.targets.may_have_password(target, None) {
            return Err(LoginFailure::Withheld { secret: name.clone(), target: target.clone() });
        }
        let slot = self.tokens.slot(account);
        let fetching = async {
            let mut kept = slot.lock().await;
            let tls = match (&application.key.tls, account.url.is_tls) {
                (_, false) => HttpTls::Off,
                // The same authority signs for all of a site.
                (HttpTls::Ca(roots), true) => HttpTls::Ca(roots.clone()),
                (_, true) => HttpTls::On,
            };
            let server = self.application(target, &Http { tls: Some(tls), ..Http::default() }, false);
            let told = |why: String| unusable(&server, &why);
            if let Some(kept) = kept.as_ref().filter(|kept| kept.is_for(secret)) {
                return kept.answer.clone().map_err(told);
            }
            let line = Line::begin(self.connect(&server, within).await?, false).await;
            let line = line.map_err(|error| told(error.to_string()))?;
            let fresh = tokens::fetch(line, account, secret).await.map_err(told)?;
            kept.insert(fresh).answer.clone().map_err(told)
        };
        let late = |_| LoginFailure::Timeout { target: target.to_string(), after: within };
        timeout(within, fetching).await.map_err(late)?
    }

    async fn dial(&self, upstream: &Upstream, within: Duration) -> Result<Line, LoginFailure> {
        let offer = match upstream {
            Upstream::Application(application) => {
                let stream = self.connect(application, within).await?;
                let end_point = stream.end_point();
                let line = Line::begin(stream, application.key.is_http2).await;
                let line = line.map_err(|error| unusable(application, &error.to_string()))?;
                return Ok(line.ending_at(end_point));
            }
            Upstream::Folder(name) => Offer::Folder(name.as_str()),
            Upstream::Commands(name) => Offer::Commands(name.as_str()),
        };
        let stream = self.offers.connect(offer, within).await.map_err(LoginFailure::NotOffered)?;
        let line = Line::begin(stream, false).await;
        line.map_err(|error| LoginFailure::NotOffered(format!("failed to open {upstream}: {error}")))
    }

    async fn connect(
        &self,
        application: &Application,
        within: Duration,
    ) -> Result<TargetStream, LoginFailure> {
        let target = &application.key.target;
        let socket = self.targets.dial(target, within).await?;
        let judgement = match &application.key.tls {
            HttpTls::Off => return Ok(TargetStream::Plain(socket)),
            HttpTls::On => Judgement::Public,
            HttpTls::Pin(digest) => Judgement::Pin(*digest),
            HttpTls::Ca(secret) => {
                let roots = self.secrets.get(secret, false).await?;
                Judgement::Roots(String::from_utf8_lossy(&roots).into_owned())
            }
        };
        let alpn = if application.key.is_http2 { "h2" } else { "http/1.1" };
        let own = self.certificate(application).await?;
        let shaking = target::connect_as(own, socket, application.key.host(), &judgement, Some(alpn));
        let shaken = timeout(within, shaking).await;
        let stream =
            shaken.map_err(|_| LoginFailure::Timeout { target: target.to_string(), after: within })?;
        let failed = |error| match &error {
            // The caller gets no chain of causes, and needs this one to choose `host` and `tls`.
            TargetTlsError::Handshake(cause) => unusable(application, &format!("{error}: {cause}")),
            _ => LoginFailure::Login { target: target.to_string(), source: LoginError::Tls(error) },
        };
        Ok(TargetStream::Tls(Box::new(stream.map_err(failed)?)))
    }
}

fn unusable(application: &Application, why: &str) -> LoginFailure {
    let source = LoginError::Refused(why.to_owned());
    LoginFailure::Login { target: application.key.target.to_string(), source }
}
