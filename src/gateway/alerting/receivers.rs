//! The configured receivers: routes alerts to them, delivers notifications and reports delivery
//! status.

use std::sync::Arc;

use thiserror::Error;
use warren_api::{time, v1};
use warren_core::id::Name;
use warren_gateway_config::config::notify::{ReceiverConfig, ReceiverTransport};
use warren_store::{DeliveryState, Destination, Result, Store, clock::now_ms};

use crate::{
    email,
    outbox::{GroupChanges, Notification, Outbox, count_groups_in_flight},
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

    pub(crate) fn subscribed_to(&self, group: &GroupChanges) -> impl Iterator<Item = &Name> {
        self.all
            .iter()
            .filter(|receiver| matches_group(receiver, group))
            .map(|receiver| &receiver.name)
    }

    /// Returns the status of every receiver. It is read from the store, so all gateways report the
    /// same.
    pub async fn list_status(&self, store: &Store) -> Result<Vec<v1::Receiver>> {
        let saved = store.notifier().load_state().await?;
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
            // The latest notification may not have been tried yet.
            let latest = store.deliveries().list(&key, None, None, 2).await?;
            let attempted = latest.into_iter().find(|delivery| delivery.attempts > 0);
            let pending = Outbox::load(&saved, name).group_count()
                + count_groups_in_flight(store, name).await?;
            let (kind, destination) = match transport {
                ReceiverTransport::Webhook(config) => {
                    (v1::ReceiverType::Webhook, webhook::display_origin(config))
                }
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
                pending_groups: u32::try_from(pending).unwrap_or(u32::MAX),
            });
        }
        Ok(list)
    }

    /// Sends a test notification without retries. Returns a warning, which is empty if all
    /// recipients accepted it.
    ///
    /// # Errors
    ///
    /// Fails if no receiver is called `name`, or if the delivery fails or times out.
    pub async fn send_test(&self, name: &str) -> Result<String, TestNotificationError> {
        let receiver = self.names().find(|known| known.as_str() == name);
        let receiver = receiver.ok_or_else(|| TestNotificationError::UnknownReceiver {
            name: name.to_owned(),
            known: match self
                .names()
                .map(Name::as_str)
                .collect::<Vec<_>>()
                .join(", ")
            {
                none if none.is_empty() => "none".to_owned(),
                some => some,
            },
        })?;
        let notification = Notification {
            is_test: true,
            ..Notification::new(now_ms())
        };
        match with_timeout(TEST_TIMEOUT, self.send(receiver, &notification, &[])).await {
            Ok(accepted) => Ok(accepted.warning),
            Err(error) => Err(TestNotificationError::DeliveryFailed {
                name: receiver.clone(),
                reason: error.to_string(),
            }),
        }
    }

    /// `remaining` limits an email to some of its recipients, unless it is empty.
    pub(crate) async fn send(
        &self,
        name: &Name,
        notification: &Notification,
        remaining: &[String],
    ) -> Result<Accepted, DeliveryError> {
        let Some(receiver) = self.all.iter().find(|receiver| receiver.name == *name) else {
            return Err(DeliveryError::Rejected(
                "receiver is no longer configured".to_owned(),
            ));
        };
        let ca = receiver.ca.as_deref();
        match &receiver.transport {
            ReceiverTransport::Webhook(config) => {
                webhook::send(config, ca, notification, &self.url).await
            }
            ReceiverTransport::Email(config) => {
                email::send(config, ca, notification, &self.url, remaining).await
            }
        }
    }
}

fn matches_group(receiver: &ReceiverConfig, group: &GroupChanges) -> bool {
    if receiver.groups.is_empty() && receiver.customers.is_empty() {
        return true;
    }
    let customer = group.label.split_once('/').map(|(customer, _)| customer);
    receiver
        .groups
        .iter()
        .any(|name| *name == group.label || *name == group.id)
        || receiver
            .customers
            .iter()
            .any(|name| Some(name.as_str()) == customer)
}
