//! The configured receivers: routes alerts to them, delivers notifications and reports delivery status.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::Rng;
use thiserror::Error;
use tokio::time::timeout;
use warren_core::id::Name;
use warren_gateway_config::config::notify::{ReceiverConfig, ReceiverTransport};
use warren_store::{Result, Store, clock::now_ms};

use crate::{
    email,
    outbox::{DeliveryOutcome, GroupChanges, Notification, Outbox},
    webhook,
};

/// Timeout for one delivery attempt, from DNS resolution to the response.
pub(crate) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a test notification. Shorter, because an operator is waiting for the result.
const TEST_TIMEOUT: Duration = Duration::from_secs(8);
const OUTBOX_KEY_PREFIX: &str = "receiver/";

/// The receivers of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Receivers {
    all: Arc<[ReceiverConfig]>,
    /// The gateway's public URL, used for console links and as the CloudEvents `source`.
    url: Arc<str>,
}

/// The delivery status of one receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverStatus {
    pub name: Name,
    /// `webhook` or `email`.
    pub transport: &'static str,
    /// The webhook's origin, or the email recipients.
    pub destination: String,
    /// Time of the last successful delivery, in Unix milliseconds.
    pub last_success_ms: Option<u64>,
    /// The error of the last delivery attempt. Empty if it succeeded.
    pub last_error: String,
    /// Number of groups with undelivered changes.
    pub pending_groups: usize,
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
        Self { all: all.into(), url: url.into() }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        self.all.iter().map(|receiver| &receiver.name)
    }

    pub(crate) fn subscribed_to(&self, group: &GroupChanges) -> impl Iterator<Item = &Name> {
        self.all.iter().filter(|receiver| matches_group(receiver, group)).map(|receiver| &receiver.name)
    }

    /// Returns the status of every receiver. It is read from the store, so all gateways report the same.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn list_status(&self, store: &Store) -> Result<Vec<ReceiverStatus>> {
        let saved = parse_outboxes(&store.notifier().load_state().await?);
        let status = |receiver: &ReceiverConfig| {
            let outbox = saved.get(receiver.name.as_str());
            let (transport, destination) = match &receiver.transport {
                ReceiverTransport::Webhook(config) => ("webhook", webhook::display_origin(config)),
                ReceiverTransport::Email(config) => {
                    let to: Vec<_> = config.to.iter().map(|to| to.as_str()).collect();
                    ("email", to.join(", "))
                }
            };
            ReceiverStatus {
                name: receiver.name.clone(),
                transport,
                destination,
                last_success_ms: outbox.and_then(|outbox| outbox.last_success_ms),
                last_error: outbox.map_or_else(String::new, |outbox| outbox.last_error.clone()),
                pending_groups: outbox.map_or(0, Outbox::pending_group_count),
            }
        };
        Ok(self.all.iter().map(status).collect())
    }

    /// Sends a test notification without retries. Returns a warning if only some recipients accepted it.
    ///
    /// # Errors
    ///
    /// Fails if no receiver is called `name`, or if the delivery fails or times out.
    pub async fn send_test(&self, name: &str) -> Result<Option<String>, TestNotificationError> {
        let receiver = self.all.iter().find(|receiver| receiver.name.as_str() == name);
        let receiver = receiver.ok_or_else(|| TestNotificationError::UnknownReceiver {
            name: name.to_owned(),
            known: match self.names().map(Name::as_str).collect::<Vec<_>>().join(", ") {
                none if none.is_empty() => "none".to_owned(),
                some => some,
            },
        })?;
        let notification = Notification {
            id: new_notification_id(),
            created_ms: now_ms(),
            groups: Vec::new(),
            omitted_groups: 0,
            is_test: true,
        };
        match self.deliver(&receiver.name, &notification, &[], TEST_TIMEOUT).await {
            DeliveryOutcome::Delivered { rejected } => Ok(rejected),
            DeliveryOutcome::Rejected { reason } | DeliveryOutcome::Failed { reason, .. } => {
                Err(TestNotificationError::DeliveryFailed { name: receiver.name.clone(), reason })
            }
        }
    }

    pub(crate) async fn deliver(
        &self,
        name: &Name,
        notification: &Notification,
        remaining: &[String],
        limit: Duration,
    ) -> DeliveryOutcome {
        let Some(receiver) = self.all.iter().find(|receiver| receiver.name == *name) else {
            return DeliveryOutcome::Rejected { reason: "receiver is no longer configured".to_owned() };
        };
        let ca = receiver.ca.as_deref();
        let sent = async {
            match &receiver.transport {
                ReceiverTransport::Webhook(config) => {
                    webhook::send(config, ca, notification, &self.url, now_ms() / 1_000).await
                }
                ReceiverTransport::Email(config) => {
                    email::send(config, ca, notification, &self.url, remaining).await
                }
            }
        };
        timeout(limit, sent).await.unwrap_or_else(|_| DeliveryOutcome::Failed {
            reason: format!("timed out after {}s", limit.as_secs()),
            remaining: remaining.to_vec(),
            retry_after: None,
        })
    }
}

/// Returns a new notification ID: `msg_` followed by 128 random bits in hex.
pub(crate) fn new_notification_id() -> String {
    format!("msg_{:032x}", rand::rng().random::<u128>())
}

pub(crate) fn outbox_key(receiver: &str) -> String {
    format!("{OUTBOX_KEY_PREFIX}{receiver}")
}

/// Parses the outboxes in the saved notifier state, by receiver name. Skips unreadable entries.
pub(crate) fn parse_outboxes(saved: &BTreeMap<String, String>) -> BTreeMap<String, Outbox> {
    let outboxes = saved.iter().filter_map(|(key, value)| {
        let name = key.strip_prefix(OUTBOX_KEY_PREFIX)?;
        Some((name.to_owned(), serde_json::from_str(value).ok()?))
    });
    outboxes.collect()
}

fn matches_group(receiver: &ReceiverConfig, group: &GroupChanges) -> bool {
    if receiver.groups.is_empty() && receiver.customers.is_empty() {
        return true;
    }
    let customer = group.label.split_once('/').map(|(customer, _)| customer);
    receiver.groups.iter().any(|name| *name == group.label || *name == group.id)
        || receiver.customers.iter().any(|name| Some(name.as_str()) == customer)
}
