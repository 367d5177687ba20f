//! Finds the groups and resources that cannot be served, in the metrics of gateways or of a group's
//! agents.

use std::collections::{BTreeMap, BTreeSet};

use warren_agent_records::metrics::{
    RESOURCE_CONDITION as AGENT_RESOURCE_CONDITION, RESOURCE_HEALTH,
};
use warren_core::condition::ConditionKind;
use warren_gateway::metrics::{GROUP_CONDITION, RESOURCE_CONDITION};
use warren_process::telemetry::metrics_catalog::CONDITION;

/// Returns one line for each subject that no process can serve. `pages` has each process's metrics.
///
/// A gateway reports only the groups that it can judge, so one failing report is enough. An agent
/// speaks only for itself, so one healthy report is enough.
pub(super) fn find(pages: &[String]) -> Vec<String> {
    let mut failing = BTreeMap::new();
    let mut healthy = BTreeSet::new();
    let lines = pages.iter().flat_map(|page| page.lines());
    for sample in lines.filter_map(Sample::parse_positive) {
        if sample.name == RESOURCE_HEALTH {
            healthy.insert(sample.agent_resource());
        } else if let Some(subject) = sample.failing_subject() {
            failing.entry(subject).or_insert(sample.label("condition"));
        }
    }

    failing.retain(|subject, _| !healthy.contains(subject));
    failing
        .into_iter()
        .map(|(subject, code)| {
            let summary = ConditionKind::from_code(code).map_or("down", ConditionKind::summary);
            format!("{subject}: {summary} [{code}]")
        })
        .collect()
}

/// One line of a page of metrics.
struct Sample<'a> {
    name: &'a str,
    labels: &'a str,
}

impl<'a> Sample<'a> {
    /// Parses a sample that has labels and a value above zero.
    fn parse_positive(line: &'a str) -> Option<Self> {
        let (name, rest) = line.split_once('{')?;
        let (labels, value) = rest.rsplit_once("} ")?;
        let value: f64 = value.parse().ok()?;
        (value > 0.0).then_some(Self { name, labels })
    }

    /// Names what this sample says cannot be served.
    fn failing_subject(&self) -> Option<String> {
        let kind = ConditionKind::from_code(self.label("condition"));
        let is_unserved =
            self.label("severity") == "critical" || kind.is_some_and(ConditionKind::stops_service);
        let group = self.label("group");

        match self.name {
            GROUP_CONDITION if is_unserved => Some(format!("group {group}")),
            RESOURCE_CONDITION if is_unserved => {
                Some(format!("resource {group}/{}", self.label("resource")))
            }
            // What the file declares does not exist, so nothing else reports it.
            CONDITION if kind == Some(ConditionKind::ApplyFailed) => Some("gateway".to_owned()),
            AGENT_RESOURCE_CONDITION => Some(self.agent_resource()),
            _ => None,
        }
    }

    /// Names the resource that an agent's sample is about.
    fn agent_resource(&self) -> String {
        format!("resource {}", self.label("resource"))
    }

    /// As in Prometheus, a missing label is the same as an empty one.
    fn label(&self, key: &str) -> &'a str {
        label(self.labels, key).unwrap_or_default()
    }
}

/// Returns a label's value. Names of groups, resources and conditions contain no commas or quotes,
/// and the quotes in other values are escaped.
fn label<'a>(labels: &'a str, key: &str) -> Option<&'a str> {
    labels.split(',').find_map(|pair| {
        pair.strip_prefix(key)?
            .strip_prefix("=\"")?
            .strip_suffix('"')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_fails_only_if_no_process_serves_it() {
        let group =
            r#"warren_gateway_group_condition{group="a",condition="no_agents",severity="info"} 1"#;
        let warning = r#"warren_gateway_group_condition{group="a",condition="no_quorum",severity="warning"} 1"#;
        let down = r#"warren_agent_resource_condition{resource="db",condition="target_down"} 1"#;
        let up = r#"warren_agent_resource_health{resource="db"} 1"#;
        let setup =
            r#"warren_condition{scope="gateway",condition="apply_failed",severity="warning"} 1"#;
        let table = [
            (
                [setup, ""],
                "gateway: cannot apply its declarative setup file [apply_failed]",
            ),
            (
                [group, ""],
                "group a: no agent has joined the group [no_agents]",
            ),
            ([warning, warning], ""),
            (
                [down, ""],
                "resource db: target is unreachable [target_down]",
            ),
            ([down, up], ""),
        ];
        for (pages, expected) in table {
            assert_eq!(
                find(&pages.map(str::to_owned)).join("\n"),
                expected,
                "{pages:?}"
            );
        }
    }
}
