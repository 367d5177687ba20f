//! Renders a lifecycle event as plain text, for email and Slack.

use std::fmt::Write;

use serde_json::json;
use warren_core::condition::{ConditionKind, Severity};
use warren_store::EventRecord;

use crate::lifecycle::event::{CONDITION_CLEARED, EventData, TEST, to_timestamp};

const MAX_LISTED_CONDITIONS: usize = 10;

/// An event as an operator reads it.
pub(crate) struct TextMessage {
    /// One line, such as `Critical: site-1 is down: 0 of 2 agents available`.
    pub subject: String,
    pub body: String,
}

impl TextMessage {
    pub(crate) fn new(event: &EventRecord) -> Self {
        let data = EventData::of(event);
        let subject = match data.severity {
            _ if event.kind == TEST => "Test notification".to_owned(),
            Severity::Critical => format!("Critical: {}", summarize(&data)),
            Severity::Warning => format!("Warning: {}", summarize(&data)),
            Severity::Info => format!("Resolved: {}", summarize(&data)),
        };

        let mut body = String::new();
        for condition in data.conditions.iter().take(MAX_LISTED_CONDITIONS) {
            let _ = writeln!(body, "- {}: {}", condition.name, condition.message);
            if event.kind != CONDITION_CLEARED
                && let Some(kind) = ConditionKind::from_code(&condition.code)
            {
                let advice = kind.advice_with_command(&data.group_label(), &condition.subject);
                let _ = writeln!(body, "  Next step: {advice}");
            }
        }
        let omitted = data.conditions.len().saturating_sub(MAX_LISTED_CONDITIONS);
        if omitted > 0 {
            let _ = writeln!(body, "- and at least {omitted} more");
        }

        let time = to_timestamp(event.created_ms).strftime("%Y-%m-%d %H:%M:%S UTC");
        let page = data.group.map(|group| format!("#/groups/{}", group.id));
        let console = format!("{}/console/{}", event.source, page.unwrap_or_default());
        let _ = writeln!(body, "\nTime: {time}\nConsole: {console}");

        Self { subject, body }
    }

    pub(crate) fn to_slack_json(&self) -> String {
        // Slack treats these three characters as markup.
        let text = format!("*{}*\n{}", self.subject, self.body)
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        json!({ "text": text }).to_string()
    }
}

fn summarize(data: &EventData) -> String {
    let mut summary = data.group_label();
    if !data.state.is_empty() {
        let _ = write!(summary, " is {}", data.state.replace('_', " "));
    }
    if !summary.is_empty() && !data.message.is_empty() {
        summary.push_str(": ");
    }
    summary + &data.message
}

#[cfg(test)]
mod tests {
    use warren_core::condition::Condition;
    use warren_store::EventSubject;

    use super::*;
    use crate::lifecycle::event::{EventCondition, unrecorded_event};

    #[test]
    fn message_names_the_cause_and_the_next_step_without_markup() {
        let cause = Condition::new(ConditionKind::TargetDown, "<!channel>");
        let data = EventData {
            group: Some(EventSubject {
                name: "site".into(),
                ..EventSubject::default()
            }),
            state: "down".into(),
            severity: Severity::Critical,
            conditions: vec![EventCondition::new("db", "db", &cause); 12],
            ..EventData::default()
        };
        let text = TextMessage::new(&unrecorded_event("", "", "", &data)).to_slack_json();
        for part in [
            "*Critical: site is down*",
            "- db: target is unreachable: &lt;!channel&gt;",
            "warren resources test db --group site",
            "and at least 2 more",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
