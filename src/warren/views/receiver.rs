//! Output of `warren notifications`.

use serde::Serialize;
use warren_api::{enum_names::ApiEnum, v1};

use super::{DisplayTime, non_empty};
use crate::output::TableRow;

#[derive(Debug, Serialize)]
pub(crate) struct AlertReceiverView {
    name: String,
    /// `webhook` or `email`.
    r#type: String,
    destination: String,
    last_sent: DisplayTime,
    last_error: Option<String>,
    /// Number of groups with notifications that have not been delivered to this receiver yet.
    pending_groups: u32,
}

/// The result of a delivered test notification.
#[derive(Debug, Serialize)]
pub(crate) struct TestNotificationOutput<'a> {
    pub(crate) tested: &'a str,
    /// Describes a partial failure, such as one rejected email address.
    pub(crate) warning: &'a str,
}

impl From<v1::Receiver> for AlertReceiverView {
    fn from(receiver: v1::Receiver) -> Self {
        let r#type = receiver.r#type().json_name();
        let v1::Receiver {
            name,
            destination,
            last_send_time,
            last_error,
            pending_groups,
            ..
        } = receiver;
        let last_sent = DisplayTime::from(last_send_time);
        Self {
            name,
            r#type,
            destination,
            last_sent,
            last_error: non_empty(last_error),
            pending_groups,
        }
    }
}

impl TableRow for AlertReceiverView {
    const COLUMNS: &'static [&'static str] = &[
        "RECEIVER",
        "TYPE",
        "DESTINATION",
        "LAST SENT",
        "PENDING",
        "LAST ERROR",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.r#type.clone(),
            self.destination.clone(),
            self.last_sent.relative(),
            self.pending_groups.to_string(),
            self.last_error.clone().unwrap_or_default(),
        ]
    }
}
