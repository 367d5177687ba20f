//! Sets the gauges that describe each group and its agents.

use std::collections::{BTreeMap, BTreeSet};

use metrics::gauge;
use warren_core::{
    id::{AgentId, Name},
    status::{GroupHealth, GroupHealthReason, MemberStatus},
};
use warren_tunnel::Liveness;

use crate::{
    metrics::{
        AGENT_SERVING, AGENTS, CLONED_AGENTS, CONFIG_REVISION, GROUP_REASON, GROUP_STATE, GROUP_STATE_CHANGE,
        PEER_SESSIONS, SESSIONS, TUNNELS,
    },
    registry::{GroupHealthReport, GroupObservation},
    sessions::OpenSessions,
};

/// Maximum number of agents per group that get their own time series.
const MAX_AGENT_SERIES: usize = 256;

/// Sets the gauges of one group. `names` are the agents' names in the store. Returns the agents that got an
/// [`AGENT_SERVING`] series.
pub fn set_group_gauges(
    observed: &GroupObservation,
    report: &GroupHealthReport,
    names: &BTreeMap<AgentId, Name>,
    open: OpenSessions,
) -> BTreeSet<String> {
    let label = || observed.label.to_string();
    let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
    let alive = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive).count();
    gauge!(TUNNELS, "group" => label()).set(alive as f64);
    gauge!(SESSIONS, "group" => label()).set(open.local as f64);
    gauge!(PEER_SESSIONS, "group" => label()).set(open.forwarded as f64);
    if let Some(view) = &observed.view {
        gauge!(CONFIG_REVISION, "group" => label()).set(view.revision as f64);
    }
    let mut members: BTreeMap<MemberStatus, u32> = MemberStatus::ALL.map(|status| (status, 0)).into();
    for health in report.evaluation.members.values() {
        *members.entry(health.status).or_default() += 1;
    }
    for (status, count) in members {
        gauge!(AGENTS, "group" => label(), "status" => status.metric_label()).set(f64::from(count));
    }
    let as_gauge = |is_set: bool| if is_set { 1.0 } else { 0.0 };
    let health = report.evaluation.group;
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label(), "state" => state.metric_label())
            .set(as_gauge(state == health.status));
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label(), "reason" => reason)
            .set(as_gauge(reason == health.reason.as_str()));
    }
    gauge!(GROUP_STATE_CHANGE, "group" => label()).set(report.since_ms as f64 / 1e3);
    let serving = serving_status_by_agent_name(observed, report, names);
    for (member, serves) in &serving {
        gauge!(AGENT_SERVING, "group" => label(), "agent" => member.clone()).set(as_gauge(*serves));
    }
    serving.into_keys().collect()
}

/// Returns the agents that should be serving, by name, and whether they are. Only enrolled agents are
/// included, because a group could report any number of arbitrary names.
fn serving_status_by_agent_name(
    observed: &GroupObservation,
    report: &GroupHealthReport,
    names: &BTreeMap<AgentId, Name>,
) -> BTreeMap<String, bool> {
    let Some(view) = &observed.view else { return BTreeMap::new() };
    let enrolled = names.iter().filter(|(id, _)| view.members.contains_key(id));
    let members = enrolled.take(MAX_AGENT_SERIES).filter_map(|(id, name)| {
        let serves = match report.evaluation.members.get(id)?.status {
            MemberStatus::Active | MemberStatus::Degraded => true,
            MemberStatus::NoResponse => false,
            MemberStatus::AwaitingSetup | MemberStatus::Draining | MemberStatus::Disabled => return None,
        };
        Some((name.to_string(), serves))
    });
    members.collect()
}

/// Removes the [`AGENT_SERVING`] series of these agents.
pub fn clear_agent_gauges<'a>(label: &str, members: impl Iterator<Item = &'a String>) {
    for member in members {
        gauge!(AGENT_SERVING, "group" => label.to_owned(), "agent" => member.clone()).set(f64::NAN);
    }
}

/// Removes the gauges of a deleted group. A gauge cannot be unregistered, but the exporter omits NaN values.
pub fn clear_group_gauges(label: &str) {
    for name in [TUNNELS, SESSIONS, PEER_SESSIONS, CONFIG_REVISION, GROUP_STATE_CHANGE, CLONED_AGENTS] {
        gauge!(name, "group" => label.to_owned()).set(f64::NAN);
    }
    for status in MemberStatus::ALL {
        gauge!(AGENTS, "group" => label.to_owned(), "status" => status.metric_label()).set(f64::NAN);
    }
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label.to_owned(), "state" => state.metric_label()).set(f64::NAN);
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label.to_owned(), "reason" => reason).set(f64::NAN);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use warren_core::state::MemberAdminState;
    use warren_store::testing::{name, test_agent_id, test_group_id};

    use super::*;
    use crate::{
        registry::{AgentObservation, TunnelObservation, evaluate_group},
        testing::snapshot,
    };

    #[test]
    fn serving_gauge_covers_only_enrolled_enabled_agents() {
        let mut view = snapshot(1, &[1, 2, 3, 4], &[]);
        if let Some(member) = view.members.get_mut(&test_agent_id(3)) {
            member.admin_state = MemberAdminState::Disabled;
        }
        let (liveness, draining) = (Liveness::Alive, false);
        let tunnel = TunnelObservation { slot: 0, since: Instant::now(), liveness, rtt: None, draining };
        let members = [(1, vec![tunnel]), (2, Vec::new())].map(|(number, tunnels)| {
            (test_agent_id(number), AgentObservation { tunnels, ..Default::default() })
        });
        let observed = GroupObservation {
            group: test_group_id(),
            label: "site".into(),
            view: Some(view.into()),
            members: members.into(),
        };
        let evaluation = evaluate_group(Some(&observed), &[]);
        let report = GroupHealthReport { evaluation, since_ms: 0, members_since_ms: BTreeMap::new() };
        // The group knows the fourth member, the store does not.
        let names = [1, 2, 3, 5].map(|number| (test_agent_id(number), name(&format!("site-{number}"))));
        assert_eq!(
            serving_status_by_agent_name(&observed, &report, &names.into()),
            BTreeMap::from([("site-1".into(), true), ("site-2".into(), false)])
        );
        let many: BTreeMap<_, _> =
            (10..).map(|number| (test_agent_id(number), name(&format!("a{number}")))).take(1_000).collect();
        let mut observed = observed;
        observed.view = Some(snapshot(10, &(10..1_010).collect::<Vec<_>>(), &[]).into());
        let report = GroupHealthReport { evaluation: evaluate_group(Some(&observed), &[]), ..report };
        assert_eq!(serving_status_by_agent_name(&observed, &report, &many).len(), MAX_AGENT_SERIES);
    }
}
