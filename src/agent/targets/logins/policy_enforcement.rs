//! The agent's [`BackendContext`], which applies the egress policy, the secret policy and lockout
//! protection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::net::TcpStream;
use warren_core::{
    config::{LoginTarget, TargetTls},
    net::destination::Target,
    secret_policy::{AuthMethod, Recipient, SecretUse},
};
use warren_net::{
    logins::{
        Credential, FailureKind, HandshakeSettings, Login, LoginAttempt, Outcome, Pacing, Route,
    },
    tls::{CertVerification, TargetTlsError, TlsFailure, TlsPeer},
};
use warren_protocols::{
    backend::{BackendContext, LoginOutcome, TlsSettings},
    backend_for,
    site_account::{ErrorCause, LoginError, Password, SecretNotAllowed, ServerError, SiteAccount},
};
use warren_secrets::{Secret, SecretChannel, SecretPurpose};

use super::{LoginCaller, LoginClient, LoginFailure};
use crate::{
    CheckFailure,
    accounts::{SiteCredential, login_account, login_handshakes},
};

/// The state of one login.
#[derive(Debug)]
pub struct LoginContext {
    logins: LoginClient,
    configured: LoginTarget,
    /// The login settings in effect. They equal `configured` unless the server has redirected the
    /// login to another target.
    current: LoginTarget,
    caller: LoginCaller,
    /// The database that the caller has named, unless it is the resource's default.
    database: Option<Vec<u8>>,
    dial_timeout: Duration,
    /// The attempt with the password, from when the backend requests it until its result is known.
    attempt: Option<LoginAttempt<SiteCredential>>,
    /// The value that the latest attempt has used.
    password: Option<Secret>,
    /// The same attempt, for a server that also counts handshakes that end without a result.
    handshake: Option<LoginAttempt<HandshakeSettings>>,
    /// Whether the server would now count a disconnect as a failure.
    is_committed: AtomicBool,
}

/// A password together with the server that will receive it, for checking the secret's policy.
#[derive(Debug)]
struct TargetPassword {
    secret: Secret,
    target: Target,
}

impl LoginContext {
    pub(super) fn new(
        logins: &LoginClient,
        resource: &LoginTarget,
        caller: LoginCaller,
        dial_timeout: Duration,
    ) -> Self {
        Self {
            logins: logins.clone(),
            configured: resource.clone(),
            current: resource.clone(),
            caller,
            database: None,
            dial_timeout,
            attempt: None,
            password: None,
            handshake: None,
            is_committed: AtomicBool::new(false),
        }
    }

    pub(super) const fn configured_target(&self) -> &LoginTarget {
        &self.configured
    }

    /// Fails if the password is unavailable or its policy rules out any login.
    pub(super) async fn precheck_password(&self) -> Result<Secret, LoginFailure> {
        let secret = self.load_password().await?;
        Ok(TargetPassword::new(secret, &self.current)?.secret)
    }

    /// Where servers block hosts, fails unless a connection could lead to a login.
    pub(super) async fn admit_connection(&mut self) -> Result<(), LoginFailure> {
        if backend_for(self.configured.protocol).servers_block_hosts() {
            self.precheck_password().await?;
            self.begin_attempt().await?;
        }
        Ok(())
    }

    /// Waits for this login's turn, and returns the password to send.
    async fn begin_attempt(&mut self) -> Result<Secret, LoginFailure> {
        let latest = SiteCredential::Password(self.load_password().await?);
        let backend = backend_for(self.configured.protocol);
        if backend.servers_block_hosts() || backend.servers_lock_accounts() {
            self.handshake = Some(self.begin_handshake(&latest).await?);
        }

        let account = login_account(&self.configured);
        account.observe(latest.clone());
        let login = Login {
            route: self.route(),
            is_request: false,
        };
        // The secret's source may have a newer value than its cache.
        if account.is_suspended(login) {
            self.reload_password().await;
        }

        let pacing = if self.server_locks_accounts() {
            Pacing::OneAtATime
        } else {
            Pacing::Repeatable
        };
        let attempt = account.begin_with(login, &latest, pacing).await;
        let attempt = attempt.map_err(LoginFailure::suspended(&self.configured.target))?;

        // A directory that is slow to reject a password counts it all the same.
        if self.server_locks_accounts() && attempt.is_trial() {
            self.is_committed.store(true, Relaxed);
        }

        let password = attempt.credential().secret().clone();
        self.attempt = Some(attempt);
        self.password = Some(password.clone());
        Ok(password)
    }

    async fn begin_handshake(
        &self,
        password: &SiteCredential,
    ) -> Result<LoginAttempt<HandshakeSettings>, LoginFailure> {
        let mut secrets: Vec<Arc<dyn Credential>> = vec![Arc::new(password.clone())];
        if let TargetTls::Ca(name) = &self.configured.login.tls {
            let ca = self.logins.secrets.get(name).await?;
            secrets.push(Arc::new(SiteCredential::Token(ca)));
        }
        let settings = HandshakeSettings { secrets };

        let handshakes = login_handshakes(&self.configured);
        handshakes.observe(settings.clone());
        let attempt = handshakes.begin(Login::default(), &settings).await;
        attempt.map_err(LoginFailure::suspended(&self.configured.target))
    }

    /// Describes what can make the server treat this login differently from the account's others.
    fn route(&self) -> Route {
        let LoginTarget { target, login, .. } = &self.configured;
        let default_database = login.database.as_ref().map(|name| name.as_str());
        let settings = format!("{target} {:?} {default_database:?} ", login.tls);
        let database = self.database.as_deref().unwrap_or_default();
        Route::named([settings.as_bytes(), database].concat())
    }

    /// Returns what a login that has ended in `error` means to a server that counts handshakes.
    fn classify_handshake(&self, error: &LoginError) -> Option<Outcome> {
        match error {
            LoginError::NotWritable => return Some(Outcome::Accepted),
            LoginError::Server(_) => return Some(Outcome::Inconclusive),
            _ => {}
        }
        if !self.is_committed.load(Relaxed) {
            return None;
        }

        match classify_handshake_error(error)? {
            // A caller can break its own handshake, which must not suspend the others.
            FailureKind::Abandoned if !self.is_health_check() => None,
            // The password was not sent, so only the host can be blamed.
            FailureKind::NotAllowed if self.server_locks_accounts() => None,
            kind => Some(Outcome::Failed(kind, error.to_string())),
        }
    }

    /// A session's login always has a caller's name.
    fn is_health_check(&self) -> bool {
        self.caller.name.is_empty()
    }

    fn server_locks_accounts(&self) -> bool {
        backend_for(self.configured.protocol).servers_lock_accounts()
    }

    /// Records whether the password was accepted, lets the next login proceed, and classifies the
    /// error. The inner error is a server error to pass on to the client. The outer error is a
    /// failure at the site, such as a rejected password.
    pub(super) fn record_and_classify_result(
        &mut self,
        result: Result<LoginOutcome, LoginError>,
    ) -> Result<Result<LoginOutcome, ServerError>, LoginFailure> {
        if let Ok(outcome @ LoginOutcome::Pending(_)) = result {
            return Ok(Ok(outcome));
        }

        self.record_attempts(&result);

        match result {
            Ok(outcome) => Ok(Ok(outcome)),
            Err(LoginError::Server(error)) if error.cause == ErrorCause::Password => {
                Err(self.login_rejected_failure(error))
            }
            Err(LoginError::Server(error)) => Ok(Err(error)),
            Err(error) => Err(self.site_failure(error)),
        }
    }

    /// Ends the attempts of this login, which lets the next one proceed.
    fn record_attempts(&mut self, result: &Result<LoginOutcome, LoginError>) {
        if let Some(handshake) = self.handshake.take() {
            let outcome = match result {
                Ok(_) => Some(Outcome::Accepted),
                Err(error) => self.classify_handshake(error),
            };
            if let Some(outcome) = outcome {
                handshake.record(outcome);
            }
        }

        if let Some(attempt) = self.attempt.take() {
            match result {
                Ok(_) | Err(LoginError::NotWritable) => attempt.record(Outcome::Accepted),
                Err(LoginError::Server(error)) => attempt.record(self.classify_answer(error)),
                Err(_) => {}
            }
        }
    }

    /// Converts an error other than the server's answer to the login.
    fn site_failure(&self, error: LoginError) -> LoginFailure {
        let target = self.current.target.to_string();
        match error {
            LoginError::NotAllowed(refusal) => refusal.into(),
            LoginError::NotWritable => LoginFailure::Check {
                target: self.current.target.clone(),
                source: CheckFailure::NotWritable,
            },
            LoginError::InvalidPreface(reason) => LoginFailure::InvalidPreface(reason),
            LoginError::Timeout(after) => LoginFailure::Timeout { target, after },
            LoginError::Context(error) => match error.downcast::<LoginFailure>() {
                Ok(failure) => *failure,
                Err(error) => LoginFailure::Login {
                    target,
                    source: LoginError::Context(error),
                },
            },
            source => LoginFailure::Login { target, source },
        }
    }

    /// Returns the failure for a server that has rejected the site's account.
    pub(super) fn login_rejected_failure(&self, error: ServerError) -> LoginFailure {
        LoginFailure::Rejected {
            target: self.configured.target.to_string(),
            user: self.user(self.password.as_ref()),
            error: Box::new(error),
        }
    }

    /// Returns what the server's error says about the password.
    fn classify_answer(&self, error: &ServerError) -> Outcome {
        if error.cause != ErrorCause::Password {
            return Outcome::Inconclusive;
        }

        let rejection = self.login_rejected_failure(error.clone());
        Outcome::Failed(FailureKind::Login, rejection.to_string())
    }

    /// Records a rejected password. If there is another one to try, connects to the configured
    /// target again.
    pub(super) async fn retry_with_other_password(
        &mut self,
        error: ServerError,
    ) -> Result<TcpStream, LoginFailure> {
        let Some(mut attempt) = self.attempt.take() else {
            return Err(self.login_rejected_failure(error));
        };
        attempt.record(self.classify_answer(&error));
        if let Some(handshake) = &self.handshake {
            handshake.record(Outcome::Inconclusive);
        }

        self.reload_password().await;
        if !attempt.fall_back() {
            return Err(self.login_rejected_failure(error));
        }

        self.password = Some(attempt.credential().secret().clone());
        self.attempt = Some(attempt);
        self.current.target = self.configured.target.clone();
        self.dial(&self.current.target).await
    }

    pub(super) async fn dial(&self, target: &Target) -> Result<TcpStream, LoginFailure> {
        let source = self.caller.proxy_source.as_ref();
        Ok(self
            .logins
            .targets
            .dial_for_caller(target, source, self.dial_timeout)
            .await?)
    }

    async fn load_password(&self) -> Result<Secret, LoginFailure> {
        let name = &self.configured.login.password;
        Ok(self.logins.secrets.get(name).await?)
    }

    /// Reads the password again, bypassing its cache. If that fails, the known value stays.
    async fn reload_password(&self) {
        let name = &self.configured.login.password;
        if let Ok(latest) = self.logins.secrets.refresh(name).await {
            login_account(&self.configured).observe(SiteCredential::Password(latest));
        }
    }

    /// Returns the username to log in with: the one that came with the password, such as a dynamic
    /// Vault user, or else the one configured on the resource.
    fn user(&self, password: Option<&Secret>) -> String {
        let user = password.and_then(Secret::user);
        user.unwrap_or(self.configured.login.user.as_str())
            .to_owned()
    }
}

#[async_trait]
impl BackendContext for LoginContext {
    fn resource(&self) -> &LoginTarget {
        &self.current
    }

    async fn connect(&mut self, target: Target) -> Result<TcpStream, LoginError> {
        let socket = self.dial(&target).await?;
        self.current.target = target;
        Ok(socket)
    }

    async fn tls(&self) -> Result<TlsSettings, LoginError> {
        let (verification, required) = match &self.current.login.tls {
            TargetTls::Off => return Ok(TlsSettings::default()),
            TargetTls::Prefer => (CertVerification::None, false),
            TargetTls::Require => (CertVerification::None, true),
            TargetTls::Pin(digest) => (CertVerification::Pin(*digest), true),
            TargetTls::Ca(secret) => {
                let roots = self
                    .logins
                    .secrets
                    .get(secret)
                    .await
                    .map_err(LoginFailure::from)?;
                (roots.release_as_ca_bundle(&self.current.target)?, true)
            }
        };
        Ok(TlsSettings {
            verification: Some(verification),
            required,
        })
    }

    fn record_requested_database(&mut self, database: &[u8]) {
        let default = self
            .configured
            .login
            .database
            .as_ref()
            .map_or("", |database| database.as_str());
        if database != default.as_bytes() {
            self.database = Some(database.to_vec());
        }
    }

    async fn account(&mut self) -> Result<SiteAccount, LoginError> {
        // An attempt keeps its password across a redirect.
        let secret = match self.password.clone() {
            Some(secret) => secret,
            None => self.begin_attempt().await?,
        };
        Ok(SiteAccount {
            user: self.user(Some(&secret)),
            password: Box::new(TargetPassword::new(secret, &self.current)?),
            database: self
                .current
                .login
                .database
                .as_ref()
                .map(|database| database.as_str().to_owned()),
            caller: self.caller.name.clone(),
        })
    }

    async fn reconnect_after_rejection(
        &mut self,
        error: ServerError,
    ) -> Result<TcpStream, LoginError> {
        Ok(self.retry_with_other_password(error).await?)
    }

    async fn reconnect_after_login(&mut self) -> Result<TcpStream, LoginError> {
        if let Some(attempt) = self.attempt.take() {
            attempt.record(Outcome::Accepted);
        }
        self.password = None;
        self.connect(self.current.target.clone()).await
    }

    fn is_read_only(&self) -> bool {
        self.password
            .as_ref()
            .is_none_or(|password| password.limits().read_only)
    }

    fn requires_session(&self) -> bool {
        self.caller.requires_session
    }

    fn requires_writable(&self) -> bool {
        self.caller.requires_writable
    }

    fn record_greeting(&self, greeting: Bytes) {
        self.is_committed.store(true, Relaxed);
        self.logins
            .greetings
            .insert(&self.configured.target, greeting);
    }

    fn refuses_keepalives(&self) -> bool {
        self.logins
            .keepalive_refusals
            .contains(&self.current.target)
    }

    fn record_refused_keepalives(&self) {
        let target = &self.current.target;
        self.logins.keepalive_refusals.insert(target);
        tracing::info!(
            %target,
            "the server refuses keepalive settings, so it needs its own to notice a dead agent"
        );
    }
}

/// Returns `None` if the server has answered the login, or the error is the agent's own.
const fn classify_handshake_error(error: &LoginError) -> Option<FailureKind> {
    match error {
        LoginError::Server(_) | LoginError::Context(_) | LoginError::Other(_) => None,
        LoginError::Tls(error) | LoginError::OptionalTls(error) => match error {
            TargetTlsError::Handshake(
                TlsFailure::Closed | TlsFailure::NotTls | TlsFailure::Other(_),
            ) => Some(FailureKind::Abandoned),
            _ => Some(FailureKind::Incompatible),
        },
        LoginError::TlsUnsupported | LoginError::UnsupportedMethod(_) => {
            Some(FailureKind::Incompatible)
        }
        LoginError::NotAllowed(_) => Some(FailureKind::NotAllowed),
        _ => Some(FailureKind::Abandoned),
    }
}

/// Wraps the agent's own failure so that it can pass through protocol code.
/// [`LoginContext::record_and_classify_result`] unwraps it.
impl From<LoginFailure> for LoginError {
    fn from(failure: LoginFailure) -> Self {
        Self::Context(Box::new(failure))
    }
}

impl TargetPassword {
    /// Pairs `secret` with the resource's target. Fails if the secret's policy forbids even the
    /// protocol's safest authentication method.
    fn new(secret: Secret, resource: &LoginTarget) -> Result<Self, SecretNotAllowed> {
        let password = Self {
            secret,
            target: resource.target.clone(),
        };

        let backend = backend_for(resource.protocol);
        let method = backend.safest_auth_method();
        password.secret.precheck_policy(
            &password.purpose(method),
            resource.login.tls != TargetTls::Off,
        )?;
        password.secret.check_login(
            &resource.target,
            Some(resource.login.user.as_str()),
            backend.enforces_read_only(),
        )?;

        Ok(password)
    }

    /// Describes sending the password to the target with `method`, for checking against the
    /// secret's policy.
    const fn purpose(&self, method: AuthMethod) -> SecretPurpose<'_> {
        SecretPurpose {
            recipient: Recipient::Server(&self.target),
            usage: SecretUse::Database,
            virtual_hosts: &[],
            method,
        }
    }
}

impl Password for TargetPassword {
    fn fingerprint(&self) -> u64 {
        self.secret.fingerprint()
    }

    fn release(
        &self,
        method: AuthMethod,
        peer: Option<&TlsPeer>,
    ) -> Result<&[u8], SecretNotAllowed> {
        self.secret.release(
            &self.purpose(method),
            SecretChannel::for_connection(peer, self.target.host()),
        )
    }
}
