//! Access tokens that the site's login server gives for applications.
//!
//! The agent keeps a token until a tenth of its life is left, or until the application refuses it. While the agent fetches one, other
//! requests for the same account wait. The agent also keeps a refusal for a while: many servers lock an account that tries too often.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response, StatusCode, body::Incoming, header};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use warren_core::config::OAuth;
use warren_secrets::Secret;
use zeroize::Zeroizing;

use super::Line;

/// Longest answer of a login server, in bytes.
const ANSWER_MAX: usize = 64 << 10;
/// The life of a token whose server does not say how long it is good.
const USUAL_LIFE: Duration = Duration::from_secs(300);
/// How long a token is used whatever an application says.
const RESTS: Duration = Duration::from_secs(5);
/// How long the agent does not show a secret again that the login server has refused.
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

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Tokens(Arc<Mutex<BTreeMap<String, Arc<Slot>>>>);

/// The token of one account.
pub(super) type Slot = tokio::sync::Mutex<Option<Kept>>;

pub(super) struct Kept {
    /// The token, or why the server gave none.
    pub(super) answer: Result<Secret, String>,
    /// Another value or policy takes effect at once.
    secret: Secret,
    since: Instant,
    until: Instant,
}

impl std::fmt::Debug for Kept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Kept(…)")
    }
}

/// What a login server answers. Its other fields do not matter here.
#[derive(Deserialize)]
struct Answer {
    access_token: Option<String>,
    /// Seconds. Some servers write them as a text.
    expires_in: Option<Value>,
    error: Option<String>,
}

impl Tokens {
    pub(super) fn slot(&self, of: &OAuth) -> Arc<Slot> {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Accounts that no resource names any more.
        slots.retain(|_, slot| {
            Arc::strong_count(slot) > 1
                || slot.try_lock().map_or(true, |kept| kept.as_ref().is_some_and(Kept::is_current))
        });
        slots.entry(key(of)).or_default().clone()
    }

    /// Drops a token that an application has refused. One that was fetched a moment ago stays: callers can ask for what is refused to
    /// everybody, as often as they like.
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

    /// Whether the answer counts for this secret.
    pub(super) fn is_for(&self, secret: &Secret) -> bool {
        self.is_current() && self.secret == *secret
    }
}

/// Asks a login server for a token, on a connection to it. An error is one of the way, and not the server's answer.
/// `released` is the value of `secret`.
pub(super) async fn fetch(
    mut line: Line,
    account: &OAuth,
    secret: &Secret,
    released: &[u8],
) -> Result<Kept, String> {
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
        .map_err(|error| error.to_string())?;
    let response = line.send(request).await.map_err(|error| error.to_string())?;
    let (answer, life) = read(response, secret).await?;
    let since = Instant::now();
    let until = since.checked_add(life).unwrap_or(since);
    Ok(Kept { answer, secret: secret.clone(), since, until })
}

/// The server's answer, and how long it counts.
async fn read(
    response: Response<Incoming>,
    secret: &Secret,
) -> Result<(Result<Secret, String>, Duration), String> {
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
    let body = Zeroizing::new(body.map_err(|error| error.to_string())?.to_bytes().to_vec());
    let Ok(Answer { access_token, expires_in, error }) = serde_json::from_slice(&body) else {
        return Err(format!("the OAuth token endpoint returned {status} with an invalid JSON body"));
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
            let told = describe_refusal(status, error.as_deref());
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
