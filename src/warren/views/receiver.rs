//! Output of `warren notifications`.

use serde::Serialize;
use warren_api::enums::ApiEnum;
use warren_api::v1;

use super::{Moment, some};
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Receiver {
    name: String,
    /// `webhook` or `email`.
    r#type: String,
    destination: String,
    last_sent: Moment,
    last_error: Option<String>,
    /// Number of groups with notifications that have not been delivered to this receiver yet.
    pending_groups: u32,
}

/// The result of a delivered test notification.
#[derive(Debug, Serialize)]
pub(crate) struct Tested<'a> {
    pub(crate) tested: &'a str,
    /// Describes a partial failure, such as one rejected email address.
    pub(crate) warning: &'a str,
}

impl From<v1::Receiver> for Receiver {
    fn from(receiver: v1::Receiver) -> Self {
        let r#type = receiver.r#type().json_name();
        let v1::Receiver { name, destination, last_send_time, last_error, pending_groups, .. } = receiver;
        let last_sent = Moment::from(last_send_time);
        Self { name, r#type, destination, last_sent, last_error: some(last_error), pending_groups }
    }
}

impl Row for Receiver {
    const COLUMNS: &'static [&'static str] =
        &["RECEIVER", "TYPE", "DESTINATION", "LAST SENT", "PENDING", "LAST ERROR"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.r#type.clone(),
            self.destination.clone(),
            self.last_sent.ago(),
            self.pending_groups.to_string(),
            self.last_error.clone().unwrap_or_default(),
        ]
    }
}

impl View for Receiver {
    fn page(&self, page: &mut Page) {
        page.field("receiver", &self.name);
        page.field("type", &self.r#type);
        page.field("destination", &self.destination);
        page.field("last sent", self.last_sent.full());
        page.field("pending", self.pending_groups.to_string());
        page.field("last error", self.last_error.clone().unwrap_or_default());
    }
}
