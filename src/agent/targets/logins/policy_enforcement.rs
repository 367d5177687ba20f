//! The agent's [`BackendContext`], which applies the egress policy, the secret policy and lockout
//! protection.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{net::TcpStream, sync::OwnedMutexGuard, time::timeout};
use warren_agent_records::metrics;
use warren_core::{
    config::{LoginTarget, TargetTls},
    net::destination::Target,
    secret_policy::{AuthMethod, Recipient, SecretUse},
};
use warren_net::{
    login_budget::{AttemptFailure, LoginBudget, LoginTurn},
    tls::{CertVerification, TargetTlsError, TlsFailure, TlsPeer},
};
use warren_protocols::{
    backend::{BackendContext, LoginOutcome, TlsSettings},
    backend_for,
    site_account::{ErrorCause, LoginError, Password, SecretNotAllowed, ServerError, SiteAccount},
};
use warren_secrets::{Secret, SecretChannel, SecretPurpose};

use super::{
    LoginCaller, LoginClient, LoginFailure,
    password_history::{AccountKey, LoginScope, PasswordChoice, PasswordStatus},
    password_trial::TrialAdvice,
};
use crate::CheckFailure;

/// Maximum number of rejected passwords after which a login continues: a new one, and then the
/// previous one.
const MAX_RETRIES: u32 = 2;

/// The state of one login.
#[derive(Debug)]
pub struct LoginContext {
    logins: LoginClient,
    configured: LoginTarget,
    /// The login settings in effect. They equal `configured` unless the server has redirected the
    /// login to another target.
    current: LoginTarget,
    caller: LoginCaller,
    scope: LoginScope,
    dial_timeout: Duration,
    /// The password of the current attempt, once the backend has requested it.
    password: Option<PasswordChoice>,
    retries: u32,
    /// Held from [`BackendContext::account`] until the result is recorded, if a rejection is likely
    /// or costly.
    attempt_permits: Vec<OwnedMutexGuard<()>>,
    /// The budget for handshakes that end without a verdict on the password.
    handshake: Option<(LoginBudget, LoginTurn)>,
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
        // A rejection must not hide another resource's TLS error. Where servers lock accounts, it
        // applies to every resource, and backends negotiate TLS first.
        let tls = (!backend_for(resource.protocol).servers_lock_accounts())
            .then(|| resource.login.tls.clone());
        Self {
            logins: logins.clone(),
            configured: resource.clone(),
            current: resource.clone(),
            caller,
            scope: LoginScope {
                tls,
                database: None,
            },
            dial_timeout,
            password: None,
            retries: 0,
            attempt_permits: Vec::new(),
            handshake: None,
            is_committed: AtomicBool::new(false),
        }
    }

    pub(super) const fn configured_target(&self) -> &LoginTarget {
        &self.configured
    }

    /// Fails if the password is unavailable or its policy rules out any login.
    pub(super) async fn precheck_password(&self) -> Result<Secret, LoginFailure> {
        let secret = self.load_password(false).await?;
        Ok(TargetPassword::new(secret, &self.current)?.secret)
    }

    /// Where servers block hosts, fails unless a connection could lead to a login.
    pub(super) async fn admit_connection(&mut self) -> Result<(), LoginFailure> {
        if backend_for(self.configured.protocol).servers_block_hosts() {
            let password = self.precheck_password().await?;
            self.begin_handshake(&password).await?;
            self.choose_password(false).await?;
        }
        Ok(())
    }

    /// Waits for this login's turn, unless it has done so before.
    async fn begin_handshake(&mut self, password: &Secret) -> Result<(), LoginFailure> {
        if self.handshake.is_some() {
            return Ok(());
        }
        let LoginTarget { target, login, .. } = &self.configured;
        let password = password.fingerprint();
        let ca = match &login.tls {
            TargetTls::Ca(name) => Some(self.logins.secrets.get(name).await?.fingerprint()),
            _ => None,
        };
        let budget = LoginBudget::of(target, (login.user.as_str(), password, &login.tls, ca));
        let turn = budget
            .begin()
            .await
            .map_err(LoginFailure::suspended(target))?;
        self.handshake = Some((budget, turn));
        Ok(())
    }

    /// Charges a handshake that has ended in `error`, if the server counts it.
    fn charge_handshake(&self, budget: &LoginBudget, error: &LoginError) {
        if !self.is_committed.load(Relaxed) {
            return;
        }
        match (classify_handshake_error(error), error) {
            (None, _) => return,
            // A caller can break its own handshake, which must not suspend the others.
            (Some(AttemptFailure::Abandoned), _) if !self.caller.name.is_empty() => return,
            (Some(failure), LoginError::NotAllowed(refusal)) => {
                // The password was not sent, so only the host can be blamed.
                if self.server_locks_accounts() {
                    return;
                }
                budget.record_failure(failure, refusal.clone())
            }
            (Some(failure), _) => budget.record_failure(failure, error.to_string()),
        };
    }

    fn password_budget(&self, password: &Secret) -> LoginBudget {
        let user = self.configured.login.user.as_str();
        LoginBudget::of(
            &self.configured.target,
            (user, password.fingerprint(), &self.scope),
        )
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
        let _permits = std::mem::take(&mut self.attempt_permits);
        if let Ok(outcome @ LoginOutcome::Pending(_)) = result {
            return Ok(Ok(outcome));
        }
        let handshake = self.handshake.take();
        match (&handshake, &result) {
            (Some((budget, _)), Ok(_) | Err(LoginError::NotWritable)) => budget.record_success(),
            (Some((budget, _)), Err(error)) => self.charge_handshake(budget, error),
            (None, _) => {}
        }
        let error = match result {
            Ok(outcome) => {
                self.record_accepted();
                return Ok(Ok(outcome));
            }
            Err(error) => error,
        };
        let target = self.current.target.to_string();
        Err(match error {
            LoginError::Server(error) if error.cause == ErrorCause::Password => {
                self.record_rejected(error)
            }
            LoginError::Server(error) => return Ok(Err(error)),
            LoginError::NotAllowed(refusal) => refusal.into(),
            LoginError::NotWritable => {
                self.record_accepted();
                LoginFailure::Check {
                    target: self.current.target.clone(),
                    source: CheckFailure::NotWritable,
                }
            }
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
        })
    }

    /// Returns the failure for a server that has rejected the site's account.
    pub(super) fn login_rejected_failure(&self, error: ServerError) -> LoginFailure {
        self.rejection_of(self.password.as_ref().map(|choice| &choice.password), error)
    }

    fn rejection_of(&self, password: Option<&Secret>, error: ServerError) -> LoginFailure {
        let target = self.configured.target.to_string();
        LoginFailure::Rejected {
            target,
            user: self.user(password),
            error: Box::new(error),
        }
    }

    fn record_accepted(&self) {
        let Some(PasswordChoice { password, status }) = self.password.clone() else {
            return;
        };
        if status == PasswordStatus::Previous {
            metrics::count_previous_secret_use(password.name());
        }
        self.password_budget(&password).record_success();
        self.logins
            .passwords
            .lock()
            .record_accepted(self.account_key(), password);
    }

    fn record_rejected(&self, error: ServerError) -> LoginFailure {
        if let Some(PasswordChoice { password, .. }) = self.password.clone() {
            // A directory may lock the account after a few failures, however far apart they are.
            let retry_at = (!self.server_locks_accounts()).then(|| {
                let budget = self.password_budget(&password);
                let suspension = budget.record_failure(AttemptFailure::Rejected, error.to_string());
                Instant::now() + suspension
            });
            self.logins.passwords.lock().record_rejected(
                self.account_key(),
                self.scope.clone(),
                password,
                error.clone(),
                retry_at,
            );
        }
        self.login_rejected_failure(error)
    }

    /// Records a rejected password. If there is another one to try, connects to the configured
    /// target again.
    pub(super) async fn retry_with_other_password(
        &mut self,
        error: ServerError,
    ) -> Result<TcpStream, LoginFailure> {
        let failure = self.record_rejected(error);
        self.password = None;
        self.attempt_permits.clear();
        self.retries += 1;
        if self.retries > MAX_RETRIES {
            return Err(failure);
        }
        let PasswordChoice { password, status } = self.choose_password(true).await?;
        self.current.target = self.configured.target.clone();
        if status == PasswordStatus::Previous {
            let secret = password.name();
            let target = &self.current.target;
            tracing::warn!(%secret, %target, "new secret rejected, using its previous value");
        }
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

    /// Chooses the password for the next attempt. Bypasses the secret's cache if it leaves nothing
    /// to try.
    async fn choose_password(
        &self,
        mut bypass_cache: bool,
    ) -> Result<PasswordChoice, LoginFailure> {
        loop {
            let current = self.load_password(bypass_cache).await?;
            match self.choose_current_or_previous(&current) {
                Err(_) if !bypass_cache => bypass_cache = true,
                result => return result,
            }
        }
    }

    fn choose_current_or_previous(&self, current: &Secret) -> Result<PasswordChoice, LoginFailure> {
        let account = self.account_key();
        let choice =
            self.logins
                .passwords
                .lock()
                .choose(&account, &self.scope, current, Instant::now());
        let choice = choice.map_err(|error| self.rejection_of(Some(current), error))?;
        if choice.status != PasswordStatus::Unconfirmed || !self.server_locks_accounts() {
            return Ok(choice);
        }
        let previous = self
            .logins
            .passwords
            .lock()
            .previous(&account, current)
            .cloned();
        match (
            self.logins.advise_on_password(&self.configured, current),
            previous,
        ) {
            // A caller does not wait for another agent's turn. Health checks have done so before
            // they connect.
            (TrialAdvice::Try, _) | (TrialAdvice::Wait { .. }, None) => Ok(choice),
            (_, Some(password)) => Ok(PasswordChoice {
                password,
                status: PasswordStatus::Previous,
            }),
            (TrialAdvice::Withhold { place }, None) => Err(LoginFailure::Withheld {
                target: account.target,
                user: self.user(Some(current)),
                place,
            }),
        }
    }

    /// Chooses the password, after waiting for the account's other attempts if they could change
    /// the choice.
    async fn begin_attempt(&mut self) -> Result<PasswordChoice, LoginFailure> {
        let current = self.load_password(false).await?;
        self.begin_handshake(&current).await?;
        // A recent success is no exemption from a lockout: the server's password can change at any
        // time.
        let locks_accounts = self.server_locks_accounts();
        let is_exclusive =
            |choice: &PasswordChoice| locks_accounts || choice.status != PasswordStatus::Accepted;
        let choice = match self.choose_current_or_previous(&current) {
            Ok(choice) => choice,
            Err(_) => self.choose_password(true).await?,
        };
        if !is_exclusive(&choice) {
            return Ok(choice);
        }
        let account = self.account_key();
        let mut permits = vec![self.lock_attempts(&account).await?];
        let mut choice = self.choose_password(false).await?;
        if locks_accounts && choice.status == PasswordStatus::Unconfirmed {
            permits.push(
                self.lock_attempts(&AccountKey::for_all_targets(&account.user))
                    .await?,
            );
            choice = self.choose_password(false).await?;
        }
        if is_exclusive(&choice) {
            self.attempt_permits = permits;
        }
        // A directory that is slow to reject a password counts it all the same.
        if locks_accounts && choice.status == PasswordStatus::Unconfirmed {
            self.is_committed.store(true, Relaxed);
        }
        Ok(choice)
    }

    async fn lock_attempts(
        &self,
        account: &AccountKey,
    ) -> Result<OwnedMutexGuard<()>, LoginFailure> {
        let lock = self.logins.passwords.lock().attempt_lock(account);
        let timed_out = |_| LoginFailure::Timeout {
            target: self.current.target.to_string(),
            after: self.dial_timeout,
        };
        timeout(self.dial_timeout, lock.lock_owned())
            .await
            .map_err(timed_out)
    }

    async fn load_password(&self, bypass_cache: bool) -> Result<Secret, LoginFailure> {
        let name = &self.configured.login.password;
        Ok(match bypass_cache {
            true => self.logins.secrets.refresh(name).await?,
            false => self.logins.secrets.get(name).await?,
        })
    }

    /// Returns the username to log in with: the one that came with the password, such as a dynamic
    /// Vault user, or else the one configured on the resource.
    fn user(&self, password: Option<&Secret>) -> String {
        let user = password.and_then(Secret::user);
        user.unwrap_or(self.configured.login.user.as_str())
            .to_owned()
    }

    fn account_key(&self) -> AccountKey {
        let user = self.configured.login.user.as_str().to_owned();
        AccountKey {
            target: self.configured.target.to_string(),
            user,
        }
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
        if !database.is_empty() && database != default.as_bytes() {
            let mut hasher = DefaultHasher::new();
            database.hash(&mut hasher);
            self.scope.database = Some(hasher.finish());
        }
    }

    async fn account(&mut self) -> Result<SiteAccount, LoginError> {
        // An attempt keeps its password across a redirect.
        let choice = match self.password.clone() {
            Some(choice) => choice,
            None => self.begin_attempt().await?,
        };
        let secret = self.password.insert(choice).password.clone();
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

    fn is_read_only(&self) -> bool {
        self.password
            .as_ref()
            .is_none_or(|choice| choice.password.limits().read_only)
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
}

/// Returns `None` if the server has answered the login, or the error is the agent's own.
const fn classify_handshake_error(error: &LoginError) -> Option<AttemptFailure> {
    match error {
        LoginError::Server(_) | LoginError::Context(_) | LoginError::Other(_) => None,
        LoginError::Tls(error) | LoginError::OptionalTls(error) => match error {
            TargetTlsError::Handshake(
                TlsFailure::Closed | TlsFailure::NotTls | TlsFailure::Other(_),
            ) => Some(AttemptFailure::Abandoned),
            _ => Some(AttemptFailure::Incompatible),
        },
        LoginError::TlsUnsupported
        | LoginError::NotAllowed(_)
        | LoginError::UnsupportedMethod(_) => Some(AttemptFailure::Incompatible),
        _ => Some(AttemptFailure::Abandoned),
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
