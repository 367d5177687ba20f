//! The display name, external ID and labels of a customer, group, agent or resource.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::non_empty;
use crate::output::TextPage;

#[derive(Debug, Serialize)]
pub(super) struct MetadataView {
    display_name: Option<String>,
    external_id: Option<String>,
    labels: BTreeMap<String, String>,
}

impl MetadataView {
    pub(super) fn new(
        display_name: String,
        external_id: String,
        labels: HashMap<String, String>,
    ) -> Self {
        let labels = labels.into_iter().collect();
        Self {
            display_name: non_empty(display_name),
            external_id: non_empty(external_id),
            labels,
        }
    }

    /// Returns `row` followed by the cells for `DISPLAY NAME`, `EXTERNAL ID` and `LABELS`.
    pub(super) fn append_cells(&self, mut row: Vec<String>) -> Vec<String> {
        row.extend(self.values());
        row
    }

    pub(super) fn render(&self, page: &mut TextPage) {
        for (name, value) in ["display name", "external ID", "labels"]
            .into_iter()
            .zip(self.values())
        {
            page.field(name, value);
        }
    }

    fn values(&self) -> [String; 3] {
        let labels: Vec<_> = self
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        [
            self.display_name.clone(),
            self.external_id.clone(),
            Some(labels.join(",")),
        ]
        .map(Option::unwrap_or_default)
    }
}
