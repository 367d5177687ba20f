//! The types and the JSON format of lifecycle events. `LifecycleEvent` in `proto/admin.proto` has
//! the same fields.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use warren_core::{
    condition::{Condition, Severity},
    message_formatting::{join, truncate},
};
use warren_store::{EventId, EventRecord, EventSubject, clock::now_ms};

const MAX_MESSAGE_BYTES: usize = 300;
pub(crate) const CLOUD_EVENT_CONTENT_TYPE: &str = "application/cloudevents+json; charset=utf-8";
/// The subject of events about the gateways themselves.
pub(crate) const GATEWAYS_SUBJECT: &str = "gateways";

/// The CloudEvents version.
pub const SPEC_VERSION: &str = "1.0";

pub(super) const AGENT_CONNECTED: &str = "warren.agent.connected";
pub(super) const AGENT_DISCONNECTED: &str = "warren.agent.disconnected";
pub(super) const GROUP_STATE_CHANGED: &str = "warren.group.state_changed";
pub(super) const GROUP_DELETED: &str = "warren.group.deleted";
pub(super) const RESOURCE_UP: &str = "warren.resource.up";
pub(super) const RESOURCE_DOWN: &str = "warren.resource.down";
pub(crate) const RESOURCE_DELETED: &str = "warren.resource.deleted";
pub(super) const CONDITION_RAISED: &str = "warren.condition.raised";
pub(crate) const CONDITION_CLEARED: &str = "warren.condition.cleared";
pub(crate) const TEST: &str = "warren.test";

/// The types that a webhook can subscribe to.
pub const EVENT_TYPES: [&str; 9] = [
    AGENT_CONNECTED,
    AGENT_DISCONNECTED,
    GROUP_STATE_CHANGED,
    GROUP_DELETED,
    RESOURCE_UP,
    RESOURCE_DOWN,
    RESOURCE_DELETED,
    CONDITION_RAISED,
    CONDITION_CLEARED,
];

/// The `data` of an event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventData {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub customer: Option<EventSubject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<EventSubject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<EventSubject>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<EventSubject>,
    pub state: String,
    pub previous_state: String,
    pub severity: Severity,
    pub previous_severity: Severity,
    pub reason: String,
    pub message: String,
    pub conditions: Vec<EventCondition>,
}

/// A warning or critical condition, and what it applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventCondition {
    /// The ID of an agent, group or gateway, or the name of a resource.
    pub subject: String,
    pub name: String,
    pub code: String,
    pub severity: Severity,
    pub message: String,
    pub advice: String,
}

impl EventData {
    /// Parses the data of a stored event. An event whose data is unreadable is still worth
    /// reporting, so the result is then empty.
    pub fn of(event: &EventRecord) -> Self {
        serde_json::from_str(&event.data).unwrap_or_default()
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("an event's data serializes to JSON")
    }

    /// Returns `GROUP` or `CUSTOMER/GROUP`, or nothing if the event is not about a group.
    pub(crate) fn group_label(&self) -> String {
        let parts = self.customer.iter().chain(&self.group);
        join(parts.map(|part| &part.name), "/")
    }
}

impl EventCondition {
    pub(crate) fn new(subject: &str, name: &str, condition: &Condition) -> Self {
        Self {
            subject: subject.to_owned(),
            name: name.to_owned(),
            code: condition.kind.code().to_owned(),
            severity: condition.kind.severity(),
            message: sanitize_line(&condition.to_string()),
            advice: condition.kind.advice().to_owned(),
        }
    }
}

/// Returns an event that is sent without being saved in the store.
pub(crate) fn unrecorded_event(
    kind: &str,
    subject: &str,
    source: &str,
    data: &EventData,
) -> EventRecord {
    EventRecord {
        id: EventId::default().next(now_ms(), rand::random()),
        kind: kind.to_owned(),
        subject: subject.to_owned(),
        source: source.to_owned(),
        created_ms: now_ms(),
        data: data.to_json(),
    }
}

/// Returns the body of a webhook request. It is the same for every attempt.
pub(crate) fn render_body(event: &EventRecord) -> String {
    let body = json!({
        "specversion": SPEC_VERSION,
        "id": event.id.to_string(),
        "source": event.source,
        "type": event.kind,
        "time": to_timestamp(event.created_ms),
        "subject": event.subject,
        "data": serde_json::from_str::<Value>(&event.data).unwrap_or_default(),
    });
    body.to_string()
}

/// Truncates untrusted `text` and replaces its control characters.
pub(crate) fn sanitize_line(text: &str) -> String {
    truncate(text, MAX_MESSAGE_BYTES).replace(char::is_control, " ")
}

/// Converts milliseconds since the Unix epoch. The result is displayed in RFC 3339 format. A time
/// that is out of range becomes the epoch.
pub(crate) fn to_timestamp(ms: u64) -> Timestamp {
    i64::try_from(ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .unwrap_or(Timestamp::UNIX_EPOCH)
}
