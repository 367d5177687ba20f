//! The configured receivers: routes alerts to them, delivers notifications and reports delivery status.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rand::Rng;
use thiserror::Error;
use tokio::time::timeout;
use warren_core::id::Name;
use warren_gateway_config::config::notify::{Receiver, Way};
use warren_store::{Result, Store, clock::now_ms};

use crate::{
    mail,
    outbox::{GroupNews, Message, Outbox, Outcome},
    webhook,
};

/// Timeout for one delivery attempt, from DNS resolution to the response.
const SEND_WITHIN: Duration = Duration::from_secs(20);
/// Timeout for a test notification. Shorter, because an operator is waiting for the result.
const TEST_WITHIN: Duration = Duration::from_secs(8);
const PREFIX: &str = "receiver/";

/// The receivers of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Receivers {
    all: Arc<[Receiver]>,
    /// The gateway's public URL, used for console links and as the CloudEvents `source`.
    url: Arc<str>,
}

/// The delivery status of one receiver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub name: Name,
    /// `webhook` or `email`.
    pub way: &'static str,
    /// The webhook's origin, or the email recipients.
    pub place: String,
    /// Time of the last successful delivery, in Unix milliseconds.
    pub last_ok_ms: Option<u64>,
    /// The error of the last delivery attempt. Empty if it succeeded.
    pub last_error: String,
    /// Number of groups with undelivered changes.
    pub waiting: usize,
}

/// Why a test notification was not delivered.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TestError {
    #[error("receiver `{name}` not found (configured receivers: {known})")]
    Unknown { name: String, known: String },
    #[error("failed to send test notification to `{name}`: {why}")]
    NotTaken { name: Name, why: String },
}

impl Receivers {
    pub fn new(all: Vec<Receiver>, url: &str) -> Self {
        Self { all: all.into(), url: url.into() }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        self.all.iter().map(|receiver| &receiver.name)
    }

    pub(crate) fn of(&self, group: &GroupNews) -> impl Iterator<Item = &Name> {
        self.all.iter().filter(|receiver| hears_of(receiver, group)).map(|receiver| &receiver.name)
    }

    /// Returns the status of every receiver. It is read from the store, so all gateways report the same.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn list(&self, store: &Store) -> Result<Vec<State>> {
        let kept = outboxes(&store.notifier().load_state().await?);
        let state = |receiver: &Receiver| {
            let outbox = kept.get(receiver.name.as_str());
            let (way, place) = match &receiver.way {
                Way::Webhook(hook) => ("webhook", webhook::place(hook)),
                Way::Mail(mail) => {
                    let to: Vec<_> = mail.to.iter().map(|to| to.as_str()).collect();
                    ("email", to.join(", "))
                }
            };
            State {
                name: receiver.name.clone(),
                way,
                place,
                last_ok_ms: outbox.and_then(|outbox| outbox.last_ok_ms),
                last_error: outbox.map_or_else(String::new, |outbox| outbox.last_error.clone()),
                waiting: outbox.map_or(0, Outbox::waits),
            }
        };
        Ok(self.all.iter().map(state).collect())
    }

    /// Sends a test notification without retries. Returns a warning if only some recipients accepted it.
    ///
    /// # Errors
    ///
    /// Fails if no receiver is called `name`, or if the delivery fails or times out.
    pub async fn test(&self, name: &str) -> Result<Option<String>, TestError> {
        let receiver = self.all.iter().find(|receiver| receiver.name.as_str() == name);
        let receiver = receiver.ok_or_else(|| TestError::Unknown {
            name: name.to_owned(),
            known: match self.names().map(Name::as_str).collect::<Vec<_>>().join(", ") {
                none if none.is_empty() => "none".to_owned(),
                some => some,
            },
        })?;
        let message =
            Message { id: message_id(), made_ms: now_ms(), groups: Vec::new(), left_out: 0, is_test: true };
        match self.send(&receiver.name, &message, &[], TEST_WITHIN).await {
            Outcome::Taken { refused } => Ok(refused),
            Outcome::Refused { why } | Outcome::Failed { why, .. } => {
                Err(TestError::NotTaken { name: receiver.name.clone(), why })
            }
        }
    }

    pub(crate) async fn deliver(&self, name: &Name, message: &Message, left: &[String]) -> Outcome {
        self.send(name, message, left, SEND_WITHIN).await
    }

    async fn send(&self, name: &Name, message: &Message, left: &[String], within: Duration) -> Outcome {
        let Some(receiver) = self.all.iter().find(|receiver| receiver.name == *name) else {
            return Outcome::Refused { why: "receiver is no longer configured".to_owned() };
        };
        let ca = receiver.ca.as_deref();
        let sent = async {
            match &receiver.way {
                Way::Webhook(hook) => webhook::send(hook, ca, message, &self.url, now_ms() / 1_000).await,
                Way::Mail(mail) => mail::send(mail, ca, message, &self.url, left).await,
            }
        };
        timeout(within, sent).await.unwrap_or_else(|_| Outcome::Failed {
            why: format!("timed out after {}s", within.as_secs()),
            left: left.to_vec(),
            wait: None,
        })
    }
}

/// Returns a new notification ID: `msg_` followed by 128 random bits in hex.
pub(crate) fn message_id() -> String {
    format!("msg_{:032x}", rand::rng().random::<u128>())
}

pub(crate) fn key(receiver: &str) -> String {
    format!("{PREFIX}{receiver}")
}

/// Parses the outboxes in the saved notifier state, by receiver name. Skips unreadable entries.
pub(crate) fn outboxes(kept: &BTreeMap<String, String>) -> BTreeMap<String, Outbox> {
    let outboxes = kept.iter().filter_map(|(key, value)| {
        let name = key.strip_prefix(PREFIX)?;
        Some((name.to_owned(), serde_json::from_str(value).ok()?))
    });
    outboxes.collect()
}

fn hears_of(receiver: &Receiver, group: &GroupNews) -> bool {
    if receiver.groups.is_empty() && receiver.customers.is_empty() {
        return true;
    }
    let customer = group.label.split_once('/').map(|(customer, _)| customer);
    receiver.groups.iter().any(|name| *name == group.label || *name == group.id)
        || receiver.customers.iter().any(|name| Some(name.as_str()) == customer)
}
