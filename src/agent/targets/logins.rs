//! Logs in to targets with the site's accounts, by running the [`Backend`] of each resource's
//! protocol.
//!
//! [`Backend`]: warren_protocols::backend::Backend

use std::{
    io,
    time::{Duration, SystemTime},
};

use thiserror::Error;
use tokio::{net::TcpStream, time::timeout};
use warren_core::{
    condition::ConditionKind, config::LoginTarget, id::Name, message_formatting,
    net::destination::Target, status::target_health::CheckResult,
};
use warren_net::{
    logins::{FailureKind, LoginSuspended},
    tls::{ClientCertificateError, TargetTlsError, TlsFailure},
};
use warren_protocols::{
    backend::{LoginOutcome, abort_login},
    backend_for,
    site_account::{ErrorCause, LoginError, SecretNotAllowed, ServerError},
    stream::ProxyStream,
};
use warren_secrets::{SecretError, SecretStore};
use warren_tunnel::{OpenResult, SessionStream};

use crate::{CheckFailure, DialFailure, ProxySource, TargetDialer};

mod greeting_cache;
mod keepalive_refusals;
mod policy_enforcement;

use greeting_cache::GreetingCache;
use keepalive_refusals::KeepaliveRefusals;
pub(crate) use policy_enforcement::LoginContext;

/// Performs logins and login health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LoginClient {
    pub(crate) targets: TargetDialer,
    pub secrets: SecretStore,
    pub greetings: GreetingCache,
    keepalive_refusals: KeepaliveRefusals,
}

/// The caller on whose behalf the agent logs in. The default stands for a health check.
#[derive(Debug, Default)]
pub struct LoginCaller {
    pub name: String,
    /// Set if the target expects a PROXY protocol header.
    pub proxy_source: Option<ProxySource>,
    /// Whether the server must accept writes.
    pub requires_writable: bool,
    /// Whether every refusal is a failure. For routing, a server that is full or lacks the default
    /// database is still up.
    pub requires_session: bool,
}

/// A login that has progressed far enough for the agent to accept its session.
#[derive(Debug)]
pub struct TargetLogin {
    /// The server's response so far. An error here is unrelated to the password, and is sent to the
    /// client.
    outcome: Result<LoginOutcome, ServerError>,
    context: LoginContext,
}

/// Why the agent could not log in to a target.
#[derive(Debug, Error)]
pub enum LoginFailure {
    #[error(transparent)]
    Dial(#[from] DialFailure),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("{target} rejected the login for user `{user}`: {error}")]
    Rejected {
        target: String,
        user: String,
        error: Box<ServerError>,
    },
    #[error("failed to log in to {target}: {source}")]
    Login { target: String, source: LoginError },
    /// The password was not sent, because of earlier rejections.
    #[error("did not log in to {target}: {source}")]
    Suspended {
        target: Target,
        source: LoginSuspended,
    },
    /// No connection was opened, because of earlier handshakes that the server holds against this
    /// host.
    #[error("did not connect to {target}: {source}")]
    HandshakesSuspended {
        target: Target,
        source: LoginSuspended,
    },
    #[error(transparent)]
    NotAllowed(#[from] SecretNotAllowed),
    #[error("secret `{secret}` is not a valid client certificate: {source}")]
    Certificate {
        secret: Name,
        source: ClientCertificateError,
    },
    #[error("{0}")]
    NotAvailable(String),
    #[error("{0}")]
    WrongFolder(String),
    #[error("invalid login request from the gateway: {0}")]
    InvalidPreface(String),
    #[error("login to {target} timed out after {}", message_formatting::display_duration(*after))]
    Timeout { target: String, after: Duration },
    #[error("{target} {source}")]
    Check {
        target: Target,
        source: CheckFailure,
    },
    /// `cause` is the failure that stands for all of them.
    #[error("all targets failed: {summary}")]
    AllTargets { cause: Box<Self>, summary: String },
}

impl LoginFailure {
    /// Returns the conversion for an attempt at `target` that was not made.
    pub(crate) fn suspended(target: &Target) -> impl Fn(LoginSuspended) -> Self + Copy {
        move |source| {
            let target = target.clone();
            match source.kind {
                FailureKind::Login | FailureKind::Request => Self::Suspended { target, source },
                FailureKind::Incompatible | FailureKind::NotAllowed | FailureKind::Abandoned => {
                    Self::HandshakesSuspended { target, source }
                }
            }
        }
    }

    /// Returns how long it is until a suspension allows the next attempt.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        match self {
            Self::AllTargets { cause, .. } => cause.retry_delay(),
            Self::Suspended { source, .. } | Self::HandshakesSuspended { source, .. } => {
                let remaining = source.until.duration_since(SystemTime::now());
                Some(remaining.unwrap_or_default())
            }
            _ => None,
        }
    }

    /// Returns the result to report to the gateway.
    pub fn open_result(&self) -> OpenResult {
        match self {
            Self::Dial(failure) => failure.open_result(),
            Self::AllTargets { cause, .. } => cause.open_result(),
            Self::HandshakesSuspended { source, .. } if source.kind == FailureKind::NotAllowed => {
                OpenResult::SecretNotAllowed
            }
            _ if self.is_interrupted_login() => OpenResult::LoginUnavailable,
            Self::Secret(_)
            | Self::Rejected { .. }
            | Self::Suspended { .. }
            | Self::HandshakesSuspended { .. }
            | Self::Login { .. }
            | Self::Certificate { .. } => OpenResult::LoginFailed,
            Self::NotAllowed(_) => OpenResult::SecretNotAllowed,
            Self::NotAvailable(_) | Self::WrongFolder(_) | Self::Check { .. } => {
                OpenResult::Refused
            }
            Self::InvalidPreface(_) => OpenResult::Internal,
            Self::Timeout { .. } => OpenResult::Timeout,
        }
    }

    /// Returns whether the login may work again without anyone's help, as after a server's restart.
    const fn is_interrupted_login(&self) -> bool {
        match self {
            Self::Secret(error) => matches!(error, SecretError::Unreadable { .. }),
            Self::HandshakesSuspended { source, .. } => {
                matches!(source.kind, FailureKind::Abandoned)
            }
            Self::Login { source, .. } => match source {
                LoginError::Tls(error) | LoginError::OptionalTls(error) => {
                    matches!(error, TargetTlsError::Handshake(TlsFailure::Closed))
                }
                source => matches!(source, LoginError::Io(_)),
            },
            _ => false,
        }
    }

    /// Returns the condition that this failure gives a resource.
    pub fn condition(&self) -> ConditionKind {
        match self {
            Self::AllTargets { cause, .. } => cause.condition(),
            Self::Dial(DialFailure::Denied { .. } | DialFailure::AgentListener { .. }) => {
                ConditionKind::EgressDenied
            }
            Self::Dial(DialFailure::NotSelected(_)) => ConditionKind::NoSelectedAgent,
            Self::Dial(_) | Self::Timeout { .. } => ConditionKind::TargetDown,
            Self::Secret(_) | Self::Certificate { .. } => ConditionKind::SecretUnavailable,
            Self::NotAllowed(_) => ConditionKind::SecretNotAllowed,
            Self::NotAvailable(_) => ConditionKind::ServiceMissing,
            Self::WrongFolder(_) => ConditionKind::WrongFolder,
            Self::Check {
                source: CheckFailure::NotWritable,
                ..
            } => ConditionKind::TargetNotWritable,
            Self::Check { .. } => ConditionKind::HealthCheckFailed,
            Self::HandshakesSuspended { source, .. } if source.kind == FailureKind::NotAllowed => {
                ConditionKind::SecretNotAllowed
            }
            Self::Rejected { .. }
            | Self::Suspended { .. }
            | Self::HandshakesSuspended { .. }
            | Self::Login { .. }
            | Self::InvalidPreface(_) => ConditionKind::LoginFailed,
        }
    }

    /// Returns how strongly this failure counts against the target's health.
    pub(crate) fn health_check_result(&self) -> CheckResult {
        match self {
            Self::Dial(failure) => failure.health_check_result(),
            Self::AllTargets { cause, .. } => cause.health_check_result(),
            // A retry would fail in the same way.
            Self::Secret(_)
            | Self::Rejected { .. }
            | Self::Suspended { .. }
            | Self::NotAllowed(_)
            | Self::Certificate { .. }
            | Self::NotAvailable(_)
            | Self::WrongFolder(_) => CheckResult::PermanentFail,
            _ => CheckResult::Fail,
        }
    }
}

impl LoginClient {
    pub fn new(targets: TargetDialer, secrets: SecretStore) -> Self {
        Self {
            targets,
            secrets,
            greetings: GreetingCache::default(),
            keepalive_refusals: KeepaliveRefusals::default(),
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

    /// Starts a login. Call this before connecting, which may be enough to get this host blocked.
    pub async fn prepare(
        &self,
        resource: &LoginTarget,
        caller: LoginCaller,
        time_limit: Duration,
    ) -> Result<Box<LoginContext>, LoginFailure> {
        let mut context = Box::new(LoginContext::new(self, resource, caller, time_limit));
        context.admit_connection().await?;
        Ok(context)
    }

    /// Logs in on `socket` as requested by the gateway's `preface`.
    pub async fn log_in(
        socket: TcpStream,
        context: LoginContext,
        preface: &[u8],
        time_limit: Duration,
    ) -> Result<TargetLogin, LoginFailure> {
        log_in_with_password_retry(socket, Operation::LogIn { preface }, context, time_limit).await
    }

    /// Checks that the site's account can log in, and that the server accepts writes if `caller`
    /// requires it.
    pub async fn probe(
        &self,
        resource: &LoginTarget,
        caller: LoginCaller,
        time_limit: Duration,
    ) -> Result<(), LoginFailure> {
        let requires_session = caller.requires_session;
        let context = *self.prepare(resource, caller, time_limit).await?;
        context.precheck_password().await?;

        let socket = context.dial(&resource.target).await?;
        let login =
            log_in_with_password_retry(socket, Operation::Probe, context, time_limit).await?;

        match login.outcome {
            Err(error) if error.cause != ErrorCause::Other => {
                Err(login.context.login_rejected_failure(error))
            }
            Err(error) if requires_session => Err(LoginFailure::Login {
                target: resource.target.to_string(),
                source: LoginError::Server(error),
            }),
            _ => Ok(()),
        }
    }
}

impl TargetLogin {
    /// Completes the login and sends its result to the client on `session`. Returns the connection
    /// to the server, or `None` if the request is already finished. If the login fails, sends the
    /// reason to the client and returns an error.
    pub async fn complete(self, session: &mut SessionStream) -> io::Result<Option<ProxyStream>> {
        let Self {
            mut outcome,
            mut context,
        } = self;

        loop {
            let pending = match outcome {
                Ok(LoginOutcome::LoggedIn { stream, response }) => {
                    // If this fails, so does the copy that follows.
                    let _ = session.send_bytes(response).await;
                    return Ok(Some(stream));
                }
                Ok(LoginOutcome::Done) => return Ok(None),
                Ok(LoginOutcome::Pending(pending)) => pending,
                Err(error) => {
                    let reason = error.to_string();
                    let _ = session.send_bytes(error.encoded).await;
                    return Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason));
                }
            };

            let result = pending.finish(session, &mut context).await;
            outcome = match context.record_and_classify_result(result) {
                Ok(outcome) => outcome,
                Err(failure) => {
                    abort_login(session, failure.open_result(), &failure.to_string());
                    return Err(io::Error::new(
                        io::ErrorKind::ConnectionRefused,
                        failure.to_string(),
                    ));
                }
            };
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Operation<'a> {
    LogIn { preface: &'a [u8] },
    Probe,
}

/// Runs `operation`, and repeats it if the server rejects the password and there is another one to
/// try.
async fn log_in_with_password_retry(
    mut socket: TcpStream,
    operation: Operation<'_>,
    mut context: LoginContext,
    time_limit: Duration,
) -> Result<TargetLogin, LoginFailure> {
    let backend = backend_for(context.configured_target().protocol);
    let attempts = async {
        loop {
            let result = match operation {
                Operation::LogIn { preface } => backend.log_in(socket, preface, &mut context).await,
                Operation::Probe => backend
                    .probe(socket, &mut context)
                    .await
                    .map(|()| LoginOutcome::Done),
            };

            match result {
                Err(LoginError::Server(error)) if error.cause == ErrorCause::Password => {
                    socket = context.retry_with_other_password(error).await?;
                }
                result => return result,
            }
        }
    };

    let result = timeout(time_limit, attempts)
        .await
        .unwrap_or(Err(LoginError::Timeout(time_limit)));
    let outcome = context.record_and_classify_result(result)?;
    Ok(TargetLogin { outcome, context })
}

impl From<io::Error> for LoginFailure {
    fn from(source: io::Error) -> Self {
        Self::Login {
            target: "the target".to_owned(),
            source: source.into(),
        }
    }
}
