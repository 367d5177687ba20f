//! Sends one request to the Vault HTTP API, and interprets the response.

use std::{collections::BTreeMap, time::Duration};

use hyper::{
    HeaderMap, Method, Request, StatusCode,
    header::{self, HeaderValue},
};
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;
use tokio::time::timeout;
use warren_core::{destination::Target, text};
use warren_net::http_client::{self, HttpError, HttpResponse, ProxySelection, ServerTrust};
use zeroize::Zeroizing;

use crate::config::{VaultAccess, VaultUrl};

/// Maximum size of a response body, in bytes.
const ANSWER_MAX: usize = 1 << 20;
/// Timeout for a request. It is long because Vault may have to create a database user.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Maximum number of redirects. A standby redirects to the active server, which may itself have changed.
const REDIRECTS_MAX: usize = 3;
/// Maximum length of a message from Vault, in characters. Longer ones are truncated.
const TOLD_MAX: usize = 300;
/// The only phrases from an auth method's or secrets engine's error that are passed on. Other text may quote
/// a credential: the database engine, for example, relays SQL errors that contain the new password.
const KNOWN_ERRORS: [&str; 11] = [
    "invalid role or secret ID",
    "invalid role ID",
    "invalid role name",
    "invalid secret ID",
    "missing role_id",
    "missing secret_id",
    "missing client token",
    "unknown role",
    "lease not found",
    "failed to execute query",
    "connection refused",
];

/// A request to Vault failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum AskError {
    #[error(transparent)]
    Http(HttpError),
    #[error("{0}; if Vault uses a private CA, set `vault.ca`")]
    Tls(HttpError),
    #[error("request to {0} timed out after {timeout}", timeout = text::duration(ANSWER_WITHIN))]
    Late(Target),
    #[error(
        "{at} redirected to `{to}`, which either is not a valid Vault address or uses a different URL scheme"
    )]
    Elsewhere { at: Target, to: String },
    #[error("Vault is sealed or unavailable: {0}")]
    Sealed(String),
    #[error("permission denied; check that the agent's Vault policy allows this path")]
    Forbidden,
    #[error(
        "permission denied; either the agent's Vault token has expired or the token's policy does not allow access to this path"
    )]
    Unknown,
    /// Holds Vault's explanation with a leading `: `, or an empty string.
    #[error("no secret found at this path{0}")]
    Missing(String),
    /// Vault returned 400, for example for a lease that has expired.
    #[error("Vault rejected the request: {0}")]
    Invalid(String),
    #[error("Vault request failed: {0}")]
    Refused(String),
    #[error("invalid response from Vault")]
    Unreadable,
    /// The agent could not obtain a token.
    #[error("{0}")]
    Login(String),
}

impl From<HttpError> for AskError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Tls { .. } | HttpError::NoRoots => Self::Tls(error),
            _ => Self::Http(error),
        }
    }
}

/// A Vault API request. `path` is relative to `/v1/`.
#[derive(Debug)]
pub(super) struct Question<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    pub(super) body: Value,
}

/// The fields of a Vault response that the agent uses.
#[derive(Default, Deserialize)]
pub(super) struct Answer {
    #[serde(default)]
    pub(super) lease_id: String,
    /// In seconds.
    #[serde(default)]
    pub(super) lease_duration: u64,
    #[serde(default)]
    pub(super) renewable: bool,
    pub(super) data: Option<BTreeMap<String, Value>>,
    pub(super) auth: Option<Auth>,
    errors: Option<Vec<String>>,
    warnings: Option<Vec<String>>,
}

/// The token that a login or renewal returned.
#[derive(Deserialize)]
pub(super) struct Auth {
    pub(super) client_token: String,
    /// In seconds. Zero if the token never expires.
    #[serde(default)]
    pub(super) lease_duration: u64,
    #[serde(default)]
    pub(super) renewable: bool,
}

impl<'a> Question<'a> {
    pub(super) const fn read(path: &'a str) -> Self {
        Self { method: Method::GET, path, body: Value::Null }
    }

    pub(super) const fn write(path: &'a str, body: Value) -> Self {
        Self { method: Method::POST, path, body }
    }
}

/// Sends a request, following redirects from a standby to the active server.
pub(super) async fn ask(
    access: &VaultAccess,
    token: Option<&str>,
    question: &Question<'_>,
) -> Result<Answer, AskError> {
    let mut at = access.address.clone();
    let asking = async {
        for _ in 0..=REDIRECTS_MAX {
            let response = send(access, &at, token, question).await?;
            if !response.status().is_redirection() {
                let status = response.status();
                return judge(status, &Zeroizing::new(response.read_body(ANSWER_MAX).await?));
            }
            at = moved(&at, response.headers())?;
        }
        Err(AskError::Refused("too many redirects".to_owned()))
    };
    let asked = timeout(ANSWER_WITHIN, asking).await;
    asked.unwrap_or_else(|_| Err(AskError::Late(access.address.target.clone())))
}

async fn send(
    access: &VaultAccess,
    at: &VaultUrl,
    token: Option<&str>,
    question: &Question<'_>,
) -> Result<HttpResponse, AskError> {
    let body = match &question.body {
        Value::Null => Vec::new(),
        body => body.to_string().into_bytes(),
    };
    let mut request = Request::builder()
        .method(question.method.clone())
        .uri(format!("{at}/v1/{}", question.path))
        .header(header::CONTENT_TYPE, "application/json")
        // Vault Agent and Vault Proxy can be configured to require this header.
        .header("X-Vault-Request", "true");
    if let Some(namespace) = &access.namespace {
        request = request.header("X-Vault-Namespace", namespace);
    }
    if let Some(token) = token {
        let unfit = |_| AskError::Refused("the token is not a valid HTTP header value".to_owned());
        let mut token = HeaderValue::from_str(token).map_err(unfit)?;
        token.set_sensitive(true);
        request = request.header("X-Vault-Token", token);
    }
    let proxy = access.proxy.as_ref().map_or(ProxySelection::Direct, ProxySelection::Configured);
    Ok(http_client::send(request, body, ServerTrust::CaFile(access.ca.as_deref()), proxy).await?)
}

/// Returns the server that a redirect points to. The redirect's API path is ignored, so it cannot change the
/// request.
fn moved(at: &VaultUrl, headers: &HeaderMap) -> Result<VaultUrl, AskError> {
    let to = headers.get(header::LOCATION).and_then(|to| to.to_str().ok()).unwrap_or_default();
    let place = to.split_once("/v1/").map_or(to, |(place, _)| place).parse::<VaultUrl>();
    let place = place.ok().filter(|place| place.is_tls == at.is_tls);
    place.ok_or_else(|| AskError::Elsewhere { at: at.target.clone(), to: plain(to) })
}

fn judge(status: StatusCode, body: &[u8]) -> Result<Answer, AskError> {
    let answer = if body.is_empty() { Ok(Answer::default()) } else { serde_json::from_slice::<Answer>(body) };
    if status.is_success() {
        return answer.map_err(|_| AskError::Unreadable);
    }
    let answer = answer.unwrap_or_default();
    let told = |said: Option<Vec<String>>| plain(&said.unwrap_or_default().join("; "));
    Err(match status {
        StatusCode::FORBIDDEN => AskError::Forbidden,
        StatusCode::NOT_FOUND => {
            let told = told(answer.warnings.or(answer.errors));
            AskError::Missing(if told.is_empty() { told } else { format!(": {told}") })
        }
        StatusCode::BAD_REQUEST => AskError::Invalid(known_error(answer.errors).to_owned()),
        StatusCode::SERVICE_UNAVAILABLE => AskError::Sealed(told(answer.errors)),
        _ => AskError::Refused(format!("{status}: {}", known_error(answer.errors))),
    })
}

fn known_error(errors: Option<Vec<String>>) -> &'static str {
    let text = errors.unwrap_or_default().join("; ").to_ascii_lowercase();
    let known = KNOWN_ERRORS.into_iter().find(|known| text.contains(&known.to_ascii_lowercase()));
    known.unwrap_or("the message is omitted because it may contain credentials; see Vault's audit log")
}

/// Reduces untrusted text to a single line of bounded length.
fn plain(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words.chars().filter(|letter| !letter.is_control()).take(TOLD_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_names_another_server_and_nothing_else() {
        let at: VaultUrl = "https://a.corp:8200".parse().unwrap();
        let moved = |to: &str| {
            let headers = HeaderMap::from_iter([(header::LOCATION, HeaderValue::from_str(to).unwrap())]);
            moved(&at, &headers).map(|url| url.to_string())
        };
        assert_eq!(moved("https://b.corp:8200/v1/sys/seal").unwrap(), "https://b.corp:8200");
        for to in ["http://b.corp:8200/v1/kv/a", "http://127.0.0.1:8200/v1/kv/a", "/v1/kv/a", "ftp://b", ""] {
            assert!(matches!(moved(to), Err(AskError::Elsewhere { .. })), "{to}");
        }
    }

    #[test]
    fn each_refusal_says_what_is_wrong() {
        let told = |status: u16, body: &str| {
            let judged = judge(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            judged.err().unwrap().to_string()
        };
        assert!(told(503, r#"{"errors":["Vault is sealed"]}"#).contains("sealed or unavailable"));
        assert!(told(403, r#"{"errors":["permission denied"]}"#).contains("Vault policy"));
        assert_eq!(told(404, r#"{"errors":[]}"#), "no secret found at this path");
        let hint = r#"{"warnings":["Invalid path for a versioned\nK/V secrets engine."]}"#;
        assert!(told(404, hint).ends_with("path: Invalid path for a versioned K/V secrets engine."));
        assert!(told(500, "<html>").contains("500 Internal Server Error"));
        assert!(told(200, "<html>").contains("invalid response"));
        assert!(judge(StatusCode::NO_CONTENT, b"").is_ok());
    }

    #[test]
    fn errors_that_quote_a_credential_are_not_passed_on() {
        for (status, message, expected) in [
            (500, "failed to execute query: syntax error at or near 'hunter2'", "failed to execute query"),
            (400, "invalid secret_id hunter2", "the message is omitted"),
            (400, "invalid role or secret ID", "invalid role or secret ID"),
        ] {
            let body = serde_json::json!({ "errors": [message] }).to_string();
            let judged = judge(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            let error = judged.err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
