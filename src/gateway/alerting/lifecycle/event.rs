//! The types and the JSON format of lifecycle events. `LifecycleEvent` in `proto/admin.proto` has
//! the same fields.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use warren_store::{EventRecord, EventSubject};

use crate::alert::to_timestamp;

/// The CloudEvents version.
pub const SPEC_VERSION: &str = "1.0";

pub(super) const AGENT_CONNECTED: &str = "warren.agent.connected";
pub(super) const AGENT_DISCONNECTED: &str = "warren.agent.disconnected";
pub(super) const GROUP_STATE_CHANGED: &str = "warren.group.state_changed";
pub(super) const GROUP_DELETED: &str = "warren.group.deleted";
pub(super) const RESOURCE_UP: &str = "warren.resource.up";
pub(super) const RESOURCE_DOWN: &str = "warren.resource.down";
pub(super) const RESOURCE_DELETED: &str = "warren.resource.deleted";
pub(super) const TEST: &str = "warren.test";

/// The types that a webhook can subscribe to.
pub const EVENT_TYPES: [&str; 7] = [
    AGENT_CONNECTED,
    AGENT_DISCONNECTED,
    GROUP_STATE_CHANGED,
    GROUP_DELETED,
    RESOURCE_UP,
    RESOURCE_DOWN,
    RESOURCE_DELETED,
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
    pub reason: String,
    pub message: String,
}

/// Returns the body of a webhook request. It is the same for every attempt.
pub(super) fn render_body(event: &EventRecord) -> String {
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
