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
    for page in pages {
        for line in page.lines() {
            let Some((name, rest)) = line.split_once('{') else {
                continue;
            };
            let Some((labels, value)) = rest.rsplit_once("} ") else {
                continue;
            };
            if !value.parse().is_ok_and(|value: f64| value > 0.0) {
                continue;
            }

            let group = label(labels, "group").unwrap_or_default();
            let resource = label(labels, "resource").unwrap_or_default();
            let code = label(labels, "condition").unwrap_or_default();
            let kind = ConditionKind::from_code(code);
            let is_unserved = label(labels, "severity") == Some("critical")
                || kind.is_some_and(ConditionKind::stops_service);

            let subject = match name {
                GROUP_CONDITION if is_unserved => format!("group {group}"),
                RESOURCE_CONDITION if is_unserved => format!("resource {group}/{resource}"),
                // What the file declares does not exist, so nothing else reports it.
                CONDITION if kind == Some(ConditionKind::ApplyFailed) => "gateway".to_owned(),
                AGENT_RESOURCE_CONDITION => format!("resource {resource}"),
                RESOURCE_HEALTH => {
                    healthy.insert(format!("resource {resource}"));
                    continue;
                }
                _ => continue,
            };
            failing.entry(subject).or_insert(code);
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
