//! Shows the state of managed updates.

use std::collections::BTreeMap;

use warren_api::{enum_names::ApiEnum, v1};

use super::or;
use crate::{
    output::{TextPage, View, cells},
    timestamp::short_time,
};

impl View for v1::UpdateStatus {
    fn render(&self, page: &mut TextPage) {
        const NO_UPDATES: &str = "no updates";

        page.field("default", or(&self.default_version, NO_UPDATES));
        for (group, version) in BTreeMap::from_iter(&self.group_versions) {
            page.field(&format!("group {group}"), or(version, NO_UPDATES));
        }
        for (version, reason) in BTreeMap::from_iter(&self.stopped_versions) {
            page.field("stopped", format!("{version} ({reason})"));
        }
        page.field("releases", self.releases.join(", "));

        let counts = BTreeMap::from_iter(&self.agent_counts).into_iter();
        let counts = counts.map(|(version, count)| cells![version, count]);
        page.table(&["VERSION", "AGENTS"], counts);

        let attempts = self.attempts.iter().map(|attempt| {
            cells![
                attempt.group,
                attempt.agent,
                attempt.version,
                attempt.state().label(),
                short_time(attempt.start_time),
                attempt.message
            ]
        });
        if !self.attempts.is_empty() {
            let columns = ["GROUP", "AGENT", "VERSION", "STATE", "STARTED", "MESSAGE"];
            page.table(&columns, attempts);
        }
    }
}
