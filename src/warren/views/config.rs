//! Output of `warren config`: a configuration, its history, and diffs.

use serde::Serialize;
use serde_json::Value;
use warren_api::v1;

use super::DisplayTime;
use crate::output::{TableRow, TextPage, View};

/// One revision of a configuration. Table format prints the YAML text, and other formats the parsed
/// value.
#[derive(Debug, Serialize)]
pub(crate) struct ConfigDocumentView {
    pub(crate) group: String,
    pub(crate) revision: u64,
    pub(crate) config: Value,
    #[serde(skip)]
    pub(crate) document: String,
}

#[derive(Debug, Serialize)]
pub(crate) struct HistoryEntryView {
    revision: u64,
    author: String,
    created: DisplayTime,
    diff: Vec<String>,
}

/// The differences between two configurations, as lines that start with `-` or `+`.
#[derive(Debug, Serialize)]
pub(crate) struct ConfigDiffView {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) diff: Vec<String>,
}

impl View for ConfigDocumentView {
    fn render(&self, page: &mut TextPage) {
        page.document(&self.document);
    }
}

impl View for ConfigDiffView {
    fn render(&self, page: &mut TextPage) {
        page.lines(&self.diff);
    }
}

impl From<v1::HistoryEntry> for HistoryEntryView {
    fn from(entry: v1::HistoryEntry) -> Self {
        let v1::HistoryEntry {
            revision,
            author,
            create_time,
            diff,
            document: _,
        } = entry;
        Self {
            revision,
            author,
            created: DisplayTime::from(create_time),
            diff,
        }
    }
}

impl TableRow for HistoryEntryView {
    const COLUMNS: &'static [&'static str] = &["REVISION", "TIME", "AUTHOR", "CHANGE"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.revision.to_string(),
            self.created.relative(),
            self.author.clone(),
            self.diff.join("\n"),
        ]
    }
}
