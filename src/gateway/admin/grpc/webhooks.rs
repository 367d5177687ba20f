//! The `Webhooks` service: manages the endpoints that receive lifecycle events, and their
//! deliveries.

use std::{collections::BTreeMap, error::Error};

use tonic::{Code, Request, Response};
use tracing::error;
use warren_alerting::{DeliveryError, sender::SigningSecret};
use warren_api::{
    time,
    v1::{
        self, CreateWebhookRequest, DeleteWebhookRequest, DeleteWebhookResponse, Delivery,
        GetWebhookRequest, ListDeliveriesRequest, ListDeliveriesResponse, ListWebhooksRequest,
        ListWebhooksResponse, RetryDeliveryRequest, RotateWebhookRequest, TestWebhookRequest,
        TestWebhookResponse, UpdateWebhookRequest, Webhook, WebhookSecret,
        webhooks_server::Webhooks,
    },
};
use warren_apply::rules::{ALL_TYPES, origin, parse_description, parse_event_types};
use warren_core::id::WebhookId;
use warren_identity::SealError;
use warren_net::sampled;
use warren_problem::{Problem, RATE_LIMITED, RpcResult};
use warren_store::{
    Creator, DeliveryRecord, DeliveryState, Destination, EventId, PreviousSecret, WebhookChange,
    WebhookRecord,
    clock::{now_ms, now_s},
};

use super::{
    AdminServices,
    lifecycle_events::{EventPage, event_to_proto},
    users::MAX_TOKEN_OVERLAP,
};
use crate::{
    api::{
        ScopedApi, owner_warning::warn_if_owned, pagination::PageRequest,
        revoke_issued_credentials::creator_name,
    },
    keyed_change::ChangeKind,
    validate,
};

pub(super) const DEFAULT_OVERLAP_S: u64 = 86_400;
/// The expiry of a secret that is replaced without overlap. It is not the current time, because
/// another gateway's clock may be behind.
const ALREADY_EXPIRED_S: u64 = 0;

impl Webhooks for AdminServices {
    async fn create(&self, request: Request<CreateWebhookRequest>) -> RpcResult<WebhookSecret> {
        self.run_change(request, create_webhook, |params| origin(&params.url))
            .await
    }

    async fn list(&self, request: Request<ListWebhooksRequest>) -> RpcResult<ListWebhooksResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let page = PageRequest::parse("webhooks", params.page_size, &params.page_token)?;
        let owner = api.find_customer_scope(&params.customer).await?;
        let page = page.fetch(api.store.webhooks().within(&owner)).await?;
        let webhooks = describe_all(&api, page.entries).await?;
        Ok(Response::new(ListWebhooksResponse {
            webhooks,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }))
    }

    async fn get(&self, request: Request<GetWebhookRequest>) -> RpcResult<Webhook> {
        let api = self.scoped_api(&request)?;
        let webhook = api.find_webhook(&request.get_ref().webhook).await?;
        Ok(Response::new(describe(&api, webhook).await?))
    }

    async fn update(&self, request: Request<UpdateWebhookRequest>) -> RpcResult<Webhook> {
        self.run_change(request, update_webhook, |params| params.webhook.clone())
            .await
    }

    async fn delete(
        &self,
        request: Request<DeleteWebhookRequest>,
    ) -> RpcResult<DeleteWebhookResponse> {
        self.run_change(request, delete_webhook, |params| params.webhook.clone())
            .await
    }

    async fn rotate(&self, request: Request<RotateWebhookRequest>) -> RpcResult<WebhookSecret> {
        self.run_change(request, rotate_webhook, |params| params.webhook.clone())
            .await
    }

    async fn test(&self, request: Request<TestWebhookRequest>) -> RpcResult<TestWebhookResponse> {
        self.run_change(request, test_webhook, |params| params.webhook.clone())
            .await
    }

    async fn list_deliveries(
        &self,
        request: Request<ListDeliveriesRequest>,
    ) -> RpcResult<ListDeliveriesResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let page = EventPage::parse("deliveries", params.page_size, &params.page_token)?;
        let state = match params.state() {
            v1::DeliveryState::Unspecified => None,
            v1::DeliveryState::Pending => Some(DeliveryState::Pending),
            v1::DeliveryState::Delivered => Some(DeliveryState::Delivered),
            v1::DeliveryState::Failed => Some(DeliveryState::Failed),
        };

        let webhook = api.find_webhook(&params.webhook).await?;
        let store = api.store.checked_for_scope(&webhook.scope())?;
        let destination = Destination::Webhook(webhook.id);
        let listed = store
            .deliveries()
            .list(&destination, state, page.previous, page.fetch_limit())
            .await;
        let mut deliveries = listed.map_err(Problem::from)?;

        let next_page_token = page.truncate(&mut deliveries, |delivery| &delivery.event);
        let deliveries = deliveries.into_iter().map(delivery_to_proto).collect();
        Ok(Response::new(ListDeliveriesResponse {
            deliveries,
            next_page_token,
        }))
    }

    async fn retry_delivery(&self, request: Request<RetryDeliveryRequest>) -> RpcResult<Delivery> {
        self.run_change(request, retry_delivery, |params| {
            format!("{} {}", params.webhook, params.event)
        })
        .await
    }
}

async fn create_webhook(
    api: ScopedApi,
    params: CreateWebhookRequest,
) -> Result<WebhookSecret, Problem> {
    let id = WebhookId::from_random(rand::random());
    let secret = generate_secret(&api, id)?;
    let webhook = WebhookRecord {
        id,
        name: None,
        encrypted_url: encrypt_url(&api, id, &params.url)?,
        event_types: parse_event_types(params.event_types)?,
        description: parse_description(params.description)?,
        // The owner comes last, so that a dry run checks the rest before the owner exists.
        customer: api.find_new_owner(&params.customer).await?,
        paused: false,
        created_s: now_s(),
        encrypted_secret: secret.encrypted,
        previous_secret: None,
        creator: Some(Creator::from(&api.user)),
    };

    api.audit.record_new_value(audit_summary(&api, &webhook));
    let response = WebhookSecret {
        webhook: Some(webhook_to_proto(&api, webhook.clone(), 0)),
        secret: secret.plaintext,
    };
    api.stage_response(&response, ChangeKind::Administration);
    api.store
        .checked_for_scope(&webhook.scope())?
        .webhooks()
        .create(&webhook)
        .await?;
    Ok(response)
}

async fn update_webhook(api: ScopedApi, params: UpdateWebhookRequest) -> Result<Webhook, Problem> {
    let old = find_webhook_to_change(&api, &params.webhook).await?;
    let event_types = if params.event_types.is_empty() {
        None
    } else {
        Some(params.event_types)
    };
    let change = WebhookChange {
        creator: params.url.is_some().then(|| Creator::from(&api.user)),
        encrypted_url: params
            .url
            .map(|url| encrypt_url(&api, old.id, &url))
            .transpose()?,
        event_types: event_types.map(parse_event_types).transpose()?,
        description: params.description.map(parse_description).transpose()?,
        paused: params.paused,
    };

    let mut new = old.clone();
    new.encrypted_url = change.encrypted_url.clone().unwrap_or(new.encrypted_url);
    new.event_types = change.event_types.clone().unwrap_or(new.event_types);
    new.paused = change.paused.unwrap_or(new.paused);
    api.audit.record_old_value(audit_summary(&api, &old));
    api.audit.record_new_value(audit_summary(&api, &new));

    api.store
        .checked_for_scope(&old.scope())?
        .webhooks()
        .update(old.id, &change, now_ms())
        .await?;

    let new = api.find_webhook(&params.webhook).await?;
    describe(&api, new).await
}

async fn delete_webhook(
    api: ScopedApi,
    params: DeleteWebhookRequest,
) -> Result<DeleteWebhookResponse, Problem> {
    let webhook = find_webhook_to_change(&api, &params.webhook).await?;
    api.audit.record_old_value(audit_summary(&api, &webhook));
    api.store
        .checked_for_scope(&webhook.scope())?
        .webhooks()
        .delete(webhook.id)
        .await?;
    Ok(DeleteWebhookResponse {})
}

async fn rotate_webhook(
    api: ScopedApi,
    params: RotateWebhookRequest,
) -> Result<WebhookSecret, Problem> {
    let overlap_s = validate::duration_seconds("overlap", params.overlap, MAX_TOKEN_OVERLAP)?;
    let mut webhook = find_webhook_to_change(&api, &params.webhook).await?;
    let store = api.store.checked_for_scope(&webhook.scope())?;

    let secret = generate_secret(&api, webhook.id)?;
    let expires_s = match overlap_s.unwrap_or(DEFAULT_OVERLAP_S) {
        0 => ALREADY_EXPIRED_S,
        overlap_s => now_s() + overlap_s,
    };
    webhook.previous_secret = Some(PreviousSecret {
        encrypted: webhook.encrypted_secret.clone(),
        expires_s,
    });

    let id = webhook.id;
    let response = WebhookSecret {
        webhook: Some(describe(&api, webhook).await?),
        secret: secret.plaintext,
    };
    api.stage_response(&response, ChangeKind::Administration);
    store
        .webhooks()
        .rotate_secret(id, &secret.encrypted, expires_s)
        .await?;
    Ok(response)
}

async fn test_webhook(
    api: ScopedApi,
    params: TestWebhookRequest,
) -> Result<TestWebhookResponse, Problem> {
    let webhook = api.find_webhook(&params.webhook).await?;
    api.context.webhooks.send_test(&webhook).await.map_err(|error| {
                sampled!(info, webhook = %webhook.id, error = &error as &dyn Error, "webhook test failed");
                let (code, reason) = match error {
            DeliveryError::Overloaded => (Code::ResourceExhausted, RATE_LIMITED),
                    _ => (Code::FailedPrecondition, "delivery_failed"),
                };
                Problem::new(code, reason, format!("failed to deliver the test event: {error}"))
            })?;
    Ok(TestWebhookResponse {})
}

async fn retry_delivery(api: ScopedApi, params: RetryDeliveryRequest) -> Result<Delivery, Problem> {
    let webhook = api.find_webhook(&params.webhook).await?;
    let Ok(event) = params.event.parse::<EventId>() else {
        return Err(Problem::not_found("delivery", &params.event));
    };

    let deliveries = api.store.checked_for_scope(&webhook.scope())?.deliveries();
    let destination = Destination::Webhook(webhook.id);
    deliveries.retry(&destination, event, now_ms()).await?;

    match deliveries.get(&destination, event).await? {
        Some(delivery) => Ok(delivery_to_proto(delivery)),
        None => Err(Problem::not_found("delivery", &params.event)),
    }
}

async fn find_webhook_to_change(api: &ScopedApi, text: &str) -> Result<WebhookRecord, Problem> {
    let webhook = api.find_webhook(text).await?;
    warn_if_owned(api, "webhook", &webhook.label(), webhook.id).await?;
    Ok(webhook)
}

/// Validates a URL, and returns it as it is stored.
fn encrypt_url(api: &ScopedApi, id: WebhookId, text: &str) -> Result<String, Problem> {
    let url = api
        .context
        .webhooks
        .normalize_url(text)
        .map_err(|error| Problem::invalid_field("url", error))?;
    api.context
        .webhooks
        .encrypt_url(id, &url)
        .map_err(encryption_failed)
}

/// Returns `None` instead of an error if the stored URL is corrupt, so that the webhook can still be
/// repaired or deleted.
fn decrypt_url(api: &ScopedApi, webhook: &WebhookRecord) -> Option<String> {
    match api.context.webhooks.decrypt_url(webhook) {
        Ok(url) => Some(url),
        Err(error) => {
            sampled!(warn, webhook = %webhook.id, error = &error as &dyn Error, "failed to decrypt a webhook URL");
            None
        }
    }
}

fn generate_secret(api: &ScopedApi, id: WebhookId) -> Result<SigningSecret, Problem> {
    api.context
        .webhooks
        .generate_secret(id)
        .map_err(encryption_failed)
}

fn encryption_failed(error: SealError) -> Problem {
    error!(
        error = &error as &dyn Error,
        "failed to encrypt a webhook's URL or secret"
    );
    Problem::new(
        Code::Internal,
        "internal",
        "internal error; see the gateway log for details",
    )
}

fn audit_summary(api: &ScopedApi, webhook: &WebhookRecord) -> String {
    let types = if webhook.event_types.is_empty() {
        "all events".to_owned()
    } else {
        webhook.event_types.join(" ")
    };
    let paused = if webhook.paused { ", paused" } else { "" };
    format!(
        "webhook {} to {}, {types}{paused}",
        webhook.id,
        origin(&decrypt_url(api, webhook).unwrap_or_default())
    )
}

async fn describe(api: &ScopedApi, webhook: WebhookRecord) -> Result<Webhook, Problem> {
    let pending = count_pending(api, &[webhook.id]).await?;
    let count = pending.get(&webhook.id).copied().unwrap_or(0);
    Ok(webhook_to_proto(api, webhook, count))
}

async fn describe_all(
    api: &ScopedApi,
    webhooks: Vec<WebhookRecord>,
) -> Result<Vec<Webhook>, Problem> {
    let ids: Vec<_> = webhooks.iter().map(|webhook| webhook.id).collect();
    let pending = count_pending(api, &ids).await?;

    let described = webhooks.into_iter().map(|webhook| {
        let count = pending.get(&webhook.id).copied().unwrap_or_default();
        webhook_to_proto(api, webhook, count)
    });
    Ok(described.collect())
}

/// Counts the pending deliveries of those webhooks that have any.
async fn count_pending(
    api: &ScopedApi,
    ids: &[WebhookId],
) -> Result<BTreeMap<WebhookId, u32>, Problem> {
    let store = api.store.unscoped();
    Ok(store.deliveries().count_pending_of(ids).await?)
}

fn webhook_to_proto(api: &ScopedApi, webhook: WebhookRecord, pending_deliveries: u32) -> Webhook {
    let previous_expires_s = webhook
        .previous_secret
        .as_ref()
        .map(|previous| previous.expires_s)
        .filter(|expires_s| *expires_s > now_s());
    Webhook {
        id: webhook.id.to_string(),
        customer: webhook.scope().label().unwrap_or_default(),
        url: decrypt_url(api, &webhook).unwrap_or_default(),
        event_types: if webhook.event_types.is_empty() {
            vec![ALL_TYPES.to_owned()]
        } else {
            webhook.event_types
        },
        description: webhook.description,
        paused: webhook.paused,
        create_time: time::from_seconds(webhook.created_s),
        created_by: creator_name(webhook.creator.as_ref()),
        previous_secret_expire_time: previous_expires_s.and_then(time::from_seconds),
        pending_deliveries,
    }
}

fn delivery_to_proto(delivery: DeliveryRecord) -> Delivery {
    let state = match delivery.state {
        DeliveryState::Pending => v1::DeliveryState::Pending,
        DeliveryState::Delivered => v1::DeliveryState::Delivered,
        DeliveryState::Failed => v1::DeliveryState::Failed,
    };
    Delivery {
        event: Some(event_to_proto(delivery.event)),
        state: state.into(),
        attempts: delivery.attempts,
        last_attempt_time: delivery.last_attempt_ms.and_then(time::from_millis),
        last_status: delivery.last_status.map_or(0, u32::from),
        last_error: delivery.last_error,
        next_attempt_time: delivery.next_attempt_ms.and_then(time::from_millis),
    }
}
