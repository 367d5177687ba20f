//! Webhooks, and the deliveries of events to webhooks and receivers.

use std::{fmt, str::FromStr};

use warren_core::id::{CustomerId, Name, WebhookId};

use super::{Creator, CustomerRef, EventId, EventRecord, Scope};

/// An endpoint that receives lifecycle events. Its `Debug` output omits the encrypted values.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookRecord {
    pub id: WebhookId,
    /// Its name in the setup file that declared it, which is unique within its scope.
    pub name: Option<Name>,
    /// `None` if it receives the events of all groups.
    pub customer: Option<CustomerRef>,
    /// The URL is encrypted because it often contains a token.
    pub encrypted_url: String,
    /// Empty for all types.
    pub event_types: Vec<String>,
    pub description: String,
    pub paused: bool,
    pub created_s: u64,
    /// The secret that signs requests.
    pub encrypted_secret: String,
    pub previous_secret: Option<PreviousSecret>,
    pub creator: Option<Creator>,
}

/// A signing secret that was replaced. It also signs requests until it expires.
#[derive(Clone, PartialEq, Eq)]
pub struct PreviousSecret {
    pub encrypted: String,
    pub expires_s: u64,
}

/// Changes the settings that are `Some`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebhookChange {
    pub encrypted_url: Option<String>,
    pub event_types: Option<Vec<String>>,
    pub description: Option<String>,
    pub paused: Option<bool>,
    pub creator: Option<Creator>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum DeliveryState {
    #[default]
    Pending,
    Delivered,
    Failed,
}

/// Where an event is delivered.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// A webhook that was created with the API. It gets lifecycle events.
    Webhook(WebhookId),
    /// A receiver in the gateway's config file. It gets the events that need an operator.
    Receiver(Name),
}

/// The delivery of one event to one destination.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryRecord {
    pub event: EventRecord,
    pub state: DeliveryState,
    pub attempts: u32,
    /// `None` unless it is pending, and also while it waits for an earlier event of its group.
    pub next_attempt_ms: Option<u64>,
    /// An attempt that fails after this time is the last.
    pub retry_until_ms: u64,
    pub last_attempt_ms: Option<u64>,
    /// The HTTP status of the last attempt, if there was a response.
    pub last_status: Option<u16>,
    pub last_error: String,
    /// The email recipients that have not accepted it yet. Empty for all.
    pub remaining: Vec<String>,
}

/// A delivery whose next attempt is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DueDelivery {
    pub destination: Destination,
    pub event: EventId,
    /// The customer that the event is about.
    pub customer: Option<CustomerId>,
    /// Whether the destination is the operator's, and not a customer's.
    pub is_global: bool,
    pub attempts: u32,
}

/// The result of one delivery attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptRecord {
    pub destination: Destination,
    pub event: EventId,
    pub state: DeliveryState,
    pub ended_ms: u64,
    /// Set if the delivery is still pending.
    pub next_attempt_ms: Option<u64>,
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    pub error: String,
    /// See [`DeliveryRecord::remaining`].
    pub remaining: Vec<String>,
}

impl DeliveryRecord {
    /// How long failed attempts are repeated, from the event or from a manual retry.
    pub const RETRY_PERIOD_MS: u64 = 24 * 3_600_000;
}

impl WebhookRecord {
    /// Returns the purpose for which a webhook's URL is encrypted.
    pub fn url_purpose(webhook: WebhookId) -> String {
        format!("URL of webhook {webhook}")
    }

    /// Returns the purpose for which a webhook's signing secrets are encrypted.
    pub fn secret_purpose(webhook: WebhookId) -> String {
        format!("signing secret of webhook {webhook}")
    }

    /// Returns its name, or else its ID.
    pub fn name_or_id(&self) -> String {
        let name = self.name.as_ref();
        name.map_or_else(|| self.id.to_string(), Name::to_string)
    }

    /// Returns [`Self::name_or_id`], after `CUSTOMER/` if it has a customer.
    pub fn label(&self) -> String {
        Self::label_of(self.customer.as_ref(), &self.name_or_id())
    }

    /// Returns the [`Self::label`] of a webhook with this customer and name.
    pub fn label_of(customer: Option<&CustomerRef>, name: &str) -> String {
        match customer {
            Some(customer) => format!("{}/{name}", customer.name),
            None => name.to_owned(),
        }
    }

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

impl fmt::Debug for PreviousSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreviousSecret")
            .field("expires_s", &self.expires_s)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Webhook(id) => id.fmt(f),
            Self::Receiver(name) => write!(f, "receiver/{name}"),
        }
    }
}

impl FromStr for Destination {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.strip_prefix("receiver/") {
            Some(name) => name.parse().map(Self::Receiver).map_err(drop),
            None => text.parse().map(Self::Webhook).map_err(drop),
        }
    }
}
