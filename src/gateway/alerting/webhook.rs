//! Webhook delivery: one POST per connection. Redirects are not followed and the response body is ignored.

use std::{fs, io, path::Path, time::Duration};

use hyper::{
    Request,
    header::{CONTENT_TYPE, RETRY_AFTER},
};
use thiserror::Error;
use warren_gateway_config::config::notify::{HookUrl, UrlSource, Webhook, WebhookFormat};
use warren_net::http_client::{self, HttpError, ProxySelection, ServerTrust};

use crate::{
    event,
    outbox::{Message, Outcome},
    sign::{SecretError, Signer},
};

/// Why a webhook delivery failed. Messages never include the URL's path, which may be a secret.
#[derive(Debug, Error)]
pub(crate) enum WebhookError {
    #[error("failed to read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("invalid webhook secret in {path}: {source}")]
    Secret { path: String, source: SecretError },
    #[error("{path} does not contain a valid webhook URL")]
    Url { path: String },
    #[error(transparent)]
    Http(#[from] HttpError),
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
    let mut request = Request::post(url.uri())
        .header(CONTENT_TYPE, kind)
        .header("webhook-id", &message.id)
        .header("webhook-timestamp", now_s);
    if let Some(file) = &hook.secret_file {
        // Read for every notification, so that a rotated secret takes effect without a restart.
        let signer = Signer::new(&read(file)?)
            .map_err(|source| WebhookError::Secret { path: file.display().to_string(), source })?;
        request = request.header("webhook-signature", signer.sign(&message.id, now_s, body.as_bytes()));
    }
    let answer =
        http_client::send(request, body.into_bytes(), ServerTrust::CaFile(ca), ProxySelection::Environment)
            .await?;
    let status = answer.status();
    if status.is_success() {
        return Ok(());
    }
    let wait = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let (status, is_redirect) = (status.as_u16(), status.is_redirection());
    Err(WebhookError::Status { place: url.place(), status, is_redirect, wait: wait.map(Duration::from_secs) })
}

/// Returns the webhook's origin for display, or the error if its URL cannot be loaded.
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
