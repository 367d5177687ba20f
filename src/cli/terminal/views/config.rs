//! Output of `warren config`: a configuration, its history, and diffs.

use serde::Serialize;
use serde_json::Value;
use warren_api::v1;

use crate::{
    output::{TableRow, TextPage, View, cells},
    timestamp::short_time,
};

/// One revision of a configuration. Table format prints only the YAML text.
#[derive(Debug, Serialize)]
pub struct ConfigDocumentView {
    #[serde(flatten)]
    pub response: v1::ConfigDocument,
    /// The parsed document, for tools that read only JSON.
    pub config: Value,
}

/// The differences between two configurations, as lines that start with `-` or `+`.
#[derive(Debug, Serialize)]
pub struct ConfigDiffView {
    pub from: String,
    pub to: String,
    pub diff: Vec<String>,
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
