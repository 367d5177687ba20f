//! One request to the company's login, and its answer.

use axum::http::{
    HeaderValue, Method, Request, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST},
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::bytes::Bytes;
use serde_json::Value;
use thiserror::Error;
use tokio::net::TcpStream;
use warren_gateway_config::config::OidcConfig;
use warren_net::tls::{self, Judgement, TargetTlsError};

/// Longest answer, in bytes.
const ANSWER_MAX: usize = 1 << 20;
/// A longer message is cut, in letters.
const TOLD_MAX: usize = 300;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum AskError {
    #[error("`{0}` is not a valid HTTPS URL")]
    Address(String),
    #[error("failed to connect to {at}: {why}")]
    Connect { at: String, why: String },
    #[error("TLS handshake with {at} failed: {why}; if it uses a private CA, set `oidc.ca`")]
    Tls { at: String, why: String },
    #[error("failed to read the CA certificate file (`oidc.ca`)")]
    Roots,
    #[error("lost the connection to {0}")]
    Lost(String),
    #[error("{at} returned HTTP {status}")]
    Status { at: String, status: StatusCode },
    #[error("{0} returned an invalid response")]
    Unreadable(String),
}

pub(super) struct Question<'a> {
    pub(super) address: &'a str,
    /// `None` for a GET.
    pub(super) form: Option<String>,
    pub(super) authorization: Option<String>,
}

impl<'a> Question<'a> {
    pub(super) const fn get(address: &'a str) -> Self {
        Self { address, form: None, authorization: None }
    }
}

/// The answer's status, and what it says in JSON. Has no deadline of its own.
pub(super) async fn ask(
    config: &OidcConfig,
    question: Question<'_>,
) -> Result<(StatusCode, Value), AskError> {
    let wrong = || AskError::Address(plain(question.address));
    let uri: Uri = question.address.parse().map_err(|_| wrong())?;
    let authority = uri.authority().filter(|_| uri.scheme_str() == Some("https")).ok_or_else(wrong)?;
    let at = authority.to_string();
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let method = if question.form.is_some() { Method::POST } else { Method::GET };
    let mut request =
        Request::builder().method(method).uri(path).header(HOST, &at).header(ACCEPT, "application/json");
    if question.form.is_some() {
        request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    if let Some(authorization) = &question.authorization {
        let mut value = HeaderValue::from_str(authorization).map_err(|_| wrong())?;
        value.set_sensitive(true);
        request = request.header(AUTHORIZATION, value);
    }
    let body = Full::new(Bytes::from(question.form.unwrap_or_default()));
    let request = request.body(body).map_err(|_| AskError::Address(at.clone()))?;

    let stream = connect(config, &at, authority.host(), authority.port_u16().unwrap_or(443)).await?;
    let lost = |_| AskError::Lost(at.clone());
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
    // Ends with the answer.
    tokio::spawn(async move { drop(connection.await) });
    let response = sender.send_request(request).await.map_err(lost)?;
    let status = response.status();
    let body = Limited::new(response.into_body(), ANSWER_MAX).collect().await;
    let body = body.map_err(|_| AskError::Unreadable(at.clone()))?.to_bytes();
    match serde_json::from_slice(&body) {
        Ok(said) => Ok((status, said)),
        Err(_) if status.is_success() => Err(AskError::Unreadable(at)),
        Err(_) => Err(AskError::Status { at, status }),
    }
}

/// Like [`ask`], for an answer that must be a success.
pub(super) async fn fetch(config: &OidcConfig, question: Question<'_>) -> Result<Value, AskError> {
    let at = plain(question.address);
    match ask(config, question).await? {
        (StatusCode::OK, said) => Ok(said),
        (status, _) => Err(AskError::Status { at, status }),
    }
}

async fn connect(config: &OidcConfig, at: &str, host: &str, port: u16) -> Result<tls::TlsStream, AskError> {
    let judgement = match &config.ca {
        Some(path) => Judgement::Roots(tokio::fs::read_to_string(path).await.map_err(|_| AskError::Roots)?),
        None => Judgement::Public,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let socket = TcpStream::connect((host, port)).await;
    let socket = socket.map_err(|error| AskError::Connect { at: at.to_owned(), why: error.to_string() })?;
    let why = |error: TargetTlsError| match &error {
        TargetTlsError::Handshake(source) => source.to_string(),
        other => other.to_string(),
    };
    let stream = tls::connect(socket, host, &judgement, Some("http/1.1")).await;
    stream.map_err(|error| AskError::Tls { at: at.to_owned(), why: why(error) })
}

/// A text from outside, on one line.
pub(super) fn plain(text: &str) -> String {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    words.chars().filter(|letter| !letter.is_control()).take(TOLD_MAX).collect()
}
