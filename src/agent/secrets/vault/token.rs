//! Obtains and renews the agent's Vault token.

use std::{sync::Arc, time::Instant};

use serde_json::{Value, json};
use thiserror::Error;
use warren_net::logins::{
    Account, AccountKind, AccountName, FailureKind, LocalPassword, LoginSuspended, Outcome, Route,
};
use zeroize::Zeroizing;

use super::{
    client::{VaultError, VaultRequest, VaultResponse, send_request},
    renewal_schedule::{DueAction, LeaseTtl},
};
use crate::{
    config::{VaultAuthMethod, VaultConfig},
    local_sources::SourceError,
    timeouts::VaultTimeouts,
};

/// The agent could not obtain a token.
#[derive(Debug, Clone, Error)]
pub(super) enum VaultLoginError {
    #[error("the agent is shutting down")]
    ShuttingDown,
    #[error("`vault.credential` is not set")]
    NoCredential,
    #[error("failed to read `vault.credential`: {0}")]
    UnreadableCredential(SourceError),
    #[error("`vault.credential` is not valid UTF-8")]
    CredentialNotUtf8,
    #[error("the response contains no token")]
    NoTokenInResponse,
    #[error("Vault rejected a newly issued token")]
    NewTokenRejected,
    #[error(transparent)]
    Request(#[from] VaultError),
    #[error(transparent)]
    Suspended(#[from] LoginSuspended),
    #[error("Vault {0} login failed: {1}")]
    Failed(VaultAuthMethod, Box<Self>),
}

impl From<VaultLoginError> for VaultError {
    fn from(error: VaultLoginError) -> Self {
        Self::Login(error.to_string())
    }
}

/// A Vault token.
#[derive(Clone)]
pub(super) struct VaultToken {
    value: Arc<Zeroizing<String>>,
    /// Increases with each new token. Leases end with the token that created them, so a new
    /// generation requires new leases.
    pub(super) generation: u64,
    pub(super) is_from_login: bool,
    /// Whether Vault has confirmed that the token is valid. False if Vault denied the request to
    /// look the token up.
    is_confirmed: bool,
    ttl: LeaseTtl,
}

enum LoginOutcome {
    Succeeded,
    Failed(VaultLoginError),
}

/// Holds the current token. It is used behind a mutex, so concurrent requests share one login.
#[derive(Default)]
pub(super) struct TokenManager {
    token: Option<(Arc<VaultConfig>, VaultToken)>,
    last_login_at: Option<Instant>,
    /// `None` if the next login need not wait for the retry delay.
    last_outcome: Option<LoginOutcome>,
    last_generation: u64,
    /// When the last renewal failed.
    renewal_failed_at: Option<Instant>,
    /// Set at shutdown to prevent new logins.
    is_closed: bool,
    timeouts: VaultTimeouts,
}

impl TokenManager {
    /// Returns the current token, logging in if there is none.
    pub(super) async fn get_or_log_in(
        &mut self,
        config: &Arc<VaultConfig>,
    ) -> Result<VaultToken, VaultLoginError> {
        if self.is_closed {
            return Err(VaultLoginError::ShuttingDown);
        }

        let provided = match config.auth_method {
            // Read the token every time, because its provider may have replaced it.
            VaultAuthMethod::Token => Some(
                read_credential(config)
                    .await?
                    .ok_or(VaultLoginError::NoCredential)?,
            ),
            _ => None,
        };
        if let Some((token_config, token)) = &self.token
            && token_config == config
            && provided
                .as_ref()
                .is_none_or(|provided| *provided == *token.value)
        {
            return Ok(token.clone());
        }

        if provided.is_none()
            && let Some(error) = self.backoff_error()
        {
            return Err(error);
        }

        self.last_login_at = Some(Instant::now());
        self.last_generation += 1;
        let result = match provided {
            Some(text) => look_up_token(config, text, self.last_generation).await,
            None => log_in(config, self.last_generation).await,
        };

        match result {
            Ok(token) => {
                self.last_outcome = Some(LoginOutcome::Succeeded);
                self.token = Some((config.clone(), token.clone()));
                Ok(token)
            }
            Err(error) => {
                let login_error = VaultLoginError::Failed(config.auth_method, Box::new(error));
                self.last_outcome = Some(LoginOutcome::Failed(login_error.clone()));
                Err(login_error)
            }
        }
    }

    /// Returns the error to report instead of logging in, if the last login is too recent.
    fn backoff_error(&self) -> Option<VaultLoginError> {
        if self.last_login_at?.elapsed() >= self.timeouts.retry_delay {
            return None;
        }

        match self.last_outcome.as_ref()? {
            // The token from that login is already unusable.
            LoginOutcome::Succeeded => Some(VaultLoginError::NewTokenRejected),
            LoginOutcome::Failed(error) => Some(error.clone()),
        }
    }

    /// Discards the token, and lets the next request log in without a delay.
    fn discard_for_new_login(&mut self) {
        self.token = None;
        self.last_outcome = None;
    }

    /// Discards `rejected` if Vault no longer accepts it at all. A 403 for a single path does not
    /// invalidate a token.
    pub(super) async fn discard_if_invalid(&mut self, config: &VaultConfig, rejected: &VaultToken) {
        let is_current = self
            .token
            .as_ref()
            .is_some_and(|(_, token)| token.generation == rejected.generation);
        if !is_current {
            return;
        }

        let lookup = VaultRequest::get("auth/token/lookup-self");
        if rejected.send(config, &lookup).await.err() == Some(VaultError::Forbidden) {
            tracing::info!("logging in to Vault again because the agent's token was rejected");
            self.token = None;
        }
    }

    /// Renews the token when that is due. A token that cannot be renewed is discarded, so that the
    /// next request logs in.
    pub(super) async fn renew_if_due(&mut self) {
        let Some((config, token)) = &mut self.token else {
            return;
        };
        if self
            .renewal_failed_at
            .is_some_and(|failed| failed.elapsed() < self.timeouts.retry_delay)
        {
            return;
        }

        match token.ttl.due_action(Instant::now()) {
            DueAction::Wait => {}
            DueAction::Renew => {
                let body = json!({ "increment": format!("{}s", token.ttl.renewal_increment()) });
                match token
                    .send(config, &VaultRequest::post("auth/token/renew-self", body))
                    .await
                {
                    Ok(VaultResponse {
                        auth: Some(auth), ..
                    }) => {
                        token
                            .ttl
                            .record_renewal(auth.lease_duration, Instant::now());
                    }
                    // Some Vault versions report reaching the maximum TTL as a server error.
                    Ok(_)
                    | Err(
                        VaultError::Forbidden | VaultError::BadRequest(_) | VaultError::Failed(_),
                    ) => self.discard_for_new_login(),
                    // Retry until the token expires.
                    Err(error) => {
                        tracing::warn!(%error, "failed to renew Vault token, retrying");
                        self.renewal_failed_at = Some(Instant::now());
                    }
                }
            }
            // An externally provided token can be replaced only by its provider.
            DueAction::Replace if !token.is_from_login => {}
            DueAction::Replace => self.discard_for_new_login(),
        }
    }

    pub(super) fn generation(&self) -> Option<u64> {
        self.token.as_ref().map(|(_, token)| token.generation)
    }

    /// Prevents further logins, and returns the current token for revocation.
    pub(super) fn close_and_take_token(&mut self) -> Option<(Arc<VaultConfig>, VaultToken)> {
        self.is_closed = true;
        self.token.take()
    }
}

impl VaultToken {
    pub(super) async fn send(
        &self,
        config: &VaultConfig,
        request: &VaultRequest<'_>,
    ) -> Result<VaultResponse, VaultError> {
        match send_request(config, Some(&self.value), request).await {
            Err(VaultError::Forbidden) if !self.is_confirmed => Err(VaultError::ForbiddenOrExpired),
            result => result,
        }
    }
}

async fn log_in(config: &VaultConfig, generation: u64) -> Result<VaultToken, VaultLoginError> {
    let credential = read_credential(config).await?;
    let mount = config
        .auth_mount
        .clone()
        .unwrap_or_else(|| config.auth_method.to_string());
    let path = format!("auth/{mount}/login");

    // Vault locks only AppRole users. It denies a Kubernetes login whenever the API server is down.
    let response = match (config.auth_method, credential) {
        (VaultAuthMethod::AppRole, Some(secret_id)) => {
            log_in_with_secret_id(config, &path, LocalPassword(secret_id)).await?
        }
        (VaultAuthMethod::AppRole, None) => {
            let body = json!({ "role_id": config.role });
            send_request(config, None, &VaultRequest::post(&path, body)).await?
        }
        (VaultAuthMethod::Kubernetes | VaultAuthMethod::Token, jwt) => {
            let body = json!({ "role": config.role, "jwt": jwt.as_deref() });
            send_request(config, None, &VaultRequest::post(&path, body)).await?
        }
    };

    let auth = response.auth.ok_or(VaultLoginError::NoTokenInResponse)?;
    let ttl = LeaseTtl::new(auth.lease_duration, auth.renewable, Instant::now());
    Ok(VaultToken {
        value: Arc::new(Zeroizing::new(auth.client_token)),
        generation,
        is_from_login: true,
        is_confirmed: true,
        ttl,
    })
}

async fn log_in_with_secret_id(
    config: &VaultConfig,
    path: &str,
    secret_id: LocalPassword,
) -> Result<VaultResponse, VaultLoginError> {
    let account = Account::named(AccountName {
        kind: AccountKind::Vault,
        server: config.address.to_string(),
        user: json!([path, config.role]).to_string(),
        secret: None,
    });

    let send = |secret_id: LocalPassword| async move {
        let body = json!({ "role_id": config.role, "secret_id": secret_id.0.as_str() });
        let response = send_request(config, None, &VaultRequest::post(path, body)).await;
        let outcome = match &response {
            Ok(_) => Some(Outcome::Accepted),
            Err(error @ (VaultError::BadRequest(_) | VaultError::Forbidden)) => {
                Some(Outcome::Failed(FailureKind::Login, error.to_string()))
            }
            Err(_) => None,
        };
        (response, outcome)
    };
    Ok(account.log_in(secret_id, Route::DEFAULT, send).await??)
}

/// Asks Vault for the TTL of an externally provided token. If the token's policy forbids that
/// request, returns the token marked as unconfirmed.
async fn look_up_token(
    config: &VaultConfig,
    text: Zeroizing<String>,
    generation: u64,
) -> Result<VaultToken, VaultLoginError> {
    let ttl = LeaseTtl::unlimited(Instant::now());
    let mut token = VaultToken {
        value: Arc::new(text),
        generation,
        is_from_login: false,
        is_confirmed: true,
        ttl,
    };

    match token
        .send(config, &VaultRequest::get("auth/token/lookup-self"))
        .await
    {
        Ok(response) => {
            let data = response.data.unwrap_or_default();
            let seconds = data.get("ttl").and_then(Value::as_u64).unwrap_or_default();
            let is_renewable = data
                .get("renewable")
                .and_then(Value::as_bool)
                .unwrap_or_default();
            token.ttl = LeaseTtl::new(seconds, is_renewable, Instant::now());
        }
        Err(VaultError::Forbidden) => token.is_confirmed = false,
        Err(error) => return Err(error.into()),
    }

    Ok(token)
}

async fn read_credential(
    config: &VaultConfig,
) -> Result<Option<Zeroizing<String>>, VaultLoginError> {
    let Some(source) = &config.credential else {
        return Ok(None);
    };
    let bytes = source
        .read()
        .await
        .map_err(VaultLoginError::UnreadableCredential)?;
    let text = std::str::from_utf8(&bytes).map_err(|_| VaultLoginError::CredentialNotUtf8)?;
    Ok(Some(Zeroizing::new(text.to_owned())))
}
