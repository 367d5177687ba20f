//! The agent's [`BackendContext`], which applies the egress policy, the secret policy and lockout protection.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::{net::TcpStream, sync::OwnedMutexGuard};
use warren_core::{
    config::{LoginTarget, TargetTls},
    destination::Target,
    secret_policy::{AuthMethod, Recipient, SecretUse},
};
use warren_net::tls::{CertVerification, TlsPeer};
use warren_protocols::{
    backend::{BackendContext, LoginOutcome, TlsSettings},
    backend_for,
    site_account::{ErrorCause, LoginError, Password, SecretNotAllowed, ServerError, SiteAccount},
};
use warren_secrets::{Secret, SecretChannel, SecretPurpose};

use super::{
    LoginClient, LoginFailure,
    rejected_passwords::{AccountKey, RETRY_DELAY},
};

/// The state of one login.
#[derive(Debug)]
pub(super) struct LoginContext {
    logins: LoginClient,
    configured: LoginTarget,
    /// The login settings in effect. They equal `configured` unless the server has redirected the login to
    /// another target.
    current: LoginTarget,
    caller: String,
    dial_timeout: Duration,
    /// The password that was most recently used in this login.
    password: Option<Secret>,
    /// If the server locks accounts, held from [`BackendContext::account`] until the result is recorded.
    attempt_permit: Option<OwnedMutexGuard<()>>,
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
        caller: &str,
        dial_timeout: Duration,
    ) -> Self {
        Self {
            logins: logins.clone(),
            configured: resource.clone(),
            current: resource.clone(),
            caller: caller.to_owned(),
            dial_timeout,
            password: None,
            attempt_permit: None,
        }
    }

    pub(super) const fn configured_target(&self) -> &LoginTarget {
        &self.configured
    }

    /// Fails if the password is unavailable or its policy rules out any login.
    pub(super) async fn precheck_password(&self) -> Result<(), LoginFailure> {
        let secret = self.load_password(false).await?;
        TargetPassword::new(secret, &self.current)?;
        Ok(())
    }

    fn server_locks_accounts(&self) -> bool {
        backend_for(self.configured.protocol).servers_lock_accounts()
    }

    /// Records a rejected password, lets the account's next login proceed, and classifies the login's error.
    /// The inner error is a server error to pass on to the client. The outer error is a failure at the site,
    /// such as a rejected password.
    pub(super) fn record_and_classify_result(
        &mut self,
        result: Result<LoginOutcome, LoginError>,
    ) -> Result<Result<LoginOutcome, ServerError>, LoginFailure> {
        let _permit = self.attempt_permit.take();
        let passwords = &self.logins.rejected_passwords;
        let error = match result {
            Ok(outcome) => return Ok(Ok(outcome)),
            Err(error) => error,
        };
        let target = self.current.target.to_string();
        Err(match error {
            LoginError::Server(error) if error.cause == ErrorCause::Password => {
                if let Some(password) = self.password.clone() {
                    let retry_at = (!self.server_locks_accounts()).then(|| Instant::now() + RETRY_DELAY);
                    passwords.record_rejected(self.account_key(), password, error.clone(), retry_at);
                }
                self.login_rejected_failure(error)
            }
            LoginError::Server(error) => return Ok(Err(error)),
            LoginError::NotAllowed(refusal) => refusal.into(),
            LoginError::InvalidPreface(reason) => LoginFailure::InvalidPreface(reason),
            LoginError::Timeout(after) => LoginFailure::Timeout { target, after },
            LoginError::Context(error) => match error.downcast::<LoginFailure>() {
                Ok(failure) => *failure,
                Err(error) => LoginFailure::Login { target, source: LoginError::Context(error) },
            },
            source => LoginFailure::Login { target, source },
        })
    }

    /// Returns the failure for a server that has rejected the site's account.
    pub(super) fn login_rejected_failure(&self, error: ServerError) -> LoginFailure {
        let target = self.configured.target.to_string();
        LoginFailure::Rejected { target, user: self.user(), error: Box::new(error) }
    }

    /// Reloads the password, and returns whether it differs from the one that the backend was given.
    pub(super) async fn has_new_password(&self) -> Result<bool, LoginFailure> {
        Ok(Some(self.load_password(true).await?) != self.password)
    }

    /// Connects to the configured target for another attempt.
    pub(super) async fn reconnect_for_retry(&mut self) -> Result<TcpStream, LoginFailure> {
        self.current.target = self.configured.target.clone();
        self.password = None;
        Ok(self.logins.targets.dial(&self.current.target, self.dial_timeout).await?)
    }

    async fn load_password(&self, bypass_cache: bool) -> Result<Secret, LoginFailure> {
        Ok(self.logins.secrets.get(&self.configured.login.password.secret, bypass_cache).await?)
    }

    /// Returns the username to log in with: the one that came with the password, such as a dynamic Vault
    /// user, or else the one configured on the resource.
    fn user(&self) -> String {
        let user = self.password.as_ref().and_then(Secret::user);
        user.unwrap_or(self.configured.login.user.as_str()).to_owned()
    }

    fn account_key(&self) -> AccountKey {
        let user = self.configured.login.user.as_str().to_owned();
        AccountKey { target: self.configured.target.to_string(), user }
    }
}

#[async_trait]
impl BackendContext for LoginContext {
    fn resource(&self) -> &LoginTarget {
        &self.current
    }

    async fn connect(&mut self, target: Target) -> Result<TcpStream, LoginError> {
        let socket =
            self.logins.targets.dial(&target, self.dial_timeout).await.map_err(LoginFailure::from)?;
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
                let roots = self.logins.secrets.get(secret, false).await.map_err(LoginFailure::from)?;
                (roots.release_as_ca_bundle(&self.current.target)?, true)
            }
        };
        Ok(TlsSettings { verification: Some(verification), required })
    }

    async fn account(&mut self) -> Result<SiteAccount, LoginError> {
        if self.server_locks_accounts() && self.attempt_permit.is_none() {
            let lock = self.logins.rejected_passwords.attempt_lock(&self.account_key());
            self.attempt_permit = Some(lock.lock_owned().await);
        }
        let mut secret = self.load_password(false).await?;
        let is_first_use = self.password.replace(secret.clone()).is_none();
        if is_first_use
            && let Some(error) =
                self.logins.rejected_passwords.cached_rejection(&self.account_key(), &secret, Instant::now())
        {
            // The password may have been changed a moment ago.
            let reloaded = self.load_password(true).await?;
            if reloaded == secret {
                return Err(self.login_rejected_failure(error).into());
            }
            secret = reloaded;
            self.password = Some(secret.clone());
        }
        Ok(SiteAccount {
            user: self.user(),
            password: Box::new(TargetPassword::new(secret, &self.current)?),
            database: self.current.login.database.as_ref().map(|database| database.as_str().to_owned()),
            caller: self.caller.clone(),
        })
    }

    fn record_greeting(&self, greeting: Bytes) {
        self.logins.greetings.insert(&self.configured.target, greeting);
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
    /// Pairs `secret` with the resource's target. Fails if the secret's policy forbids even the protocol's
    /// safest authentication method.
    fn new(secret: Secret, resource: &LoginTarget) -> Result<Self, SecretNotAllowed> {
        let password = Self { secret, target: resource.target.clone() };
        let method = backend_for(resource.protocol).safest_auth_method();
        password.secret.precheck_policy(&password.purpose(method), resource.login.tls != TargetTls::Off)?;
        Ok(password)
    }

    /// Describes sending the password to the target with `method`, for checking against the secret's policy.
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
    fn release(&self, method: AuthMethod, peer: Option<&TlsPeer>) -> Result<&[u8], SecretNotAllowed> {
        self.secret.release(&self.purpose(method), SecretChannel::for_connection(peer, self.target.host()))
    }
}
