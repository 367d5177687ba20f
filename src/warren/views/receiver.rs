//! Who is told of trouble.

use serde::Serialize;
use warren_wire::v1;

use super::{Moment, some};
use crate::output::{Page, Row, View};

#[derive(Debug, Serialize)]
pub(crate) struct Receiver {
    name: String,
    /// `webhook` or `mail`.
    way: String,
    place: String,
    last_sent: Moment,
    last_error: Option<String>,
    /// Groups with news that it has not got.
    waiting: u32,
}

/// A test message that was taken.
#[derive(Debug, Serialize)]
pub(crate) struct Tested<'a> {
    pub(crate) tested: &'a str,
    /// What was refused of it, such as one of several addresses.
    pub(crate) refused: &'a str,
}

impl From<v1::Receiver> for Receiver {
    fn from(receiver: v1::Receiver) -> Self {
        let v1::Receiver { name, way, place, last_sent_ms, last_error, waiting } = receiver;
        let last_sent = Moment::from_millis(last_sent_ms);
        Self { name, way, place, last_sent, last_error: some(last_error), waiting }
    }
}

impl Row for Receiver {
    const COLUMNS: &'static [&'static str] =
        &["RECEIVER", "TYPE", "DESTINATION", "LAST SENT", "PENDING", "LAST ERROR"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.way.clone(),
            self.place.clone(),
            self.last_sent.ago(),
            self.waiting.to_string(),
            self.last_error.clone().unwrap_or_default(),
        ]
    }
}

impl View for Receiver {
    fn page(&self, page: &mut Page) {
        page.field("receiver", &self.name);
        page.field("type", &self.way);
        page.field("destination", &self.place);
        page.field("last sent", self.last_sent.full());
        page.field("pending", self.waiting.to_string());
        page.field("last error", self.last_error.clone().unwrap_or_default());
    }
}
