//! The configured receivers: routes events to them, delivers notifications and reports delivery
//! status.

use std::sync::Arc;

use thiserror::Error;
use warren_api::{time, v1};
use warren_core::{id::Name, message_formatting::join};
use warren_gateway_config::config::notify::{ReceiverConfig, ReceiverTransport};
use warren_store::{DeliveryState, Destination, EventRecord, Result, Store};

use crate::{
    email::{self, Recipients},
    lifecycle::event::{EventData, TEST, unrecorded_event},
    outcome::{Accepted, DeliveryError, TEST_TIMEOUT, with_timeout},
    webhook,
};

/// The receivers of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Receivers {
    all: Arc<[ReceiverConfig]>,
    /// The gateway's public URL, used for console links and as the CloudEvents `source`.
    url: Arc<str>,
}

/// Why a test notification was not delivered.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TestNotificationError {
    #[error("receiver `{name}` not found (configured receivers: {known})")]
    UnknownReceiver { name: String, known: String },
    #[error("failed to send test notification to `{name}`: {reason}")]
    DeliveryFailed { name: Name, reason: String },
}

impl Receivers {
    pub fn new(all: Vec<ReceiverConfig>, url: &str) -> Self {
        Self {
            all: all.into(),
            url: url.into(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        self.all.iter().map(|receiver| &receiver.name)
    }

    pub(crate) fn subscribed_to(&self, event: &EventData) -> Vec<Name> {
        let matching = self.all.iter().filter(|one| is_subscribed(one, event));
        matching.map(|receiver| receiver.name.clone()).collect()
    }

    /// Returns the status of every receiver. It is read from the store, so all gateways report the
    /// same.
    pub async fn list_status(&self, store: &Store) -> Result<Vec<v1::Receiver>> {
        let pending = store.deliveries().count_pending().await?;
        let mut list = Vec::new();
        for ReceiverConfig {
            name, transport, ..
        } in self.all.iter()
        {
            let key = Destination::Receiver(name.clone());
            let delivered = store
                .deliveries()
                .list(&key, Some(DeliveryState::Delivered), None, 1)
                .await?
                .pop();
            let attempted = store.deliveries().last_attempted(&key).await?;

            let (kind, destination) = match transport {
                ReceiverTransport::Webhook(config) => (
                    v1::ReceiverType::Webhook,
                    webhook::display_origin(config).await,
                ),
                ReceiverTransport::Email(config) => {
                    let to: Vec<_> = config.to.iter().map(|to| to.as_str()).collect();
                    (v1::ReceiverType::Email, to.join(", "))
                }
            };

            list.push(v1::Receiver {
                name: name.to_string(),
                r#type: kind.into(),
                destination,
                last_send_time: delivered
                    .and_then(|delivery| time::from_millis(delivery.last_attempt_ms?)),
                last_error: attempted.unwrap_or_default().last_error,
                pending_deliveries: pending.get(&key).copied().unwrap_or_default(),
            });
        }
        Ok(list)
    }

    /// Sends a test notification without retries. Returns a warning if only some recipients
    /// accepted it.
    ///
    /// # Errors
    ///
    /// Fails if no receiver is called `name`, or if the delivery fails or times out.
    pub async fn send_test(&self, name: &str) -> Result<Option<String>, TestNotificationError> {
        let Some(receiver) = self.names().find(|receiver| receiver.as_str() == name) else {
            let known = if self.is_empty() {
                "none".to_owned()
            } else {
                join(self.names(), ", ")
            };
            return Err(TestNotificationError::UnknownReceiver {
                name: name.to_owned(),
                known,
            });
        };

        let event = unrecorded_event(TEST, name, &self.url, &EventData::default());
        match with_timeout(TEST_TIMEOUT, self.send(receiver, &event, Recipients::All)).await {
            Ok(accepted) if accepted.warning.is_empty() => Ok(None),
            Ok(accepted) => Ok(Some(accepted.warning)),
            Err(error) => Err(TestNotificationError::DeliveryFailed {
                name: receiver.clone(),
                reason: error.to_string(),
            }),
        }
    }

    /// Makes one attempt to deliver `event`. A webhook ignores `recipients`.
    pub(crate) async fn send(
        &self,
        name: &Name,
        event: &EventRecord,
        recipients: Recipients<'_>,
    ) -> Result<Accepted, DeliveryError> {
        let Some(receiver) = self.all.iter().find(|receiver| receiver.name == *name) else {
            return Err(DeliveryError::Rejected(
                "receiver is no longer configured".to_owned(),
            ));
        };
        let ca = receiver.ca.as_deref();
        match &receiver.transport {
            ReceiverTransport::Webhook(config) => webhook::send(config, ca, event).await,
            ReceiverTransport::Email(config) => email::send(config, ca, event, recipients).await,
        }
    }
}

/// Only a receiver without a filter gets the events about the gateways.
fn is_subscribed(receiver: &ReceiverConfig, event: &EventData) -> bool {
    let ReceiverConfig {
        groups, customers, ..
    } = receiver;
    if groups.is_empty() && customers.is_empty() {
        return true;
    }

    if let Some(group) = &event.group
        && (groups.contains(&group.id) || groups.contains(&event.group_label()))
    {
        return true;
    }
    event
        .customer
        .as_ref()
        .is_some_and(|customer| customers.iter().any(|name| name.as_str() == customer.name))
}
