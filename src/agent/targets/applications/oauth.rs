//! Fetches and caches OAuth access tokens with the client credentials grant (RFC 6749, section
//! 4.4).
//!
//! A token is used for 90% of its lifetime, or until the application rejects it. Concurrent
//! requests for the same account share one fetch.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::{BodyExt, Limited};
use hyper::{Request, Response, StatusCode, body::Incoming, header};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use warren_core::{config::OAuthConfig, id::Name};
use warren_secrets::Secret;
use zeroize::Zeroizing;

use super::{UpstreamConnection, full_body};

/// Maximum size of a token endpoint's response, in bytes.
const MAX_RESPONSE_LEN: usize = 64 << 10;
/// The part of its lifetime for which a token is used, so that it does not expire on the way.
const CACHED_FRACTION: f64 = 0.9;
/// How long a token is cached if the response has no `expires_in`.
const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// Minimum time that a token is cached, even if the application rejects it.
const MIN_TTL: Duration = Duration::from_secs(5);
/// How long a client error is cached, unless it counts as a failed login.
const REJECTION_TTL: Duration = Duration::from_secs(30);
/// The error codes of RFC 6749, section 5.2. Any other text from the server may quote the client
/// secret.
const ERROR_CODES: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// A cache of OAuth access tokens, one for each account. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct AccessTokenCache(Arc<Mutex<BTreeMap<TokenKey, Arc<TokenSlot>>>>);

/// The settings that identify an OAuth account.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TokenKey {
    client_secret: Name,
    token_url: String,
    client_id: String,
    /// Empty if no scope is requested.
    scope: String,
}

/// The cached token of one OAuth account. The mutex is held while a new token is fetched.
pub(super) type TokenSlot = tokio::sync::Mutex<Option<CachedToken>>;

#[derive(Debug)]
pub(super) struct CachedToken {
    /// The token, or the endpoint's rejection.
    pub(super) result: Result<Secret, OAuthTokenError>,
    /// The value that the client secret had when the token was requested. If its value or policy
    /// changes, the cached result is not used.
    pub(super) secret: Secret,
    fetched_at: Instant,
    expires_at: Instant,
}

/// The relevant fields of a token response (RFC 6749, sections 5.1 and 5.2).
#[derive(Deserialize)]
struct TokenResponse {
    access_token: Option<String>,
    /// The token's lifetime in seconds. Some servers send it as a string.
    expires_in: Option<Value>,
    error: Option<String>,
}

/// A token endpoint's answer, which may be cached.
enum TokenReply {
    Issued {
        token: Secret,
        ttl: Duration,
    },
    /// A client error that is not about the client's credentials.
    Rejected(String),
    /// The client has failed to authenticate.
    InvalidClient(String),
}

/// Why the token endpoint issued no token.
#[derive(Debug, Clone, Error)]
pub(super) enum OAuthTokenError {
    #[error("{0}")]
    Transport(String),
    #[error("the OAuth token endpoint returned {0} with an invalid JSON body")]
    InvalidBody(StatusCode),
    #[error("{0}")]
    Rejected(String),
    /// The client has failed to authenticate.
    #[error("{0}")]
    InvalidClient(String),
}

impl OAuthTokenError {
    fn transport(error: impl std::fmt::Display) -> Self {
        Self::Transport(error.to_string())
    }
}

impl AccessTokenCache {
    pub(super) fn slot(&self, account: &OAuthConfig) -> Arc<TokenSlot> {
        let mut slots = self.0.lock();
        // Drop the slots of accounts that are no longer used.
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot.try_lock().map_or(true, |cached| {
                    cached.as_ref().is_some_and(CachedToken::is_unexpired)
                })
        });
        slots.entry(cache_key(account)).or_default().clone()
    }

    /// Forgets the tokens of every client secret for which `exists` returns false.
    pub(super) fn retain_secrets(&self, exists: impl Fn(&Name) -> bool) {
        self.0.lock().retain(|key, _| exists(&key.client_secret));
    }

    /// Drops a token that the application has rejected, unless it is very recent. Otherwise callers
    /// could force a fetch with every request for a forbidden URL.
    pub(super) fn invalidate_unless_recent(&self, account: &OAuthConfig) {
        let slot = self.slot(account);
        if let Ok(mut cached) = slot.try_lock()
            && let Some(cached) = cached
                .as_mut()
                .filter(|cached| cached.fetched_at.elapsed() > MIN_TTL)
        {
            cached.expires_at = Instant::now();
        }
    }
}

fn cache_key(account: &OAuthConfig) -> TokenKey {
    let scope = account
        .scope
        .as_ref()
        .map(|scope| scope.as_str())
        .unwrap_or_default();

    TokenKey {
        client_secret: account.client_secret.clone(),
        token_url: account.token_url.to_string(),
        client_id: account.client_id.as_str().to_owned(),
        scope: scope.to_owned(),
    }
}

impl CachedToken {
    fn is_unexpired(&self) -> bool {
        Instant::now() < self.expires_at
    }

    /// Returns whether this result is unexpired and was obtained with `secret`.
    pub(super) fn is_valid_for(&self, secret: &Secret) -> bool {
        self.is_unexpired() && self.secret == *secret
    }
}

/// Requests an access token from the token endpoint. `released` holds the bytes of the client
/// secret `secret`.
///
/// If the endpoint rejects the client, the rejection is returned inside `Ok` so that it can be
/// cached. Transport and server errors are returned as `Err`.
pub(super) async fn fetch_token(
    mut connection: UpstreamConnection,
    account: &OAuthConfig,
    secret: &Secret,
    released: &[u8],
) -> Result<CachedToken, OAuthTokenError> {
    let login = Zeroizing::new(format!(
        "{}:{}",
        *url_encode(account.client_id.as_str().as_bytes()),
        *url_encode(released)
    ));
    let login = Zeroizing::new(format!(
        "Basic {}",
        BASE64_STANDARD.encode(login.as_bytes())
    ));

    let mut form = "grant_type=client_credentials".to_owned();
    if let Some(scope) = &account.scope {
        form = format!("{form}&scope={}", *url_encode(scope.as_str().as_bytes()));
    }

    // The authority follows the two slashes of the scheme.
    let url = account.token_url.to_string();
    let host = url.split('/').nth(2).unwrap_or_default();
    let request = Request::post(&account.token_url.path)
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, login.as_str())
        .header(header::ACCEPT, "application/json")
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(full_body(form))
        .map_err(OAuthTokenError::transport)?;

    let response = connection
        .send(request)
        .await
        .map_err(OAuthTokenError::transport)?;

    let (result, ttl) = match parse_token_response(response, secret).await? {
        TokenReply::Issued { token, ttl } => (Ok(token), ttl),
        TokenReply::Rejected(message) => (Err(OAuthTokenError::Rejected(message)), REJECTION_TTL),
        // This counts as a failed login instead of being cached.
        TokenReply::InvalidClient(message) => {
            (Err(OAuthTokenError::InvalidClient(message)), Duration::ZERO)
        }
    };

    let fetched_at = Instant::now();
    let expires_at = fetched_at.checked_add(ttl).unwrap_or(fetched_at);
    Ok(CachedToken {
        result,
        secret: secret.clone(),
        fetched_at,
        expires_at,
    })
}

fn url_encode(text: &[u8]) -> Zeroizing<String> {
    Zeroizing::new(percent_encode(text, NON_ALPHANUMERIC).to_string())
}

/// Parses the response into a token or a rejection. Any other response is an error.
async fn parse_token_response(
    response: Response<Incoming>,
    secret: &Secret,
) -> Result<TokenReply, OAuthTokenError> {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_LEN)
        .collect()
        .await;
    let body = Zeroizing::new(
        body.map_err(OAuthTokenError::transport)?
            .to_bytes()
            .to_vec(),
    );

    let Ok(TokenResponse {
        access_token,
        expires_in,
        error,
    }) = serde_json::from_slice(&body)
    else {
        let error = OAuthTokenError::InvalidBody(status);
        return match status {
            StatusCode::UNAUTHORIZED => Ok(TokenReply::InvalidClient(error.to_string())),
            _ => Err(error),
        };
    };

    if let Some(token) = access_token.map(String::into_bytes).map(Zeroizing::new)
        && status.is_success()
    {
        return Ok(TokenReply::Issued {
            token: secret.with_derived_value(token.into()),
            ttl: expires_in
                .as_ref()
                .and_then(cache_ttl)
                .unwrap_or(DEFAULT_TTL),
        });
    }

    let message = describe_token_rejection(status, error.as_deref());
    let is_invalid_client = status == StatusCode::UNAUTHORIZED
        || matches!(
            error.as_deref(),
            Some("invalid_client" | "invalid_grant" | "unauthorized_client")
        );
    if is_invalid_client {
        Ok(TokenReply::InvalidClient(message))
    } else if status.is_client_error() {
        Ok(TokenReply::Rejected(message))
    } else {
        Err(OAuthTokenError::Rejected(message))
    }
}

/// Returns how long to use a token with the lifetime `expires_in`, if that is valid.
fn cache_ttl(expires_in: &Value) -> Option<Duration> {
    let seconds: f64 = match expires_in {
        Value::String(text) => text.trim().parse().ok()?,
        value => value.as_f64()?,
    };
    Duration::try_from_secs_f64(seconds * CACHED_FRACTION).ok()
}

fn describe_token_rejection(status: StatusCode, error: Option<&str>) -> String {
    let code = ERROR_CODES.iter().find(|code| error == Some(**code));
    let code = code.map(|code| format!(": {code}")).unwrap_or_default();
    format!("the OAuth token endpoint returned {status}{code}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_standard_error_codes_are_reported() {
        let describe = |error| describe_token_rejection(StatusCode::UNAUTHORIZED, Some(error));
        assert!(describe("invalid_client").ends_with("401 Unauthorized: invalid_client"));
        assert!(describe("invalid_client hunter2").ends_with("401 Unauthorized"));
    }

    #[test]
    fn slot_of_a_deleted_secret_is_dropped() {
        let cache = AccessTokenCache::default();
        let key = TokenKey {
            client_secret: Secret::for_test("a").name().clone(),
            token_url: String::new(),
            client_id: String::new(),
            scope: String::new(),
        };
        cache.0.lock().insert(key, Arc::default());
        for exists in [true, false] {
            cache.retain_secrets(|_| exists);
            assert_eq!(cache.0.lock().len(), usize::from(exists));
        }
    }
}
