//! Sets the gauges that describe each group and its agents.

use std::collections::{BTreeMap, BTreeSet};

use metrics::gauge;
use warren_core::{
    id::{AgentId, Name},
    status::{ConditionKind, GroupHealth, GroupHealthReason, MemberStatus},
};
use warren_tunnel::Liveness;

use crate::{
    metrics::{
        AGENT_CONDITION, AGENT_SERVING, AGENTS, CLONED_AGENTS, CONFIG_REVISION, EXPECTED_AGENTS,
        GROUP_CONDITION, GROUP_REASON, GROUP_STATE, GROUP_STATE_CHANGE, PEER_SESSIONS,
        RESOURCE_CONDITION, SESSIONS, TUNNELS,
    },
    registry::{GroupHealthReport, GroupObservation},
    sessions::OpenSessions,
};

/// Maximum number of agents per group that get their own time series.
const MAX_AGENT_SERIES: usize = 256;

/// Sets the gauges of one group. `names` are the agents' names in the store. Returns the series
/// that the caller must clear once they are no longer returned.
pub fn set_group_gauges(
    observed: &GroupObservation,
    report: &GroupHealthReport,
    names: &BTreeMap<AgentId, Name>,
    open: OpenSessions,
) -> BTreeSet<GaugeSeries> {
    let label = || observed.label.to_string();
    let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
    let alive = tunnels
        .filter(|tunnel| tunnel.liveness == Liveness::Alive)
        .count();
    gauge!(TUNNELS, "group" => label()).set(alive as f64);
    gauge!(SESSIONS, "group" => label()).set(open.local as f64);
    gauge!(PEER_SESSIONS, "group" => label()).set(open.forwarded as f64);
    if let Some(view) = &observed.view {
        gauge!(CONFIG_REVISION, "group" => label()).set(view.revision as f64);
    }
    let mut members: BTreeMap<MemberStatus, u32> =
        MemberStatus::ALL.map(|status| (status, 0)).into();
    for health in report.evaluation.members.values() {
        *members.entry(health.status).or_default() += 1;
    }
    for (status, count) in members {
        gauge!(AGENTS, "group" => label(), "status" => status.into_str()).set(f64::from(count));
    }
    gauge!(EXPECTED_AGENTS, "group" => label()).set(f64::from(report.evaluation.expected_agents));
    let as_gauge = |is_set: bool| if is_set { 1.0 } else { 0.0 };
    let health = report.evaluation.group;
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label(), "state" => state.into_str())
            .set(as_gauge(state == health.status));
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label(), "reason" => reason)
            .set(as_gauge(reason == health.reason.as_str()));
    }
    gauge!(GROUP_STATE_CHANGE, "group" => label()).set(report.since_ms as f64 / 1e3);
    let series = changing_series(observed, report, names);
    series
        .iter()
        .for_each(|(series, value)| series.set(as_gauge(*value)));
    series.into_keys().collect()
}

/// One time series of a gauge whose label values come and go.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GaugeSeries {
    name: &'static str,
    labels: Vec<(&'static str, String)>,
}

impl GaugeSeries {
    fn set(&self, value: f64) {
        gauge!(self.name, &self.labels).set(value);
    }

    /// Removes the series. A gauge cannot be unregistered, but the exporter omits NaN values.
    pub fn clear(&self) {
        self.set(f64::NAN);
    }
}

/// Returns the series of the group's agents and conditions, and whether each has the value 1. Only
/// enrolled agents are included, because a group could report any number of arbitrary names.
fn changing_series(
    observed: &GroupObservation,
    report: &GroupHealthReport,
    names: &BTreeMap<AgentId, Name>,
) -> BTreeMap<GaugeSeries, bool> {
    let evaluation = &report.evaluation;
    let mut all = BTreeMap::new();
    let group = || ("group", observed.label.to_string());
    let agent = |id: &AgentId, name: &Name| {
        vec![group(), ("agent", name.to_string()), ("id", id.to_string())]
    };
    let condition = |name, mut labels: Vec<(&'static str, String)>, kind: ConditionKind| {
        labels.push(("condition", kind.code().to_owned()));
        labels.push(("severity", kind.severity().into_str().to_owned()));
        (GaugeSeries { name, labels }, true)
    };
    all.extend(
        evaluation
            .conditions
            .iter()
            .map(|one| condition(GROUP_CONDITION, vec![group()], one.kind)),
    );
    for (resource, conditions) in &evaluation.resources {
        let labels = || vec![group(), ("resource", resource.to_string())];
        all.extend(
            conditions
                .iter()
                .map(|one| condition(RESOURCE_CONDITION, labels(), one.kind)),
        );
    }
    for (id, name) in evaluation.awaiting_approval.iter().take(MAX_AGENT_SERIES) {
        all.extend([condition(
            AGENT_CONDITION,
            agent(id, name),
            ConditionKind::AwaitingApproval,
        )]);
    }
    let enrolled = names
        .iter()
        .filter_map(|(id, name)| Some((id, name, evaluation.members.get(id)?)));
    for (id, name, member) in enrolled.take(MAX_AGENT_SERIES) {
        all.extend(
            member
                .conditions
                .iter()
                .map(|one| condition(AGENT_CONDITION, agent(id, name), one.kind)),
        );
        if member.status.is_serving() || member.status == MemberStatus::NoResponse {
            all.insert(
                GaugeSeries {
                    name: AGENT_SERVING,
                    labels: agent(id, name),
                },
                member.status.is_serving(),
            );
        }
    }
    all
}

/// Removes the gauges of a deleted group. A gauge cannot be unregistered, but the exporter omits
/// NaN values.
pub fn clear_group_gauges(label: &str) {
    for name in [
        TUNNELS,
        SESSIONS,
        PEER_SESSIONS,
        CONFIG_REVISION,
        GROUP_STATE_CHANGE,
        CLONED_AGENTS,
        EXPECTED_AGENTS,
    ] {
        gauge!(name, "group" => label.to_owned()).set(f64::NAN);
    }
    for status in MemberStatus::ALL {
        gauge!(AGENTS, "group" => label.to_owned(), "status" => status.into_str()).set(f64::NAN);
    }
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label.to_owned(), "state" => state.into_str()).set(f64::NAN);
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label.to_owned(), "reason" => reason).set(f64::NAN);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use warren_core::group::state::MemberAdminState;
    use warren_store::testing::{name, test_agent_id, test_group_id};

    use super::*;
    use crate::{
        registry::{AgentObservation, TunnelObservation, evaluate_group},
        testing::group_at,
    };

    #[test]
    fn serving_gauge_covers_only_enrolled_enabled_agents() {
        let mut view = group_at(1, &[1, 2, 3, 4], &[]).table();
        if let Some(member) = view.members.get_mut(&test_agent_id(3)) {
            member.admin_state = MemberAdminState::Disabled;
        }
        let liveness = Liveness::Alive;
        let draining = false;
        let tunnel = TunnelObservation {
            slot: 0,
            since: Instant::now(),
            liveness,
            rtt: None,
            draining,
        };
        let members = [(1, vec![tunnel]), (2, Vec::new())].map(|(number, tunnels)| {
            (
                test_agent_id(number),
                AgentObservation {
                    tunnels,
                    ..Default::default()
                },
            )
        });
        let observed = GroupObservation {
            group: test_group_id(),
            label: "site".into(),
            view: Some(view.into()),
            members: members.into(),
        };
        let evaluation = evaluate_group(Some(&observed), &Default::default());
        let report = GroupHealthReport {
            evaluation,
            since_ms: 0,
            members_since_ms: BTreeMap::new(),
        };
        // The group knows the fourth member, the store does not. All agents have the same name.
        let names = [1, 2, 3, 5].map(|number| (test_agent_id(number), name("site")));
        let serving =
            |observed: &GroupObservation, report: &GroupHealthReport, names: &BTreeMap<_, _>| {
                let all = changing_series(observed, report, names).into_iter();
                let serving = all.filter(|(series, _)| series.name == AGENT_SERVING);
                serving
                    .map(|(series, value)| (series.labels[2].1.clone(), value))
                    .collect::<BTreeMap<_, _>>()
            };
        assert_eq!(
            serving(&observed, &report, &names.into()),
            BTreeMap::from([
                (test_agent_id(1).to_string(), true),
                (test_agent_id(2).to_string(), false)
            ])
        );
        let many: BTreeMap<_, _> = (10..)
            .map(|number| (test_agent_id(number), name(&format!("a{number}"))))
            .take(1_000)
            .collect();
        let mut observed = observed;
        observed.view = Some(
            group_at(10, &(10..1_010).collect::<Vec<_>>(), &[])
                .table()
                .into(),
        );
        let report = GroupHealthReport {
            evaluation: evaluate_group(Some(&observed), &Default::default()),
            ..report
        };
        assert_eq!(serving(&observed, &report, &many).len(), MAX_AGENT_SERIES);
    }
}
