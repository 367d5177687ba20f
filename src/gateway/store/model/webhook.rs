//! Webhooks and the deliveries of events to them.

use std::{fmt, str::FromStr};

use warren_core::id::{CustomerId, WebhookId};

use super::{Creator, CustomerRef, EventId, EventRecord, Scope};

/// An endpoint that receives lifecycle events. Its `Debug` output omits the encrypted values.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookRecord {
    pub id: WebhookId,
    /// `None` if it receives the events of all groups.
    pub customer: Option<CustomerRef>,
    /// The URL, encrypted, because it often contains a token.
    pub url: String,
    /// Empty for all types.
    pub event_types: Vec<String>,
    pub description: String,
    pub paused: bool,
    pub created_s: u64,
    /// The signing secret, encrypted.
    pub secret: String,
    /// The encrypted secret that also signs requests until `previous_expires_s`.
    pub previous_secret: String,
    pub previous_expires_s: u64,
    pub creator: Option<Creator>,
}

/// Changes the settings that are `Some`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebhookChange {
    /// Encrypted.
    pub url: Option<String>,
    pub event_types: Option<Vec<String>>,
    pub description: Option<String>,
    pub paused: Option<bool>,
    pub creator: Option<Creator>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryState {
    Pending,
    Delivered,
    Failed,
}

/// The delivery of one event to one webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryRecord {
    pub event: EventRecord,
    pub state: DeliveryState,
    pub attempts: u32,
    /// `None` unless it is pending, and also while it waits for an earlier event of its group.
    pub next_attempt_ms: Option<u64>,
    /// An attempt that fails after this time is the last.
    pub retry_until_ms: u64,
    pub last_attempt_ms: Option<u64>,
    /// The HTTP status of the last attempt, or 0 if there was no response.
    pub last_status: u32,
    pub last_error: String,
}

/// A delivery whose next attempt is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DueDelivery {
    pub webhook: WebhookId,
    pub event: EventId,
    /// The customer that the event is about.
    pub customer: Option<CustomerId>,
    /// Whether the webhook receives the events of all groups.
    pub is_global: bool,
    pub attempts: u32,
}

/// The result of one delivery attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptRecord {
    pub webhook: WebhookId,
    pub event: EventId,
    pub state: DeliveryState,
    pub ended_ms: u64,
    /// Set if the delivery is still pending.
    pub next_attempt_ms: Option<u64>,
    pub status: u32,
    pub error: String,
}

impl WebhookRecord {
    pub fn scope(&self) -> Scope {
        self.customer.clone().map_or(Scope::All, Scope::Customer)
    }
}

impl fmt::Debug for WebhookRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookRecord")
            .field("id", &self.id)
            .field("customer", &self.customer)
            .finish_non_exhaustive()
    }
}

impl DeliveryState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Delivered => "delivered",
            Self::Failed => "failed",
        }
    }
}

impl FromStr for DeliveryState {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        [Self::Pending, Self::Delivered, Self::Failed]
            .into_iter()
            .find(|state| state.as_str() == text)
            .ok_or(())
    }
}
