//! Output of `warren audit`, `events`, `notifications` and `webhooks`.

use warren_api::{enum_names::ApiEnum, v1};

use super::or;
use crate::{
    output::{TableRow, cells},
    timestamp::{DisplayTime, short_time},
};

impl TableRow for v1::AuditEntry {
    const COLUMNS: &'static [&'static str] = &[
        "TIME", "ACTION", "TARGET", "ACTOR", "OUTCOME", "SOURCE", "CHANGE",
    ];

    fn cells(&self) -> Vec<String> {
        cells![
            DisplayTime::from(self.create_time).absolute(),
            self.action,
            self.subject,
            self.actor,
            self.outcome,
            self.actor_address,
            self.changes.join("\n")
        ]
    }
}

impl TableRow for v1::LifecycleEvent {
    const COLUMNS: &'static [&'static str] = &["TIME", "TYPE", "SUBJECT", "STATE", "MESSAGE"];

    fn cells(&self) -> Vec<String> {
        let data = self.data.clone().unwrap_or_default();
        let objects = [data.customer, data.group, data.agent, data.resource];
        let names: Vec<_> = objects
            .into_iter()
            .flatten()
            .map(|object| object.name)
            .collect();
        cells![
            short_time(self.time),
            self.r#type,
            names.join("/"),
            data.state,
            data.message
        ]
    }
}

impl TableRow for v1::Receiver {
    const COLUMNS: &'static [&'static str] = &[
        "RECEIVER",
        "TYPE",
        "DESTINATION",
        "LAST SENT",
        "PENDING",
        "LAST ERROR",
    ];

    fn cells(&self) -> Vec<String> {
        cells![
            self.name,
            self.r#type().json_name(),
            self.destination,
            short_time(self.last_send_time),
            self.pending_deliveries,
            self.last_error
        ]
    }
}

impl TableRow for v1::Webhook {
    const COLUMNS: &'static [&'static str] =
        &["ID", "CUSTOMER", "URL", "EVENTS", "STATE", "PENDING"];

    fn cells(&self) -> Vec<String> {
        let state = if self.paused { "Paused" } else { "Active" };
        cells![
            self.id,
            or(&self.customer, "(all)"),
            self.url,
            self.event_types.join(", "),
            state,
            self.pending_deliveries
        ]
    }
}

impl TableRow for v1::Delivery {
    const COLUMNS: &'static [&'static str] =
        &["EVENT", "TYPE", "STATE", "ATTEMPTS", "NEXT", "LAST ERROR"];

    fn cells(&self) -> Vec<String> {
        let event = self.event.clone().unwrap_or_default();
        cells![
            event.id,
            event.r#type,
            self.state().json_name(),
            self.attempts,
            short_time(self.next_attempt_time),
            self.last_error
        ]
    }
}
