//! Output of `warren config`: a configuration, its history, and diffs.

use serde::Serialize;
use serde_json::Value;
use warren_api::v1;

use super::short_time;
use crate::output::{TableRow, TextPage, View, cells};

/// One revision of a configuration. Table format prints only the YAML text.
#[derive(Debug, Serialize)]
pub(crate) struct ConfigDocumentView {
    #[serde(flatten)]
    pub(crate) response: v1::ConfigDocument,
    /// The parsed document, for tools that read only JSON.
    pub(crate) config: Value,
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
        page.document(&self.response.document);
    }
}

impl View for ConfigDiffView {
    fn render(&self, page: &mut TextPage) {
        page.lines(&self.diff);
    }
}

impl TableRow for v1::HistoryEntry {
    const COLUMNS: &'static [&'static str] = &["REVISION", "TIME", "AUTHOR", "CHANGE"];

    fn cells(&self) -> Vec<String> {
        cells![
            self.revision,
            short_time(self.create_time),
            self.author,
            self.diff.join("\n")
        ]
    }
}
