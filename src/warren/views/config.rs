//! Output of `warren config`: a configuration, its history, and diffs.

use serde::Serialize;
use serde_json::Value;
use warren_api::v1;

use super::Moment;
use crate::output::{Page, Row, View};

/// One revision of a configuration. Table format prints the YAML text, and other formats the parsed value.
#[derive(Debug, Serialize)]
pub(crate) struct ConfigDocument {
    pub(crate) group: String,
    pub(crate) revision: u64,
    pub(crate) config: Value,
    #[serde(skip)]
    pub(crate) document: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct HistoryEntry {
    revision: u64,
    author: String,
    /// The agent that relayed the change from a gateway. Empty if an agent made the change itself.
    via_agent: String,
    created: Moment,
    diff: Vec<String>,
}

/// The differences between two configurations, as lines that start with `-` or `+`.
#[derive(Debug, Serialize)]
pub(crate) struct ConfigDiff {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) diff: Vec<String>,
}

impl View for ConfigDocument {
    fn page(&self, page: &mut Page) {
        page.document(&self.document);
    }
}

impl View for ConfigDiff {
    fn page(&self, page: &mut Page) {
        page.lines(&self.diff);
    }
}

impl From<v1::HistoryEntry> for HistoryEntry {
    fn from(entry: v1::HistoryEntry) -> Self {
        let v1::HistoryEntry { revision, author, create_time, diff, document: _, via_agent } = entry;
        Self { revision, author, via_agent, created: Moment::from(create_time), diff }
    }
}

impl Row for HistoryEntry {
    const COLUMNS: &'static [&'static str] = &["REVISION", "TIME", "AUTHOR", "CHANGE"];

    fn cells(&self) -> Vec<String> {
        vec![self.revision.to_string(), self.created.ago(), self.author.clone(), self.diff.join("\n")]
    }
}
