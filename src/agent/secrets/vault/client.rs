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
use warren_core::{message_formatting, net::destination::Target};
use warren_net::http_client::{self, HttpError, HttpResponse, ProxySelection, ServerTrust};
use zeroize::Zeroizing;

use crate::config::{VaultConfig, VaultUrl};

/// Maximum size of a response body, in bytes.
const MAX_RESPONSE_SIZE: usize = 1 << 20;
/// Timeout for a request. It is long because Vault may have to create a database user.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of redirects. A standby redirects to the active server, which may itself have
/// changed.
const MAX_REDIRECTS: usize = 3;
/// Maximum length of a message from Vault, in characters. Longer ones are truncated.
const MAX_MESSAGE_CHARS: usize = 300;
/// The only phrases from an auth method's or secrets engine's error that are passed on. Other text
/// may quote a credential: the database engine, for example, relays SQL errors that contain the new
/// password.
const SAFE_ERROR_PHRASES: [&str; 11] = [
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
pub(super) enum VaultError {
    #[error(transparent)]
    Http(HttpError),
    #[error("{}{}", .0, .0.ca_advice("vault.ca"))]
    Tls(HttpError),
    #[error("request to {0} timed out after {timeout}", timeout = message_formatting::display_duration(REQUEST_TIMEOUT))]
    Timeout(Target),
    #[error(
        "{at} redirected to `{to}`, which either is not a valid Vault address or uses a different URL scheme"
    )]
    InvalidRedirect { at: Target, to: String },
    #[error("Vault is sealed or unavailable: {0}")]
    Sealed(String),
    #[error("permission denied; check that the agent's Vault policy allows this path")]
    Forbidden,
    #[error(
        "permission denied; either the agent's Vault token has expired or the token's policy does not allow access to this path"
    )]
    ForbiddenOrExpired,
    /// No secret exists at the path. Holds Vault's explanation prefixed with `: `, or an empty
    /// string.
    #[error("no secret found at this path{0}")]
    NotFound(String),
    /// Vault returned 400, for example for a lease that has expired.
    #[error("Vault rejected the request: {0}")]
    BadRequest(String),
    #[error("Vault request failed: {0}")]
    Failed(String),
    #[error("invalid response from Vault")]
    InvalidResponse,
    /// The agent could not obtain a token.
    #[error("{0}")]
    Login(String),
}

impl From<HttpError> for VaultError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Tls { .. } | HttpError::NoRoots => Self::Tls(error),
            _ => Self::Http(error),
        }
    }
}

/// A Vault API request. `path` is relative to `/v1/`.
#[derive(Debug)]
pub(super) struct VaultRequest<'a> {
    pub(super) method: Method,
    pub(super) path: &'a str,
    pub(super) body: Value,
}

/// The fields of a Vault response that the agent uses.
#[derive(Default, Deserialize)]
pub(super) struct VaultResponse {
    #[serde(default)]
    pub(super) lease_id: String,
    /// The duration of the secret's lease, in seconds.
    #[serde(default)]
    pub(super) lease_duration: u64,
    #[serde(default)]
    pub(super) renewable: bool,
    pub(super) data: Option<BTreeMap<String, Value>>,
    pub(super) auth: Option<VaultAuth>,
    errors: Option<Vec<String>>,
    warnings: Option<Vec<String>>,
}

/// The token that a login or renewal returned.
#[derive(Deserialize)]
pub(super) struct VaultAuth {
    pub(super) client_token: String,
    /// The token's time to live, in seconds. Zero if the token never expires.
    #[serde(default)]
    pub(super) lease_duration: u64,
    #[serde(default)]
    pub(super) renewable: bool,
}

impl<'a> VaultRequest<'a> {
    pub(super) const fn get(path: &'a str) -> Self {
        Self {
            method: Method::GET,
            path,
            body: Value::Null,
        }
    }

    pub(super) const fn post(path: &'a str, body: Value) -> Self {
        Self {
            method: Method::POST,
            path,
            body,
        }
    }
}

/// Sends a request, following redirects from a standby to the active server.
pub(super) async fn send_request(
    config: &VaultConfig,
    token: Option<&str>,
    vault_request: &VaultRequest<'_>,
) -> Result<VaultResponse, VaultError> {
    let mut url = config.address.clone();
    let exchange = async {
        for _ in 0..=MAX_REDIRECTS {
            let response = send_once(config, &url, token, vault_request).await?;
            if !response.status().is_redirection() {
                let status = response.status();
                return parse_response(
                    status,
                    &Zeroizing::new(response.read_body(MAX_RESPONSE_SIZE).await?),
                );
            }
            url = redirect_target(&url, response.headers())?;
        }
        Err(VaultError::Failed("too many redirects".to_owned()))
    };

    let result = timeout(REQUEST_TIMEOUT, exchange).await;
    result.unwrap_or_else(|_| Err(VaultError::Timeout(config.address.target.clone())))
}

async fn send_once(
    config: &VaultConfig,
    url: &VaultUrl,
    token: Option<&str>,
    vault_request: &VaultRequest<'_>,
) -> Result<HttpResponse, VaultError> {
    let body = match &vault_request.body {
        Value::Null => Vec::new(),
        body => body.to_string().into_bytes(),
    };

    let mut request = Request::builder()
        .method(vault_request.method.clone())
        .uri(format!("{url}/v1/{}", vault_request.path))
        .header(header::CONTENT_TYPE, "application/json")
        // Vault Agent and Vault Proxy can be configured to require this header.
        .header("X-Vault-Request", "true");
    if let Some(namespace) = &config.namespace {
        request = request.header("X-Vault-Namespace", namespace.as_bytes());
    }
    if let Some(token) = token {
        let mut token = HeaderValue::from_str(token).map_err(|_| {
            VaultError::Failed("the token is not a valid HTTP header value".to_owned())
        })?;
        token.set_sensitive(true);
        request = request.header("X-Vault-Token", token);
    }

    let proxy = config
        .proxy
        .as_ref()
        .map_or(ProxySelection::Direct, ProxySelection::Configured);
    Ok(http_client::send(
        request,
        body,
        ServerTrust::CaFile(config.ca.as_deref()),
        proxy,
    )
    .await?)
}

/// Returns the server that a redirect points to. The redirect's API path is ignored, so it cannot
/// change the request.
fn redirect_target(url: &VaultUrl, headers: &HeaderMap) -> Result<VaultUrl, VaultError> {
    let to = headers
        .get(header::LOCATION)
        .and_then(|to| to.to_str().ok())
        .unwrap_or_default();
    let address = to.split_once("/v1/").map_or(to, |(address, _)| address);

    match address.parse::<VaultUrl>() {
        Ok(location) if location.is_tls == url.is_tls => Ok(location),
        _ => Err(VaultError::InvalidRedirect {
            at: url.target.clone(),
            to: sanitize(to),
        }),
    }
}

fn parse_response(status: StatusCode, body: &[u8]) -> Result<VaultResponse, VaultError> {
    let parsed = if body.is_empty() {
        Ok(VaultResponse::default())
    } else {
        serde_json::from_slice::<VaultResponse>(body)
    };
    if status.is_success() {
        return parsed.map_err(|_| VaultError::InvalidResponse);
    }

    let parsed = parsed.unwrap_or_default();
    Err(match status {
        StatusCode::FORBIDDEN => VaultError::Forbidden,
        StatusCode::NOT_FOUND => {
            let detail = join_messages(parsed.warnings.or(parsed.errors));
            VaultError::NotFound(if detail.is_empty() {
                detail
            } else {
                format!(": {detail}")
            })
        }
        StatusCode::BAD_REQUEST => {
            VaultError::BadRequest(safe_error_phrase(parsed.errors).to_owned())
        }
        StatusCode::SERVICE_UNAVAILABLE => VaultError::Sealed(join_messages(parsed.errors)),
        _ => VaultError::Failed(format!("{status}: {}", safe_error_phrase(parsed.errors))),
    })
}

/// Returns the warnings or errors of a response as one sanitized text.
fn join_messages(messages: Option<Vec<String>>) -> String {
    sanitize(&messages.unwrap_or_default().join("; "))
}

fn safe_error_phrase(errors: Option<Vec<String>>) -> &'static str {
    let text = errors.unwrap_or_default().join("; ").to_ascii_lowercase();
    let phrase = SAFE_ERROR_PHRASES
        .into_iter()
        .find(|phrase| text.contains(&phrase.to_ascii_lowercase()));
    phrase.unwrap_or(
        "the message is omitted because it may contain credentials; see Vault's audit log",
    )
}

/// Reduces untrusted text to a single line of bounded length.
fn sanitize(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words
        .chars()
        .filter(|character| !character.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_changes_only_the_server() {
        let url: VaultUrl = "https://a.corp:8200".parse().unwrap();
        let redirect = |to: &str| {
            let headers =
                HeaderMap::from_iter([(header::LOCATION, HeaderValue::from_str(to).unwrap())]);
            redirect_target(&url, &headers).map(|url| url.to_string())
        };
        assert_eq!(
            redirect("https://b.corp:8200/v1/sys/seal").unwrap(),
            "https://b.corp:8200"
        );
        for to in [
            "http://b.corp:8200/v1/kv/a",
            "http://127.0.0.1:8200/v1/kv/a",
            "/v1/kv/a",
            "ftp://b",
            "",
        ] {
            assert!(
                matches!(redirect(to), Err(VaultError::InvalidRedirect { .. })),
                "{to}"
            );
        }
    }

    #[test]
    fn error_responses_have_descriptive_messages() {
        let describe = |status: u16, body: &str| {
            let result = parse_response(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            result.err().unwrap().to_string()
        };
        assert!(
            describe(503, r#"{"errors":["Vault is sealed"]}"#).contains("sealed or unavailable")
        );
        assert!(describe(403, r#"{"errors":["permission denied"]}"#).contains("Vault policy"));
        assert_eq!(
            describe(404, r#"{"errors":[]}"#),
            "no secret found at this path"
        );
        let hint = r#"{"warnings":["Invalid path for a versioned\nK/V secrets engine."]}"#;
        assert!(
            describe(404, hint).ends_with("path: Invalid path for a versioned K/V secrets engine.")
        );
        assert!(describe(500, "<html>").contains("500 Internal Server Error"));
        assert!(describe(200, "<html>").contains("invalid response"));
        assert!(parse_response(StatusCode::NO_CONTENT, b"").is_ok());
    }

    #[test]
    fn errors_that_may_quote_credentials_are_redacted() {
        for (status, message, expected) in [
            (
                500,
                "failed to execute query: syntax error at or near 'hunter2'",
                "failed to execute query",
            ),
            (400, "invalid secret_id hunter2", "the message is omitted"),
            (
                400,
                "invalid role or secret ID",
                "invalid role or secret ID",
            ),
        ] {
            let body = serde_json::json!({ "errors": [message] }).to_string();
            let result = parse_response(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            let error = result.err().unwrap().to_string();
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}
