//! Webhook delivery: one POST per connection. Redirects are not followed and the response body is
//! ignored.

use std::{path::Path, time::Duration};

use hyper::{
    Request,
    header::{CONTENT_TYPE, RETRY_AFTER},
    http::request,
};
use warren_fs::text_file;
use warren_gateway_config::config::notify::{
    WebhookConfig, WebhookFormat, WebhookUrl, WebhookUrlSource,
};
use warren_net::{
    http_client::{self, HttpResponse, ProxySelection, ServerTrust},
    offload,
};
use warren_store::{EventRecord, clock::now_s};

use crate::{
    lifecycle::event::{CLOUD_EVENT_CONTENT_TYPE, render_body},
    outcome::{Accepted, DeliveryError, ReceiverError},
    render::TextMessage,
    signature::WebhookSigner,
};

pub(crate) async fn send(
    webhook: &WebhookConfig,
    ca: Option<&Path>,
    event: &EventRecord,
) -> Result<Accepted, DeliveryError> {
    let url = load_url(&webhook.url).await?;
    let (content_type, body) = match webhook.format {
        WebhookFormat::CloudEvents => (CLOUD_EVENT_CONTENT_TYPE, render_body(event)),
        WebhookFormat::Slack => ("application/json", TextMessage::new(event).to_slack_json()),
    };

    let mut signers = Vec::new();
    if let Some(file) = &webhook.secret_file {
        // Read for every notification, so that a rotated secret takes effect without a restart.
        let signer = WebhookSigner::new(&read_file(file).await?).map_err(|source| {
            ReceiverError::Secret {
                path: file.display().to_string(),
                source,
            }
        })?;
        signers.push(signer);
    }

    let request = signed_post(&url, &event.id.to_string(), now_s(), &body, &signers)
        .header(CONTENT_TYPE, content_type);
    let response = http_client::send(
        request,
        body.into_bytes(),
        ServerTrust::CaFile(ca),
        ProxySelection::Environment,
    )
    .await
    .map_err(ReceiverError::Http)?;
    check_status(&url, &response)
}

/// Builds the head of a request with the Standard Webhooks headers and one signature for each
/// signer.
pub(crate) fn signed_post(
    url: &WebhookUrl,
    id: &str,
    now_s: u64,
    body: &str,
    signers: &[WebhookSigner],
) -> request::Builder {
    let request = Request::post(url.uri())
        .header("webhook-id", id)
        .header("webhook-timestamp", now_s);
    let signatures: Vec<_> = signers
        .iter()
        .map(|signer| signer.sign(id, now_s, body.as_bytes()))
        .collect();
    if signatures.is_empty() {
        request
    } else {
        request.header("webhook-signature", signatures.join(" "))
    }
}

/// Accepts only a 2xx status.
pub(crate) fn check_status(
    url: &WebhookUrl,
    response: &HttpResponse,
) -> Result<Accepted, DeliveryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(Accepted {
            status: Some(status.as_u16()),
            ..Accepted::default()
        });
    }

    let retry_after = response
        .headers()
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.parse().ok());
    Err(DeliveryError::Status {
        origin: url.origin(),
        status: status.as_u16(),
        retry_after: retry_after.map(Duration::from_secs),
    })
}

/// Returns the webhook's origin for display, or the error if its URL cannot be loaded.
pub(crate) async fn display_origin(webhook: &WebhookConfig) -> String {
    load_url(&webhook.url)
        .await
        .map_or_else(|error| error.to_string(), |url| url.origin())
}

async fn load_url(source: &WebhookUrlSource) -> Result<WebhookUrl, ReceiverError> {
    match source {
        WebhookUrlSource::Inline(url) => Ok(url.clone()),
        WebhookUrlSource::File(file) => {
            read_file(file)
                .await?
                .parse()
                .map_err(|_| ReceiverError::Url {
                    path: file.display().to_string(),
                })
        }
    }
}

pub(crate) async fn read_file(file: &Path) -> Result<String, ReceiverError> {
    let path = file.to_owned();
    offload!(text_file::read(path))
        .await
        .map_err(|source| ReceiverError::Read {
            path: file.display().to_string(),
            source,
        })
}
