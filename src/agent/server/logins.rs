//! Logs in to targets with the site's accounts, by running the [`Backend`] of each resource's protocol.
//!
//! [`Backend`]: warren_protocols::backend::Backend

use std::{io, time::Duration};

use thiserror::Error;
use tokio::{net::TcpStream, time::timeout};
use warren_core::{config::Database, id::Name, judge::Evidence, text};
use warren_net::{sampled, tls::OwnCertificateError};
use warren_protocols::{
    account::{Fault, LoginError, SecretNotAllowed, ServerError},
    backend::LoginOutcome,
    backend_for,
    rejection::{Rejection, RejectionKind},
    stream::ProxyStream,
};
use warren_secrets::{SecretError, Secrets};
use warren_tunnel::{OpenResult, SessionStream};

use crate::{
    cloud::causes,
    targets::{DialFailure, Targets},
};

mod context;
mod greeting_cache;
mod refusals;

use context::LoginContext;
use greeting_cache::GreetingCache;
use refusals::Refusals;

/// Performs logins and login health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Logins {
    targets: Targets,
    secrets: Secrets,
    refusals: Refusals,
    pub(crate) greetings: GreetingCache,
}

/// A login that has progressed far enough for the agent to accept its session.
#[derive(Debug)]
pub(crate) struct TargetLogin {
    /// An error here does not concern the password, so the client receives it.
    outcome: Result<LoginOutcome, ServerError>,
    context: LoginContext,
}

/// Why the agent could not log in to a target.
#[derive(Debug, Error)]
pub(crate) enum LoginFailure {
    #[error(transparent)]
    Dial(#[from] DialFailure),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("{target} rejected the login for user `{user}`: {error}")]
    Refused { target: String, user: String, error: Box<ServerError> },
    #[error("failed to log in to {target}: {source}")]
    Login { target: String, source: LoginError },
    #[error(transparent)]
    NotAllowed(#[from] SecretNotAllowed),
    #[error("secret `{secret}` is not a valid client certificate: {source}")]
    Certificate { secret: Name, source: OwnCertificateError },
    #[error("{0}")]
    NotOffered(String),
    #[error("invalid login request from the gateway: {0}")]
    Preface(String),
    #[error("login to {target} timed out after {}", text::duration(*after))]
    Timeout { target: String, after: Duration },
}

impl LoginFailure {
    /// Returns the result to report to the gateway.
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

    /// Returns how strongly this failure counts against the target's health.
    pub(crate) const fn evidence(&self) -> Evidence {
        match self {
            Self::Dial(failure) => failure.evidence(),
            // A retry would fail in the same way.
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

    /// Logs in on `socket` as requested by the gateway's `preface`, on behalf of the caller named `caller`.
    pub(crate) async fn log_in(
        &self,
        socket: TcpStream,
        resource: &Database,
        preface: &[u8],
        caller: &str,
        time_limit: Duration,
    ) -> Result<TargetLogin, LoginFailure> {
        let context = LoginContext::new(self, resource, caller, time_limit);
        run_backend(socket, Operation::LogIn { preface }, context, time_limit).await
    }

    /// Checks that the site's account can log in.
    pub(crate) async fn probe(&self, resource: &Database, time_limit: Duration) -> Result<(), LoginFailure> {
        let context = LoginContext::new(self, resource, "", time_limit);
        context.precheck().await?;
        let socket = self.targets.dial(&resource.target, time_limit).await?;
        let login = run_backend(socket, Operation::Probe, context, time_limit).await?;
        match login.outcome {
            Err(error) if error.fault != Fault::Other => Err(login.context.rejected(error)),
            // A server that is full or lacks the database is still up.
            _ => Ok(()),
        }
    }
}

impl TargetLogin {
    /// Completes the login and sends its result on `session`. Returns the server's stream, or `None` if the request
    /// needs none. On an error, the client has been sent the reason.
    pub(crate) async fn complete(self, session: &mut SessionStream) -> io::Result<Option<ProxyStream>> {
        let Self { mut outcome, mut context } = self;
        let (response, reason) = loop {
            let pending = match outcome {
                Ok(LoginOutcome::LoggedIn { stream, response }) => {
                    // If this fails, so does the copy that follows.
                    let _ = session.send_bytes(response).await;
                    return Ok(Some(stream));
                }
                Ok(LoginOutcome::Done) => return Ok(None),
                Ok(LoginOutcome::Pending(pending)) => pending,
                Err(error) => break (error.raw.clone(), error.to_string()),
            };
            let result = pending.finish(session, &mut context).await;
            outcome = match context.classify(result) {
                Ok(outcome) => outcome,
                Err(failure) => {
                    let resource = context.configured();
                    sampled!(warn, target = %resource.target, error = causes(&failure), "target login failed");
                    let rejection = Rejection::new(RejectionKind::Unavailable, failure.to_string());
                    break (backend_for(resource.engine).encode_rejection(&rejection), rejection.message);
                }
            };
        };
        let _ = session.send_bytes(response).await;
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }
}

#[derive(Debug, Clone, Copy)]
enum Operation<'a> {
    LogIn { preface: &'a [u8] },
    Probe,
}

/// Runs `operation`, and retries once if the server rejects the password and the secret has changed since.
async fn run_backend(
    mut socket: TcpStream,
    operation: Operation<'_>,
    mut context: LoginContext,
    time_limit: Duration,
) -> Result<TargetLogin, LoginFailure> {
    let (backend, target) =
        (backend_for(context.configured().engine), context.configured().target.to_string());
    let attempts = async move {
        let mut may_retry = true;
        loop {
            let _permit = context.acquire_attempt_permit().await?;
            let result = match operation {
                Operation::LogIn { preface } => backend.log_in(socket, preface, &mut context).await,
                Operation::Probe => backend.probe(socket, &mut context).await.map(|()| LoginOutcome::Done),
            };
            let is_wrong_password =
                matches!(&result, Err(LoginError::Server(error)) if error.fault == Fault::Password);
            let failure = match context.classify(result) {
                Ok(outcome) => return Ok(TargetLogin { outcome, context }),
                Err(failure) => failure,
            };
            if !(is_wrong_password && context.has_new_password().await? && may_retry) {
                return Err(failure);
            }
            may_retry = false;
            socket = context.restart().await?;
        }
    };
    timeout(time_limit, attempts).await.unwrap_or(Err(LoginFailure::Timeout { target, after: time_limit }))
}

impl From<io::Error> for LoginFailure {
    fn from(source: io::Error) -> Self {
        Self::Login { target: "the target".to_owned(), source: source.into() }
    }
}
