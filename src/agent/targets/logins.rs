//! Logs in to targets with the site's accounts, by running the [`Backend`] of each resource's
//! protocol.
//!
//! [`Backend`]: warren_protocols::backend::Backend

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    net::TcpStream,
    time::{timeout, timeout_at},
};
use warren_core::{
    condition::ConditionKind, config::LoginTarget, group::state::PasswordResult, id::Name,
    message_formatting, net::destination::Target, status::target_health::CheckResult,
};
use warren_net::{login_budget::LoginSuspended, tls::ClientCertificateError};
use warren_protocols::{
    backend::{LoginOutcome, abort_login},
    backend_for,
    site_account::{ErrorCause, LoginError, SecretNotAllowed, ServerError},
    stream::ProxyStream,
};
use warren_secrets::{Secret, SecretError, SecretStore};
use warren_tunnel::{OpenResult, SessionStream};

use crate::{CheckFailure, DialFailure, ProxySource, TargetDialer};

mod greeting_cache;
mod password_history;
mod password_trial;
mod policy_enforcement;

use greeting_cache::GreetingCache;
use password_history::{AccountResult, PasswordHistory};
use password_trial::{SharedAccount, TrialAdvice};
pub(crate) use policy_enforcement::LoginContext;

/// Performs logins and login health checks. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LoginClient {
    pub targets: TargetDialer,
    pub secrets: SecretStore,
    passwords: Arc<Mutex<PasswordHistory>>,
    pub greetings: GreetingCache,
}

/// The caller on whose behalf the agent logs in. The default stands for a health check.
#[derive(Debug, Default)]
pub struct LoginCaller {
    pub name: String,
    /// Set if the target expects a PROXY protocol header.
    pub proxy_source: Option<ProxySource>,
    /// Whether the server must accept writes.
    pub requires_writable: bool,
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
    #[error(
        "the password for user `{user}` was rejected {place}, so it was not sent to {target}; set the secret again"
    )]
    Withheld {
        target: String,
        user: String,
        place: String,
    },
    #[error("failed to log in to {target}: {source}")]
    Login { target: String, source: LoginError },
    #[error("failed to log in to {target}: {source}")]
    Suspended {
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
    /// Returns the conversion for an attempt at `target` that its budget has refused.
    pub(crate) fn suspended(target: &Target) -> impl FnOnce(LoginSuspended) -> Self {
        |source| match source.cause.downcast_ref::<SecretNotAllowed>() {
            Some(refusal) => refusal.clone().into(),
            None => Self::Suspended {
                target: target.clone(),
                source,
            },
        }
    }

    /// Returns the result to report to the gateway.
    pub fn open_result(&self) -> OpenResult {
        match self {
            Self::Dial(failure) => failure.open_result(),
            Self::AllTargets { cause, .. } => cause.open_result(),
            Self::Secret(_)
            | Self::Rejected { .. }
            | Self::Withheld { .. }
            | Self::Suspended { .. }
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
            Self::Rejected { .. }
            | Self::Withheld { .. }
            | Self::Suspended { .. }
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
            | Self::Withheld { .. }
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
            passwords: Arc::default(),
            greetings: GreetingCache::default(),
        }
    }

    /// Forgets the earlier values of every secret for which `exists` returns false.
    pub(crate) fn retain_secrets(&self, exists: impl Fn(&Name) -> bool) {
        self.passwords.lock().retain_secrets(exists);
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

    /// Waits while it is another agent's turn to try a new password (see [`password_trial`]).
    pub(crate) async fn wait_for_password_trial(&self, server: &LoginTarget) {
        let Some(password) = self.load_lockable_password(server).await else {
            return;
        };
        let mut views = self.targets.watch_view();
        while let TrialAdvice::Wait { until } = self.advise_on_password(server, &password) {
            if !matches!(timeout_at(until.into(), views.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// Returns what the other agents should know about the current password, if this agent has sent
    /// it.
    pub(crate) async fn password_result(&self, server: &LoginTarget) -> Option<PasswordResult> {
        let password = self.load_lockable_password(server).await?;
        let stored_at_ms = password.stored_at_ms()?;
        let view = self.targets.watch_view().borrow().clone();
        let targets = SharedAccount::find(&view, server).targets();
        let result = self.passwords.lock().account_result(
            server.login.user.as_str(),
            &targets,
            &password,
        )?;
        Some(PasswordResult {
            stored_at_ms,
            is_accepted: result == AccountResult::Accepted,
        })
    }

    /// Returns the password if the server locks accounts. The login itself reports an unavailable
    /// secret.
    async fn load_lockable_password(&self, server: &LoginTarget) -> Option<Secret> {
        if !backend_for(server.protocol).servers_lock_accounts() {
            return None;
        }
        self.secrets.get(&server.login.password).await.ok()
    }

    /// Decides whether to send `password`, by what the account's other targets and the other agents
    /// have seen.
    fn advise_on_password(&self, server: &LoginTarget, password: &Secret) -> TrialAdvice {
        let view = self.targets.watch_view().borrow().clone();
        let account = SharedAccount::find(&view, server);
        let user = server.login.user.as_str();
        let now = Instant::now();
        let mut history = self.passwords.lock();
        let own_result = history.account_result(user, &account.targets(), password);
        let trial = history.trial(user, password, now);
        match (own_result, password.stored_at_ms()) {
            _ if trial.is_previous_rejected => TrialAdvice::Try,
            (_, Some(stored_at_ms)) if account.is_accepted_on_any_agent(stored_at_ms) => {
                TrialAdvice::Try
            }
            (Some(AccountResult::Rejected { target }), _) => TrialAdvice::Withhold {
                place: format!("by {target}"),
            },
            (Some(AccountResult::Accepted), _) | (None, None) => TrialAdvice::Try,
            (None, Some(stored_at_ms)) => account.advise(stored_at_ms, trial.first_seen, now),
        }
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
        let requires_writable = caller.requires_writable;
        let context = *self.prepare(resource, caller, time_limit).await?;
        context.precheck_password().await?;
        let socket = context.dial(&resource.target).await?;
        let login =
            log_in_with_password_retry(socket, Operation::Probe, context, time_limit).await?;
        match login.outcome {
            Err(error) if error.cause != ErrorCause::Other => {
                Err(login.context.login_rejected_failure(error))
            }
            Err(error) if requires_writable => Err(LoginFailure::Login {
                target: resource.target.to_string(),
                source: LoginError::Server(error),
            }),
            // A server that is full or lacks the database is still up.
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
        let (response, reason) = loop {
            let pending = match outcome {
                Ok(LoginOutcome::LoggedIn { stream, response }) => {
                    // If this fails, so does the copy that follows.
                    let _ = session.send_bytes(response).await;
                    return Ok(Some(stream));
                }
                Ok(LoginOutcome::Done) => return Ok(None),
                Ok(LoginOutcome::Pending(pending)) => pending,
                Err(error) => break (error.encoded.clone(), error.to_string()),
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
    let result = timeout(time_limit, attempts).await;
    let result = result.unwrap_or(Err(LoginError::Timeout(time_limit)));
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
