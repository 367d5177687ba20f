//! JSON requests to the identity provider.

use axum::http::{
    HeaderValue, Method, Request, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE},
};
use serde_json::Value;
use thiserror::Error;
use warren_gateway_config::config::OidcConfig;
use warren_net::http_client::{self, HttpError, ProxySelection, ServerTrust};

/// Maximum response size in bytes.
const ANSWER_MAX: usize = 1 << 20;
/// Maximum length, in characters, of external text in an error message.
const TOLD_MAX: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum AskError {
    #[error("`{0}` is not a valid HTTPS URL")]
    Address(String),
    #[error(transparent)]
    Http(HttpError),
    #[error("{0}; if it uses a private CA, set `oidc.ca`")]
    Tls(HttpError),
    /// Omits the path, because the sign-in page shows this message to unauthenticated clients.
    #[error("failed to read the CA certificate file (`oidc.ca`)")]
    Roots,
    #[error("{at} returned HTTP {status}")]
    Status { at: String, status: StatusCode },
    #[error("{0} returned an invalid response")]
    Unreadable(String),
}

impl From<HttpError> for AskError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Tls { .. } | HttpError::NoRoots => Self::Tls(error),
            HttpError::CaFile { .. } => Self::Roots,
            _ => Self::Http(error),
        }
    }
}

pub(super) struct Question<'a> {
    pub(super) address: &'a str,
    /// The form body of a POST, or `None` for a GET.
    pub(super) form: Option<String>,
    pub(super) authorization: Option<String>,
}

impl<'a> Question<'a> {
    pub(super) const fn get(address: &'a str) -> Self {
        Self { address, form: None, authorization: None }
    }
}

/// Sends a request and returns the status and the JSON body. The caller must apply a timeout.
pub(super) async fn ask(
    config: &OidcConfig,
    question: Question<'_>,
) -> Result<(StatusCode, Value), AskError> {
    let wrong = || AskError::Address(plain(question.address));
    let uri: Uri = question.address.parse().map_err(|_| wrong())?;
    let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https")).ok_or_else(wrong)?;
    let at = authority.to_string();
    let method = if question.form.is_some() { Method::POST } else { Method::GET };
    let mut request = Request::builder().method(method).uri(uri).header(ACCEPT, "application/json");
    if question.form.is_some() {
        request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    if let Some(authorization) = &question.authorization {
        let mut value = HeaderValue::from_str(authorization).map_err(|_| wrong())?;
        value.set_sensitive(true);
        request = request.header(AUTHORIZATION, value);
    }
    let body = question.form.unwrap_or_default().into_bytes();
    let trust = ServerTrust::CaFile(config.ca.as_deref());
    let response = http_client::send(request, body, trust, ProxySelection::Environment).await?;
    let status = response.status();
    let body = response.read_body(ANSWER_MAX).await?;
    match serde_json::from_slice(&body) {
        Ok(said) => Ok((status, said)),
        Err(_) if status.is_success() => Err(AskError::Unreadable(at)),
        Err(_) => Err(AskError::Status { at, status }),
    }
}

/// Like [`send`], but fails unless the status is 200.
pub(super) async fn fetch(config: &OidcConfig, question: Question<'_>) -> Result<Value, AskError> {
    let at = plain(question.address);
    match ask(config, question).await? {
        (StatusCode::OK, said) => Ok(said),
        (status, _) => Err(AskError::Status { at, status }),
    }
}

/// Makes untrusted text safe to display: one line of limited length, without control characters.
pub(super) fn plain(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words.chars().filter(|letter| !letter.is_control()).take(TOLD_MAX).collect()
}
