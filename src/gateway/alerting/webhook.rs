//! Posts a message to a webhook: one connection, no redirects, and nothing of the answer but its status.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http1,
    header::{CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::ServerName};
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use warren_gateway_config::config::notify::{HookUrl, UrlSource, Webhook, WebhookFormat};
use warren_identity::tls::{native_roots, roots_from_pem};
use warren_net::tls::describe_tls_error;

use crate::{
    event,
    outbox::{Message, Outcome},
    sign::{SecretError, Signer},
};

/// Why a message was not taken. The URL's path is in no text.
#[derive(Debug, Error)]
pub(crate) enum WebhookError {
    #[error("failed to read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("invalid webhook secret in {path}: {source}")]
    Secret { path: String, source: SecretError },
    #[error("{path} does not contain a valid webhook URL")]
    Url { path: String },
    #[error("failed to load CA certificates: {0}")]
    Roots(String),
    #[error("failed to connect to {place}: {source}")]
    Connect { place: String, source: io::Error },
    #[error("request to {place} failed: {source}")]
    Http { place: String, source: hyper::Error },
    #[error("{place} returned HTTP {status}{}", if *.is_redirect { " (redirects are not followed)" } else { "" })]
    Status { place: String, status: u16, is_redirect: bool, wait: Option<Duration> },
}

pub(crate) async fn send(
    hook: &Webhook,
    ca: Option<&Path>,
    message: &Message,
    source: &str,
    now_s: u64,
) -> Outcome {
    match post(hook, ca, message, source, now_s).await {
        Ok(()) => Outcome::Taken { refused: None },
        Err(error) => {
            let wait = match error {
                WebhookError::Status { wait, .. } => wait,
                _ => None,
            };
            Outcome::Failed { why: error.to_string(), left: Vec::new(), wait }
        }
    }
}

async fn post(
    hook: &Webhook,
    ca: Option<&Path>,
    message: &Message,
    source: &str,
    now_s: u64,
) -> Result<(), WebhookError> {
    let url = url(&hook.url)?;
    let (kind, body) = match hook.format {
        WebhookFormat::CloudEvents => (event::CLOUD_EVENT, event::cloud_event(message, source)),
        WebhookFormat::Slack => ("application/json", event::slack(message, source)),
    };
    let body = body.to_string();
    let path = url.uri().path_and_query().map_or("/", |path| path.as_str());
    let host = url.uri().authority().map_or("", |authority| authority.as_str());
    let mut request = Request::post(path)
        .header(HOST, host)
        .header(CONTENT_TYPE, kind)
        .header(USER_AGENT, concat!("warren/", env!("CARGO_PKG_VERSION")))
        .header("webhook-id", &message.id)
        .header("webhook-timestamp", now_s);
    if let Some(file) = &hook.secret_file {
        // Read for each message, so that a replaced secret counts from the next one.
        let signer = Signer::new(&read(file)?)
            .map_err(|source| WebhookError::Secret { path: file.display().to_string(), source })?;
        request = request.header("webhook-signature", signer.sign(&message.id, now_s, body.as_bytes()));
    }
    let place = url.place();
    let request = request
        .body(Full::new(Bytes::from(body)))
        .map_err(|error| WebhookError::Connect { place: place.clone(), source: io::Error::other(error) })?;
    let answer = exchange(&url, ca, request).await?;
    let status = answer.status();
    if status.is_success() {
        return Ok(());
    }
    let wait = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let (status, is_redirect) = (status.as_u16(), status.is_redirection());
    Err(WebhookError::Status { place, status, is_redirect, wait: wait.map(Duration::from_secs) })
}

async fn exchange(
    url: &HookUrl,
    ca: Option<&Path>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, WebhookError> {
    let refused = |source| WebhookError::Connect { place: url.place(), source };
    let is_tls = url.uri().scheme_str() == Some("https");
    let host = url.uri().host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']');
    let port = url.uri().port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let socket = TcpStream::connect((host, port)).await.map_err(refused)?;
    if !is_tls {
        return talk(url, socket, request).await;
    }
    let name = ServerName::try_from(host.to_owned()).map_err(|error| refused(io::Error::other(error)))?;
    let connector = TlsConnector::from(Arc::new(tls(ca)?));
    talk(url, connector.connect(name, socket).await.map_err(describe_tls_error).map_err(refused)?, request)
        .await
}

async fn talk(
    url: &HookUrl,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, WebhookError> {
    let failed = |source| WebhookError::Http { place: url.place(), source };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    sender.send_request(request).await.map_err(failed)
}

fn tls(ca: Option<&Path>) -> Result<ClientConfig, WebhookError> {
    let none = |error: &dyn std::error::Error| WebhookError::Roots(error.to_string());
    let roots: RootCertStore = match ca {
        Some(file) => roots_from_pem(&read(file)?).map_err(|error| none(&error))?,
        None => native_roots().map_err(|error| none(&error))?,
    };
    let provider = Arc::new(aws_lc_rs::default_provider());
    // With TLS 1.2, which many receivers still have.
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Ok(config.map_err(|error| none(&error))?.with_root_certificates(roots).with_no_client_auth())
}

/// For people; without the path, which may be secret.
pub(crate) fn place(hook: &Webhook) -> String {
    url(&hook.url).map_or_else(|error| error.to_string(), |url| url.place())
}

fn url(source: &UrlSource) -> Result<HookUrl, WebhookError> {
    match source {
        UrlSource::Text(url) => Ok(url.clone()),
        UrlSource::File(file) => {
            read(file)?.parse().map_err(|_| WebhookError::Url { path: file.display().to_string() })
        }
    }
}

fn read(file: &Path) -> Result<String, WebhookError> {
    fs::read_to_string(file).map_err(|source| WebhookError::Read { path: file.display().to_string(), source })
}
