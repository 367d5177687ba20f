//! Logs in at targets with the site's own accounts.

use std::{
    io,
    time::{Duration, Instant},
};

use bytes::Bytes;
use thiserror::Error;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};
use warren_core::{
    config::{Database, Engine, Login, TargetTls},
    id::Name,
    judge::Evidence,
    text,
};
use warren_net::tls::{Judgement, OwnCertificateError};
use warren_protocols::{
    account::{Fault, LoginError, Rules, SecretNotAllowed, ServerError},
    postgres::{self, First, Startup, StartupError},
    sqlserver::Wish,
    target::TargetStream,
};
use warren_secrets::{Secret, SecretError, Secrets};
use warren_tunnel::OpenResult;

use crate::targets::{DialFailure, Targets};

mod greeted;
mod greeting_cache;
mod password;
mod refusals;
mod sqlserver;

pub(crate) use greeted::Greeted;
use greeting_cache::GreetingCache;
use password::DatabasePassword;
use refusals::Refusals;

/// Opens connections to targets that want a login. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Logins {
    targets: Targets,
    secrets: Secrets,
    refusals: Refusals,
    pub(crate) greetings: GreetingCache,
}

/// What a login came to.
#[derive(Debug)]
pub(crate) enum Reached {
    /// The caller reads `told` first.
    LoggedIn { stream: TargetStream, told: Bytes },
    /// The caller gets the server's error, and nothing else.
    Refused(ServerError),
    /// There is nothing to say to a cancel.
    Cancelled,
}

/// Why nobody is logged in.
#[derive(Debug, Error)]
pub(crate) enum LoginFailure {
    #[error(transparent)]
    Dial(#[from] DialFailure),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("{target} rejected the login for user `{user}`: {error}")]
    Refused { target: String, user: String, error: ServerError },
    #[error("failed to log in to {target}: {source}")]
    Login { target: String, source: LoginError },
    #[error(transparent)]
    NotAllowed(#[from] SecretNotAllowed),
    #[error("secret `{secret}` is not a valid client certificate: {source}")]
    Certificate { secret: Name, source: OwnCertificateError },
    #[error("{0}")]
    NotOffered(String),
    #[error("invalid login request from the gateway: {0}")]
    Preface(#[from] StartupError),
    #[error("login to {target} timed out after {}", text::duration(*after))]
    Timeout { target: String, after: Duration },
}

impl LoginFailure {
    /// The result that the gateway gets.
    pub(crate) const fn result(&self) -> OpenResult {
        match self {
            Self::Dial(failure) => failure.result(),
            Self::Secret(_) | Self::Refused { .. } | Self::Login { .. } | Self::Certificate { .. } => {
                OpenResult::Login
            }
            Self::NotAllowed(_) => OpenResult::SecretNotAllowed,
            Self::NotOffered(_) => OpenResult::Refused,
            Self::Preface(_) => OpenResult::Internal,
            Self::Timeout { .. } => OpenResult::Timeout,
        }
    }

    pub(crate) const fn evidence(&self) -> Evidence {
        match self {
            Self::Dial(failure) => failure.evidence(),
            // The same password would be refused again.
            Self::Secret(_)
            | Self::Refused { .. }
            | Self::NotAllowed(_)
            | Self::Certificate { .. }
            | Self::NotOffered(_) => Evidence::Certain,
            _ => Evidence::Bad,
        }
    }
}

impl Logins {
    pub(crate) fn new(targets: Targets, secrets: Secrets) -> Self {
        Self { targets, secrets, refusals: Refusals::default(), greetings: GreetingCache::default() }
    }

    /// Logs in on `socket`, as the caller's first packet asks. `caller` is the caller's name.
    pub(crate) async fn log_in(
        &self,
        socket: TcpStream,
        (resource, login): (&Database, &Login),
        (preface, caller): (&[u8], &str),
        within: Duration,
    ) -> Result<Reached, LoginFailure> {
        let work = async {
            if resource.engine == Engine::Sqlserver {
                return self.log_in_sqlserver(socket, (resource, login), (preface, caller), within).await;
            }
            match First::parse(preface)? {
                First::Startup(startup) => {
                    self.start(socket, (resource, login), (startup, caller), within).await
                }
                First::Cancel(packet) => {
                    let failed = |source| failed(resource, source);
                    let (mut stream, _) = self.secure(socket, resource, login).await?;
                    postgres::cancel(&mut stream, &packet).await.map_err(|error| failed(error.into()))?;
                    Ok(Reached::Cancelled)
                }
                First::Tls | First::Gss => Err(StartupError::Malformed.into()),
            }
        };
        let late = |_| LoginFailure::Timeout { target: resource.target.to_string(), after: within };
        timeout(within, work).await.map_err(late)?
    }

    /// Whether the site's account can log in.
    pub(crate) async fn look(
        &self,
        resource: &Database,
        login: &Login,
        within: Duration,
    ) -> Result<(), LoginFailure> {
        DatabasePassword::new(&self.password(&login.password.secret, false).await?, resource)?;
        let socket = self.targets.dial(&resource.target, within).await?;
        if resource.engine == Engine::Mysql {
            return match self.greet(socket, (resource, login), within).await? {
                Ok(greeted) => greeted.look().await,
                // A server that is full answers: it is up.
                Err(_) => Ok(()),
            };
        }
        let (preface, goodbye) = if resource.engine == Engine::Sqlserver {
            (Wish::of_program("warren-probe").to_preface(), &[][..])
        } else {
            let mut startup = Startup::new("warren");
            startup.set("application_name", "warren-probe");
            (startup.to_packet(), &postgres::TERMINATE[..])
        };
        let reached = self.log_in(socket, (resource, login), (&preface, ""), within).await?;
        match reached {
            Reached::LoggedIn { mut stream, .. } => {
                // The server logs a connection that just breaks off.
                let _ = stream.write_all(goodbye).await;
                let _ = stream.shutdown().await;
                Ok(())
            }
            Reached::Refused(error) if error.fault != Fault::Other => {
                let (target, user) = (resource.target.to_string(), login.user.as_str().to_owned());
                Err(LoginFailure::Refused { target, user, error })
            }
            // A server that is full, or has no such database, answers: it is up.
            Reached::Refused(_) | Reached::Cancelled => Ok(()),
        }
    }

    async fn start(
        &self,
        mut socket: TcpStream,
        (resource, login): (&Database, &Login),
        (startup, caller): (Startup, &str),
        within: Duration,
    ) -> Result<Reached, LoginFailure> {
        let secret = &login.password.secret;
        let target = resource.target.to_string();
        let known = (target.clone(), login.user.as_str().to_owned());
        let mut password = self.password(secret, false).await?;
        let mut is_first = true;
        loop {
            let error = match self.refusals.rests(&known, &password, Instant::now()) {
                Some(error) => error,
                None => {
                    let guarded = DatabasePassword::new(&password, resource)?;
                    let (mut stream, rules) = self.secure(socket, resource, login).await?;
                    let mut account = guarded.account(login, caller);
                    // Not that of a user with a name of Vault's.
                    account.database.get_or_insert(login.user.as_str());
                    match postgres::log_in(&mut stream, startup.clone(), account, rules).await {
                        Ok(told) => return Ok(Reached::LoggedIn { stream, told }),
                        Err(LoginError::Server(error)) if error.fault == Fault::Password => {
                            self.refusals.note(
                                known.clone(),
                                password.clone(),
                                error.clone(),
                                Instant::now(),
                            );
                            error
                        }
                        Err(LoginError::Server(error)) => return Ok(Reached::Refused(error)),
                        Err(error) => return Err(failed(resource, error)),
                    }
                }
            };
            // The password may have been changed a moment ago.
            let newer = self.password(secret, true).await?;
            if !std::mem::take(&mut is_first) || newer == password {
                let user = user_of(login, &password).to_owned();
                return Err(LoginFailure::Refused { target, user, error });
            }
            password = newer;
            socket = self.targets.dial(&resource.target, within).await?;
        }
    }

    async fn password(&self, name: &Name, afresh: bool) -> Result<Secret, LoginFailure> {
        Ok(self.secrets.get(name, afresh).await?)
    }

    /// TLS as the resource wants it, and what follows from that for the login.
    async fn secure(
        &self,
        socket: TcpStream,
        resource: &Database,
        login: &Login,
    ) -> Result<(TargetStream, Rules), LoginFailure> {
        let Terms { judgement, required, rules } = self.terms(resource, login).await?;
        let stream = postgres::secure(socket, resource.target.host(), judgement.as_ref(), required).await;
        Ok((stream.map_err(|source| failed(resource, source))?, rules))
    }

    async fn terms(&self, resource: &Database, login: &Login) -> Result<Terms, LoginFailure> {
        let (judgement, required) = match &login.tls {
            TargetTls::Off => (None, false),
            TargetTls::Prefer => (Some(Judgement::Unjudged), false),
            TargetTls::Require => (Some(Judgement::Unjudged), true),
            TargetTls::Pin(digest) => (Some(Judgement::Pin(*digest)), true),
            TargetTls::Ca(secret) => {
                let roots = self.secrets.get(secret, false).await?;
                (Some(roots.ca_bundle(&resource.target)?), true)
            }
        };
        let rules = Rules { needs_proof: login.tls == TargetTls::Require };
        Ok(Terms { judgement, required, rules })
    }
}

/// On which terms a server gets a login.
struct Terms {
    /// `None` for no TLS.
    judgement: Option<Judgement>,
    /// Not without TLS.
    required: bool,
    rules: Rules,
}

/// Whoever keeps the password may know its user better than the resource.
fn user_of<'a>(login: &'a Login, password: &'a Secret) -> &'a str {
    password.user().unwrap_or(login.user.as_str())
}

fn failed(resource: &Database, source: LoginError) -> LoginFailure {
    match source {
        LoginError::NotAllowed(refused) => refused.into(),
        source => LoginFailure::Login { target: resource.target.to_string(), source },
    }
}

impl From<io::Error> for LoginFailure {
    fn from(source: io::Error) -> Self {
        Self::Login { target: "the target".to_owned(), source: source.into() }
    }
}
