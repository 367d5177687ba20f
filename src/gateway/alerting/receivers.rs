//! Those who are told: which groups each one hears of, and how a message gets there.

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

/// One try, from the name's look-up to the answer.
const SEND_WITHIN: Duration = Duration::from_secs(20);
/// The same where a person waits for it.
const TEST_WITHIN: Duration = Duration::from_secs(8);
const PREFIX: &str = "receiver/";

/// The receivers of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Receivers {
    all: Arc<[Receiver]>,
    /// Where people find the console; also names the sender.
    url: Arc<str>,
}

/// What a receiver has got and what not, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub name: Name,
    /// `webhook` or `email`.
    pub way: &'static str,
    /// A host, or mail addresses.
    pub place: String,
    pub last_ok_ms: Option<u64>,
    /// Why the last try failed; empty when it did not.
    pub last_error: String,
    /// Groups with news that it has not got.
    pub waiting: usize,
}

/// Why a test message did not arrive.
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

    /// Reads from the store, so that every gateway gives the same answer.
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

    /// Sends a test message now, once. Returns what the receiver refused of it, such as one of several
    /// addresses.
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

/// `msg_` and 128 random bits: receivers take a second message with the same id for a repeat.
pub(crate) fn message_id() -> String {
    format!("msg_{:032x}", rand::rng().random::<u128>())
}

pub(crate) fn key(receiver: &str) -> String {
    format!("{PREFIX}{receiver}")
}

/// The outboxes among what the store keeps.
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
