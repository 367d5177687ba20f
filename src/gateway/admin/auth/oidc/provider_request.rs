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
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Maximum length, in characters, of external text in an error message.
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum ProviderRequestError {
    #[error("`{0}` is not a valid HTTPS URL")]
    InvalidUrl(String),
    #[error(transparent)]
    Http(HttpError),
    /// The outbound proxy failed. The message names the proxy, so it must not be shown to
    /// unauthenticated clients.
    #[error(transparent)]
    Proxy(HttpError),
    #[error("{}{}", .0, .0.ca_advice("oidc.ca"))]
    Tls(HttpError),
    /// The CA file could not be loaded. The message omits its path, because the sign-in page shows
    /// it to unauthenticated clients.
    #[error("failed to read the CA certificate file (`oidc.ca`)")]
    CaFile,
    #[error("{at} returned HTTP {status}")]
    Status { at: String, status: StatusCode },
    #[error("{0} returned an invalid response")]
    InvalidResponse(String),
}

impl From<HttpError> for ProviderRequestError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Tls { .. } | HttpError::NoRoots => Self::Tls(error),
            HttpError::CaFile { .. } => Self::CaFile,
            HttpError::ProxyUrl { .. }
            | HttpError::ProxyCredentials { .. }
            | HttpError::ProxyAuth { .. }
            | HttpError::ConnectViaProxy { .. } => Self::Proxy(error),
            _ => Self::Http(error),
        }
    }
}

pub(super) struct ProviderRequest<'a> {
    pub(super) url: &'a str,
    /// The form body of a POST, or `None` for a GET.
    pub(super) form: Option<String>,
    pub(super) authorization: Option<String>,
}

impl<'a> ProviderRequest<'a> {
    pub(super) const fn get(url: &'a str) -> Self {
        Self {
            url,
            form: None,
            authorization: None,
        }
    }
}

/// Sends a request and returns the status and the JSON body. The caller must apply a timeout.
pub(super) async fn send(
    config: &OidcConfig,
    provider_request: ProviderRequest<'_>,
) -> Result<(StatusCode, Value), ProviderRequestError> {
    let url = provider_request.url;
    let uri: Uri = url.parse().map_err(|_| invalid_url_error(url))?;
    if uri.scheme_str() != Some("https") {
        return Err(invalid_url_error(url));
    }
    let authority = uri.authority().ok_or_else(|| invalid_url_error(url))?;
    let at = authority.to_string();

    let method = if provider_request.form.is_some() {
        Method::POST
    } else {
        Method::GET
    };
    let mut request = Request::builder()
        .method(method)
        .uri(uri)
        .header(ACCEPT, "application/json");
    if provider_request.form.is_some() {
        request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    if let Some(authorization) = &provider_request.authorization {
        let mut value = HeaderValue::from_str(authorization).map_err(|_| invalid_url_error(url))?;
        value.set_sensitive(true);
        request = request.header(AUTHORIZATION, value);
    }

    let body = provider_request.form.unwrap_or_default().into_bytes();
    let trust = ServerTrust::CaFile(config.ca.as_deref());
    let response = http_client::send(request, body, trust, ProxySelection::Environment).await?;

    let status = response.status();
    let body = response.read_body(MAX_RESPONSE_BYTES).await?;
    match serde_json::from_slice(&body) {
        Ok(json) => Ok((status, json)),
        Err(_) if status.is_success() => Err(ProviderRequestError::InvalidResponse(at)),
        Err(_) => Err(ProviderRequestError::Status { at, status }),
    }
}

fn invalid_url_error(url: &str) -> ProviderRequestError {
    ProviderRequestError::InvalidUrl(sanitize(url))
}

/// Like [`send`], but fails unless the status is 200.
pub(super) async fn fetch_json(
    config: &OidcConfig,
    provider_request: ProviderRequest<'_>,
) -> Result<Value, ProviderRequestError> {
    let at = sanitize(provider_request.url);
    match send(config, provider_request).await? {
        (StatusCode::OK, json) => Ok(json),
        (status, _) => Err(ProviderRequestError::Status { at, status }),
    }
}

/// Makes untrusted text safe to display: one line of limited length, without control characters.
pub(super) fn sanitize(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect()
}
