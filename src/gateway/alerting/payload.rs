//! Webhook payloads: CloudEvents 1.0 in structured JSON mode, and Slack-compatible text messages.

use serde_json::{Value, json};

use crate::{
    alert::to_timestamp,
    alert_tracker::FiredAlert,
    outbox::{GroupChanges, Notification},
    render,
};

pub(crate) const CLOUD_EVENT_CONTENT_TYPE: &str = "application/cloudevents+json; charset=utf-8";

/// Builds the CloudEvent for a notification. `source` is the gateway's public URL.
pub(crate) fn build_cloud_event(notification: &Notification, source: &str) -> Value {
    let kind = match notification {
        Notification { is_test: true, .. } => "warren.test",
        _ if notification
            .groups
            .iter()
            .all(|group| group.changes.firing.is_empty())
            && notification.omitted_groups == 0 =>
        {
            "warren.alert.resolved"
        }
        _ => "warren.alert.firing",
    };
    let mut event = json!({
        "specversion": "1.0",
        "id": notification.id,
        "source": source,
        "type": kind,
        "time": to_timestamp(notification.created_ms),
        "datacontenttype": "application/json",
        "data": {
            "summary": render::subject(notification),
            "text": render::body(notification, source),
            "groups": notification.groups.iter().map(group_to_json).collect::<Vec<_>>(),
            "omitted_groups": notification.omitted_groups,
        },
    });
    if let ([group], 0) = (&notification.groups[..], notification.omitted_groups) {
        event["subject"] = json!(group.label);
    }
    event
}

pub(crate) fn build_slack_message(notification: &Notification, source: &str) -> Value {
    // Slack treats these three characters as markup.
    let escape = |text: String| {
        text.replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;")
    };
    json!({ "text": format!("*{}*\n{}", escape(render::subject(notification)), escape(render::body(notification, source))) })
}

fn group_to_json(group: &GroupChanges) -> Value {
    let list = |fired: &[FiredAlert]| {
        fired
            .iter()
            .map(|fired| alert_to_json(fired, &group.label))
            .collect::<Vec<_>>()
    };
    let changes = &group.changes;
    json!({
        "group": group.label,
        "group_id": group.id,
        "firing": list(&changes.firing),
        "resolved": list(&changes.resolved),
        "still_firing": list(&changes.still_firing),
    })
}

fn alert_to_json(fired: &FiredAlert, group: &str) -> Value {
    let alert = &fired.alert;
    let mut value = json!({
        "type": alert.kind,
        "id": alert.id,
        "name": alert.name,
        "message": alert.reason,
        "start_time": to_timestamp(fired.since_ms),
    });
    if let Some(advice) = alert.advice(group) {
        value["condition"] = json!(alert.condition);
        value["advice"] = json!(advice);
    }
    if let Some(resolved_ms) = fired.resolved_ms {
        value["end_time"] = json!(to_timestamp(resolved_ms));
        value["resolution"] = json!(fired.resolution);
    }
    value
}
