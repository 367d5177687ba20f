//! Obtains and renews the agent's Vault token.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use thiserror::Error;
use zeroize::Zeroizing;

use super::{
    client::{Answer, AskError, Question, ask},
    lease::{Due, Life},
};
use crate::{
    config::{Method, VaultAccess},
    source::SourceError,
};

/// Delay before logging in again after a failed login, or after a new token was rejected.
const LOGIN_RESTS: Duration = Duration::from_secs(10);
/// Delay before retrying a failed renewal.
const RENEWAL_RESTS: Duration = Duration::from_secs(10);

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
    Request(#[from] AskError),
    #[error("Vault {} login failed: {}", .0.as_str(), .1)]
    Failed(Method, Box<Self>),
}

impl From<VaultLoginError> for AskError {
    fn from(error: VaultLoginError) -> Self {
        Self::Login(error.to_string())
    }
}

/// A Vault token.
#[derive(Clone)]
pub(super) struct Token {
    text: Arc<Zeroizing<String>>,
    /// Increases with each new token. Leases end with the token that created them, so a new generation
    /// requires new leases.
    pub(super) number: u64,
    pub(super) is_own: bool,
    /// Whether Vault has confirmed that the token is valid. False if it denied the lookup.
    is_known: bool,
    life: Life,
}

/// Holds the current token. It is used behind a mutex, so concurrent requests share one login.
#[derive(Default)]
pub(super) struct Desk {
    token: Option<(Arc<VaultAccess>, Token)>,
    tried: Option<Instant>,
    trouble: Option<VaultLoginError>,
    count: u64,
    /// When the last renewal failed.
    failed: Option<Instant>,
    /// Set at shutdown to prevent new logins.
    is_closed: bool,
}

impl Desk {
    /// Returns the current token, logging in if there is none.
    pub(super) async fn token(&mut self, access: &Arc<VaultAccess>) -> Result<Token, VaultLoginError> {
        if self.is_closed {
            return Err(VaultLoginError::ShuttingDown);
        }
        let given = match access.method {
            // Read the token every time, because its provider may have replaced it.
            Method::Token => Some(credential(access).await?.ok_or(VaultLoginError::NoCredential)?),
            _ => None,
        };
        if let Some((of, token)) = &self.token
            && of == access
            && given.as_ref().is_none_or(|given| *given == *token.text)
        {
            return Ok(token.clone());
        }
        let rests = self.tried.is_some_and(|tried| tried.elapsed() < LOGIN_RESTS);
        if let (true, None, Some(trouble)) = (rests, &given, &self.trouble) {
            return Err(trouble.clone());
        }
        self.tried = Some(Instant::now());
        self.count += 1;
        let made = match given {
            Some(text) => look_up(access, text, self.count).await,
            None => log_in(access, self.count).await,
        };
        match made {
            Ok(token) => {
                // Returned during the retry delay if this token is rejected immediately.
                self.trouble = Some(VaultLoginError::NewTokenRejected);
                self.token = Some((access.clone(), token.clone()));
                Ok(token)
            }
            Err(error) => {
                let told = VaultLoginError::Failed(access.method, Box::new(error));
                self.trouble = Some(told.clone());
                Err(told)
            }
        }
    }

    /// Discards `rejected` if Vault no longer accepts it at all. A 403 for a single path does not invalidate
    /// a token.
    pub(super) async fn check(&mut self, access: &VaultAccess, refused: &Token) {
        let is_refused = || {
            let asking = Question::read("auth/token/lookup-self");
            async move { refused.ask(access, &asking).await.err() == Some(AskError::Forbidden) }
        };
        let is_current = self.token.as_ref().is_some_and(|(_, token)| token.number == refused.number);
        if is_current && is_refused().await {
            tracing::info!("logging in to Vault again because the agent's token was rejected");
            self.token = None;
        }
    }

    /// Renews the token when that is due. A token that cannot be renewed is discarded, so that the next
    /// request logs in.
    pub(super) async fn keep_up(&mut self) {
        let Some((access, token)) = &mut self.token else { return };
        if self.failed.is_some_and(|failed| failed.elapsed() < RENEWAL_RESTS) {
            return;
        }
        match token.life.due(Instant::now()) {
            Due::Nothing => {}
            Due::Renewal => {
                let body = json!({ "increment": format!("{}s", token.life.seconds()) });
                match token.ask(access, &Question::write("auth/token/renew-self", body)).await {
                    Ok(Answer { auth: Some(auth), .. }) => {
                        token.life.renewed(auth.lease_duration, Instant::now());
                    }
                    // Some Vault versions report reaching the maximum TTL as a server error.
                    Ok(_) | Err(AskError::Forbidden | AskError::Invalid(_) | AskError::Refused(_)) => {
                        (self.token, self.trouble) = (None, None);
                    }
                    // Retry until the token expires.
                    Err(error) => {
                        tracing::warn!(%error, "failed to renew Vault token, retrying");
                        self.failed = Some(Instant::now());
                    }
                }
            }
            // An externally provided token can be replaced only by its provider.
            Due::Another if !token.is_own => {}
            Due::Another => (self.token, self.trouble) = (None, None),
        }
    }

    pub(super) fn number(&self) -> Option<u64> {
        self.token.as_ref().map(|(_, token)| token.number)
    }

    /// Prevents further logins, and returns the current token for revocation.
    pub(super) fn close(&mut self) -> Option<(Arc<VaultAccess>, Token)> {
        self.is_closed = true;
        self.token.take()
    }
}

impl Token {
    pub(super) async fn ask(
        &self,
        access: &VaultAccess,
        question: &Question<'_>,
    ) -> Result<Answer, AskError> {
        match ask(access, Some(&self.text), question).await {
            Err(AskError::Forbidden) if !self.is_known => Err(AskError::Unknown),
            asked => asked,
        }
    }
}

impl std::fmt::Debug for Desk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Desk").finish_non_exhaustive()
    }
}

async fn log_in(access: &VaultAccess, number: u64) -> Result<Token, VaultLoginError> {
    let credential = credential(access).await?;
    let credential = credential.as_ref().map(|text| text.as_str());
    let body = match access.method {
        Method::AppRole => json!({ "role_id": access.role, "secret_id": credential }),
        Method::Kubernetes | Method::Token => json!({ "role": access.role, "jwt": credential }),
    };
    let mount = access.mount.as_deref().unwrap_or(access.method.as_str());
    let path = format!("auth/{mount}/login");
    let answer = ask(access, None, &Question::write(&path, body)).await?;
    let auth = answer.auth.ok_or(VaultLoginError::NoTokenInResponse)?;
    let life = Life::new(auth.lease_duration, auth.renewable, Instant::now());
    Ok(Token {
        text: Arc::new(Zeroizing::new(auth.client_token)),
        number,
        is_own: true,
        is_known: true,
        life,
    })
}

/// Looks up the TTL of an externally provided token. Its policy may forbid the lookup.
async fn look_up(
    access: &VaultAccess,
    text: Zeroizing<String>,
    number: u64,
) -> Result<Token, VaultLoginError> {
    let life = Life::new(0, false, Instant::now());
    let mut token = Token { text: Arc::new(text), number, is_own: false, is_known: true, life };
    match token.ask(access, &Question::read("auth/token/lookup-self")).await {
        Ok(answer) => {
            let data = answer.data.unwrap_or_default();
            let seconds = data.get("ttl").and_then(Value::as_u64).unwrap_or_default();
            let is_renewable = data.get("renewable").and_then(Value::as_bool).unwrap_or_default();
            token.life = Life::new(seconds, is_renewable, Instant::now());
        }
        Err(AskError::Forbidden) => token.is_known = false,
        Err(error) => return Err(error.into()),
    }
    Ok(token)
}

async fn credential(access: &VaultAccess) -> Result<Option<Zeroizing<String>>, VaultLoginError> {
    let Some(place) = &access.credential else { return Ok(None) };
    let read = place.read().await.map_err(VaultLoginError::UnreadableCredential)?;
    let text = std::str::from_utf8(&read).map_err(|_| VaultLoginError::CredentialNotUtf8)?;
    Ok(Some(Zeroizing::new(text.to_owned())))
}
