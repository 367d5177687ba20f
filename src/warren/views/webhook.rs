//! Output of `warren webhooks` and `warren events`.

use std::collections::BTreeMap;

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use super::{DisplayTime, non_empty};
use crate::output::TableRow;

#[derive(Debug, Serialize)]
pub(crate) struct WebhookView {
    pub(crate) id: String,
    customer: Option<String>,
    url: String,
    event_types: Vec<String>,
    description: String,
    paused: bool,
    created: DisplayTime,
    created_by: Option<String>,
    previous_secret_expires: DisplayTime,
    pending_deliveries: u32,
}

#[derive(Debug, Serialize)]
pub(crate) struct WebhookSecretView {
    #[serde(flatten)]
    pub(crate) webhook: WebhookView,
    pub(crate) secret: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct DeliveryView {
    event: EventView,
    state: String,
    attempts: u32,
    last_attempt: DisplayTime,
    last_status: Option<u32>,
    last_error: Option<String>,
    next_attempt: DisplayTime,
}

#[derive(Debug, Serialize)]
pub(crate) struct EventView {
    id: String,
    r#type: String,
    time: DisplayTime,
    subject: String,
    customer: Option<EventObjectView>,
    group: Option<EventObjectView>,
    agent: Option<EventObjectView>,
    resource: Option<EventObjectView>,
    state: String,
    previous_state: Option<String>,
    reason: Option<String>,
    message: Option<String>,
}

#[derive(Debug, Serialize)]
struct EventObjectView {
    id: String,
    name: String,
    display_name: Option<String>,
    external_id: Option<String>,
    labels: BTreeMap<String, String>,
}

impl From<v1::Webhook> for WebhookView {
    fn from(webhook: v1::Webhook) -> Self {
        Self {
            id: webhook.id,
            customer: non_empty(webhook.customer),
            url: webhook.url,
            event_types: webhook.event_types,
            description: webhook.description,
            paused: webhook.paused,
            created: webhook.create_time.into(),
            created_by: non_empty(webhook.created_by),
            previous_secret_expires: webhook.previous_secret_expire_time.into(),
            pending_deliveries: webhook.pending_deliveries,
        }
    }
}

impl From<v1::Delivery> for DeliveryView {
    fn from(delivery: v1::Delivery) -> Self {
        Self {
            state: delivery.state().json_name(),
            event: delivery.event.unwrap_or_default().into(),
            attempts: delivery.attempts,
            last_attempt: delivery.last_attempt_time.into(),
            last_status: Some(delivery.last_status).filter(|status| *status != 0),
            last_error: non_empty(delivery.last_error),
            next_attempt: delivery.next_attempt_time.into(),
        }
    }
}

impl From<v1::LifecycleEvent> for EventView {
    fn from(event: v1::LifecycleEvent) -> Self {
        let data = event.data.unwrap_or_default();
        let object = |object: v1::EventObject| EventObjectView {
            id: object.id,
            name: object.name,
            display_name: non_empty(object.display_name),
            external_id: non_empty(object.external_id),
            labels: object.labels.into_iter().collect(),
        };
        Self {
            id: event.id,
            r#type: event.r#type,
            time: event.time.into(),
            subject: event.subject,
            customer: data.customer.map(object),
            group: data.group.map(object),
            agent: data.agent.map(object),
            resource: data.resource.map(object),
            state: data.state,
            previous_state: non_empty(data.previous_state),
            reason: non_empty(data.reason),
            message: non_empty(data.message),
        }
    }
}

impl EventView {
    /// Returns the subject as a path of names, such as `acme/site-1/orders`.
    fn path(&self) -> String {
        let objects = [&self.customer, &self.group, &self.agent, &self.resource]
            .into_iter()
            .flatten();
        objects
            .map(|object| object.name.as_str())
            .collect::<Vec<_>>()
            .join("/")
    }
}

impl TableRow for WebhookView {
    const COLUMNS: &'static [&'static str] =
        &["ID", "CUSTOMER", "URL", "EVENTS", "STATE", "PENDING"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.customer.clone().unwrap_or_else(|| "(all)".to_owned()),
            self.url.clone(),
            self.event_types.join(", "),
            if self.paused { "Paused" } else { "Active" }.to_owned(),
            self.pending_deliveries.to_string(),
        ]
    }
}

impl TableRow for DeliveryView {
    const COLUMNS: &'static [&'static str] =
        &["EVENT", "TYPE", "STATE", "ATTEMPTS", "NEXT", "LAST ERROR"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.event.id.clone(),
            self.event.r#type.clone(),
            self.state.clone(),
            self.attempts.to_string(),
            self.next_attempt.relative(),
            self.last_error.clone().unwrap_or_default(),
        ]
    }
}

impl TableRow for EventView {
    const COLUMNS: &'static [&'static str] = &["TIME", "TYPE", "SUBJECT", "STATE", "MESSAGE"];

    fn cells(&self) -> Vec<String> {
        let message = self.message.clone().unwrap_or_default();
        vec![
            self.time.relative(),
            self.r#type.clone(),
            self.path(),
            self.state.clone(),
            message,
        ]
    }
}
