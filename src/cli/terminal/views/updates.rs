//! Shows the state of managed updates.

use std::collections::BTreeMap;

use warren_api::{enum_names::ApiEnum, v1};

use crate::{
    output::{TextPage, View, cells},
    timestamp::short_time,
};

impl View for v1::UpdateStatus {
    fn render(&self, page: &mut TextPage) {
        let or_held = |version: &str| match version {
            "" => "no updates".to_owned(),
            version => version.to_owned(),
        };
        page.field("default", or_held(&self.default_version));
        for (group, version) in BTreeMap::from_iter(&self.group_versions) {
            page.field(&format!("group {group}"), or_held(version));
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
