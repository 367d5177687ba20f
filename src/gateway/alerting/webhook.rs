//! Webhook delivery: one POST per connection. Redirects are not followed and the response body is ignored.

use std::{io, path::Path, time::Duration};

use hyper::{
    Request,
    header::{CONTENT_TYPE, RETRY_AFTER},
    http::request,
};
use thiserror::Error;
use warren_gateway_config::config::notify::{WebhookConfig, WebhookFormat, WebhookUrl, WebhookUrlSource};
use warren_net::{
    http_client::{self, HttpError, HttpResponse, ProxySelection, ServerTrust},
    text_file,
};

use crate::{
    outbox::{DeliveryOutcome, Notification},
    payload,
    signature::{InvalidWebhookSecret, WebhookSigner},
};

/// Why a webhook delivery failed. Messages never include the URL's path, which may be a secret.
#[derive(Debug, Error)]
pub(crate) enum WebhookError {
    #[error("failed to read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("invalid webhook secret in {path}: {source}")]
    Secret { path: String, source: InvalidWebhookSecret },
    #[error("{path} does not contain a valid webhook URL")]
    Url { path: String },
    #[error("{}{}", .0, .0.ca_advice("ca"))]
    Http(#[from] HttpError),
    #[error(transparent)]
    Status(#[from] StatusError),
}

/// A response whose status is not 2xx.
#[derive(Debug, Error)]
#[error("{origin} returned HTTP {status}{}", if (300..400).contains(.status) { " (redirects are not followed)" } else { "" })]
pub struct StatusError {
    origin: String,
    pub(crate) status: u16,
    pub(crate) retry_after: Option<Duration>,
}

pub(crate) async fn send(
    webhook: &WebhookConfig,
    ca: Option<&Path>,
    notification: &Notification,
    source: &str,
    now_s: u64,
) -> DeliveryOutcome {
    match post(webhook, ca, notification, source, now_s).await {
        Ok(()) => DeliveryOutcome::Delivered { rejected: None },
        Err(error) => {
            let retry_after = match error {
                WebhookError::Status(StatusError { retry_after, .. }) => retry_after,
                _ => None,
            };
            DeliveryOutcome::Failed { reason: error.to_string(), remaining: Vec::new(), retry_after }
        }
    }
}

async fn post(
    webhook: &WebhookConfig,
    ca: Option<&Path>,
    notification: &Notification,
    source: &str,
    now_s: u64,
) -> Result<(), WebhookError> {
    let url = load_url(&webhook.url)?;
    let (content_type, body) = match webhook.format {
        WebhookFormat::CloudEvents => {
            (payload::CLOUD_EVENT_CONTENT_TYPE, payload::build_cloud_event(notification, source))
        }
        WebhookFormat::Slack => ("application/json", payload::build_slack_message(notification, source)),
    };
    let body = body.to_string();
    let mut signers = Vec::new();
    if let Some(file) = &webhook.secret_file {
        // Read for every notification, so that a rotated secret takes effect without a restart.
        let signer = WebhookSigner::new(&read_file(file)?)
            .map_err(|source| WebhookError::Secret { path: file.display().to_string(), source })?;
        signers.push(signer);
    }
    let request =
        signed_post(&url, &notification.id, now_s, &body, &signers).header(CONTENT_TYPE, content_type);
    let response =
        http_client::send(request, body.into_bytes(), ServerTrust::CaFile(ca), ProxySelection::Environment)
            .await?;
    check_status(&url, &response)?;
    Ok(())
}

/// Builds the head of a request with the Standard Webhooks headers and one signature for each signer.
pub(crate) fn signed_post(
    url: &WebhookUrl,
    id: &str,
    now_s: u64,
    body: &str,
    signers: &[WebhookSigner],
) -> request::Builder {
    let request = Request::post(url.uri()).header("webhook-id", id).header("webhook-timestamp", now_s);
    let signatures: Vec<_> = signers.iter().map(|signer| signer.sign(id, now_s, body.as_bytes())).collect();
    if signatures.is_empty() { request } else { request.header("webhook-signature", signatures.join(" ")) }
}

/// Returns the response's status if it is 2xx.
pub(crate) fn check_status(url: &WebhookUrl, response: &HttpResponse) -> Result<u16, StatusError> {
    let status = response.status();
    if status.is_success() {
        return Ok(status.as_u16());
    }
    let retry_after = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    Err(StatusError {
        origin: url.origin(),
        status: status.as_u16(),
        retry_after: retry_after.map(Duration::from_secs),
    })
}

/// Returns the webhook's origin for display, or the error if its URL cannot be loaded.
pub(crate) fn display_origin(webhook: &WebhookConfig) -> String {
    load_url(&webhook.url).map_or_else(|error| error.to_string(), |url| url.origin())
}

fn load_url(source: &WebhookUrlSource) -> Result<WebhookUrl, WebhookError> {
    match source {
        WebhookUrlSource::Inline(url) => Ok(url.clone()),
        WebhookUrlSource::File(file) => {
            read_file(file)?.parse().map_err(|_| WebhookError::Url { path: file.display().to_string() })
        }
    }
}

fn read_file(file: &Path) -> Result<String, WebhookError> {
    text_file::read(file).map_err(|source| WebhookError::Read { path: file.display().to_string(), source })
}
