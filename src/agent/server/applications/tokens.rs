//! Fetches and caches OAuth access tokens with the client credentials grant (RFC 6749, section 4.4).
//!
//! A token is used for 90% of its lifetime, or until the application rejects it. Concurrent requests for the
//! same account share one fetch. Rejections are cached too, because many servers lock an account after
//! repeated failures.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response, StatusCode, body::Incoming, header};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use warren_core::config::OAuth;
use warren_secrets::Secret;
use zeroize::Zeroizing;

use super::Line;

/// Maximum size of a token endpoint's response, in bytes.
const ANSWER_MAX: usize = 64 << 10;
/// How long a token is cached if the response has no `expires_in`.
const USUAL_LIFE: Duration = Duration::from_secs(300);
/// Minimum time that a token is cached, even if the application rejects it.
const RESTS: Duration = Duration::from_secs(5);
/// How long a client secret is not retried after the token endpoint has rejected it.
const REFUSED_RESTS: Duration = Duration::from_secs(30);
/// The error codes of RFC 6749, section 5.2. Any other text from the server may quote the client secret.
const ERROR_CODES: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
    "unsupported_grant_type",
    "invalid_scope",
];

/// Holds one slot per OAuth account. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Tokens(Arc<Mutex<BTreeMap<String, Arc<Slot>>>>);

/// One account's cached result. It stays locked during a fetch.
pub(super) type Slot = tokio::sync::Mutex<Option<Kept>>;

pub(super) struct Kept {
    /// The token, or the endpoint's rejection.
    pub(super) answer: Result<Secret, OAuthTokenError>,
    /// The client secret that was used, so that a new value or policy takes effect at once.
    secret: Secret,
    since: Instant,
    until: Instant,
}

impl std::fmt::Debug for Kept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Kept(…)")
    }
}

/// The relevant fields of a token response (RFC 6749, sections 5.1 and 5.2).
#[derive(Deserialize)]
struct Answer {
    access_token: Option<String>,
    /// In seconds. Some servers send a string.
    expires_in: Option<Value>,
    error: Option<String>,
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
}

impl OAuthTokenError {
    fn transport(error: impl std::fmt::Display) -> Self {
        Self::Transport(error.to_string())
    }
}

impl Tokens {
    pub(super) fn slot(&self, of: &OAuth) -> Arc<Slot> {
        let mut slots = self.0.lock();
        // Drop the slots of accounts that are no longer used.
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot.try_lock().map_or(true, |kept| kept.as_ref().is_some_and(Kept::is_current))
        });
        slots.entry(key(of)).or_default().clone()
    }

    /// Drops a token that the application has rejected, unless it is very recent. Otherwise callers could
    /// force a fetch with every request for a forbidden URL.
    pub(super) fn forget(&self, of: &OAuth) {
        let slot = self.slot(of);
        if let Ok(mut kept) = slot.try_lock()
            && kept.as_ref().is_some_and(|kept| kept.since.elapsed() > RESTS)
        {
            *kept = None;
        }
    }
}

fn key(of: &OAuth) -> String {
    let scope = of.scope.as_ref().map(|scope| scope.as_str()).unwrap_or_default();
    [&of.url.to_string(), of.client.as_str(), of.secret.secret.as_str(), scope].join("\n")
}

impl Kept {
    fn is_current(&self) -> bool {
        Instant::now() < self.until
    }

    /// Returns whether this result is unexpired and was obtained with `secret`.
    pub(super) fn is_for(&self, secret: &Secret) -> bool {
        self.is_current() && self.secret == *secret
    }
}

/// Requests a token on a connection to the token endpoint. `released` is the value of `secret`. A rejection
/// of the client is a cacheable result. Transport and server errors are not.
pub(super) async fn fetch(
    mut line: Line,
    account: &OAuth,
    secret: &Secret,
    released: &[u8],
) -> Result<Kept, OAuthTokenError> {
    let encoded = |text: &[u8]| {
        let text = String::from_utf8_lossy(text);
        Zeroizing::new(utf8_percent_encode(&text, NON_ALPHANUMERIC).to_string())
    };
    let login =
        Zeroizing::new(format!("{}:{}", *encoded(account.client.as_str().as_bytes()), *encoded(released)));
    let login = Zeroizing::new(format!("Basic {}", BASE64_STANDARD.encode(login.as_bytes())));
    let mut form = "grant_type=client_credentials".to_owned();
    if let Some(scope) = &account.scope {
        form = format!("{form}&scope={}", *encoded(scope.as_str().as_bytes()));
    }
    let host = account.url.to_string();
    let host = host.split('/').nth(2).unwrap_or_default();
    let request = Request::post(&account.url.path)
        .header(header::HOST, host)
        .header(header::AUTHORIZATION, login.as_str())
        .header(header::ACCEPT, "application/json")
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(Full::new(Bytes::from(form)).map_err(|never| match never {}).boxed_unsync())
        .map_err(OAuthTokenError::transport)?;
    let response = line.send(request).await.map_err(OAuthTokenError::transport)?;
    let (answer, life) = read(response, secret).await?;
    let since = Instant::now();
    let until = since.checked_add(life).unwrap_or(since);
    Ok(Kept { answer, secret: secret.clone(), since, until })
}

/// Parses the response into a token or a rejection, and how long to cache it.
async fn read(
    response: Response<Incoming>,
    secret: &Secret,
) -> Result<(Result<Secret, OAuthTokenError>, Duration), OAuthTokenError> {
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
    let body = Zeroizing::new(body.map_err(OAuthTokenError::transport)?.to_bytes().to_vec());
    let Ok(Answer { access_token, expires_in, error }) = serde_json::from_slice(&body) else {
        return Err(OAuthTokenError::InvalidBody(status));
    };
    match access_token.map(String::into_bytes).map(Zeroizing::new).filter(|_| status.is_success()) {
        Some(token) => {
            let seconds = match &expires_in {
                Some(Value::String(text)) => text.trim().parse().ok(),
                Some(value) => value.as_f64(),
                None => None,
            };
            let life = seconds.and_then(|life: f64| Duration::try_from_secs_f64(life * 0.9).ok());
            Ok((Ok(secret.derive(token.into())), life.unwrap_or(USUAL_LIFE)))
        }
        None => {
            let told = OAuthTokenError::Rejected(describe_refusal(status, error.as_deref()));
            if status.is_client_error() { Ok((Err(told), REFUSED_RESTS)) } else { Err(told) }
        }
    }
}

fn describe_refusal(status: StatusCode, error: Option<&str>) -> String {
    let code = ERROR_CODES.iter().find(|code| error == Some(**code));
    let code = code.map(|code| format!(": {code}")).unwrap_or_default();
    format!("the OAuth token endpoint returned {status}{code}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_standard_error_codes_are_passed_on() {
        let describe = |error| describe_refusal(StatusCode::UNAUTHORIZED, Some(error));
        assert!(describe("invalid_client").ends_with("401 Unauthorized: invalid_client"));
        assert!(describe("invalid_client hunter2").ends_with("401 Unauthorized"));
    }
}
