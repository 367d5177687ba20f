//! Webhook payloads: CloudEvents 1.0 in structured JSON mode, and Slack-compatible text messages.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    outbox::{GroupNews, Message},
    text,
    watch::Told,
};

pub(crate) const CLOUD_EVENT: &str = "application/cloudevents+json; charset=utf-8";

/// Builds the CloudEvent for a notification. `source` is the gateway's public URL.
pub(crate) fn cloud_event(message: &Message, source: &str) -> Value {
    let kind = match message {
        Message { is_test: true, .. } => "warren.test",
        _ if message.groups.iter().all(|group| group.news.new.is_empty()) && message.left_out == 0 => {
            "warren.alert.resolved"
        }
        _ => "warren.alert.firing",
    };
    let mut event = json!({
        "specversion": "1.0",
        "id": message.id,
        "source": source,
        "type": kind,
        "time": time(message.made_ms),
        "datacontenttype": "application/json",
        "data": {
            "summary": text::subject(message),
            "text": text::body(message, source),
            "groups": message.groups.iter().map(group).collect::<Vec<_>>(),
            "omitted_groups": message.left_out,
        },
    });
    if let ([group], 0) = (&message.groups[..], message.left_out) {
        event["subject"] = json!(group.label);
    }
    event
}

pub(crate) fn slack(message: &Message, source: &str) -> Value {
    // Slack treats these three characters as markup.
    let plain = |text: String| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    json!({ "text": format!("*{}*\n{}", plain(text::subject(message)), plain(text::body(message, source))) })
}

fn group(group: &GroupNews) -> Value {
    let list = |told: &[Told]| told.iter().map(trouble).collect::<Vec<_>>();
    let news = &group.news;
    json!({
        "group": group.label,
        "group_id": group.id,
        "firing": list(&news.new),
        "resolved": list(&news.over),
        "still_firing": list(&news.still),
    })
}

fn trouble(told: &Told) -> Value {
    let trouble = &told.trouble;
    let mut shown = json!({
        "type": trouble.what,
        "id": trouble.id,
        "name": trouble.name,
        "message": trouble.reason,
        "start_time": time(told.since_ms),
    });
    if let Some(over) = told.over_ms {
        shown["end_time"] = json!(time(over));
        shown["resolution"] = json!(told.resolution);
    }
    shown
}

fn time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or_default().to_string()
}
