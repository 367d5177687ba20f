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
    registry::{GroupObserved, Standing},
    sessions::OpenSessions,
};

/// Maximum number of agents per group that get their own time series.
const MEMBERS_SHOWN_MAX: usize = 256;

/// Sets the gauges of one group. `names` are the agents' names in the store. Returns the agents that got an
/// [`AGENT_SERVING`] series.
pub fn show_group(
    observed: &GroupObserved,
    standing: &Standing,
    names: &BTreeMap<AgentId, Name>,
    open: OpenSessions,
) -> BTreeSet<String> {
    let label = || observed.label.to_string();
    let tunnels = observed.members.values().flat_map(|member| &member.tunnels);
    let alive = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive).count();
    gauge!(TUNNELS, "group" => label()).set(alive as f64);
    gauge!(SESSIONS, "group" => label()).set(open.own as f64);
    gauge!(PEER_SESSIONS, "group" => label()).set(open.guests as f64);
    if let Some(view) = &observed.view {
        gauge!(CONFIG_REVISION, "group" => label()).set(view.revision as f64);
    }
    let mut members: BTreeMap<MemberStatus, u32> = MemberStatus::ALL.map(|status| (status, 0)).into();
    for judged in standing.judgement.members.values() {
        *members.entry(judged.status).or_default() += 1;
    }
    for (status, count) in members {
        gauge!(AGENTS, "group" => label(), "status" => status.label()).set(f64::from(count));
    }
    let is = |is: bool| if is { 1.0 } else { 0.0 };
    let judged = standing.judgement.group;
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label(), "state" => state.label()).set(is(state == judged.status));
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label(), "reason" => reason).set(is(reason == judged.why.as_str()));
    }
    gauge!(GROUP_STATE_CHANGE, "group" => label()).set(standing.since_ms as f64 / 1e3);
    let serving = serving(observed, standing, names);
    for (member, serves) in &serving {
        gauge!(AGENT_SERVING, "group" => label(), "agent" => member.clone()).set(is(*serves));
    }
    serving.into_keys().collect()
}

/// Returns the agents that should be serving, by name, and whether they are. Only enrolled agents are
/// included, because a group could report any number of arbitrary names.
fn serving(
    observed: &GroupObserved,
    standing: &Standing,
    names: &BTreeMap<AgentId, Name>,
) -> BTreeMap<String, bool> {
    let Some(view) = &observed.view else { return BTreeMap::new() };
    let enrolled = names.iter().filter(|(id, _)| view.members.contains_key(id));
    let members = enrolled.take(MEMBERS_SHOWN_MAX).filter_map(|(id, name)| {
        let serves = match standing.judgement.members.get(id)?.status {
            MemberStatus::Active | MemberStatus::Degraded => true,
            MemberStatus::NoResponse => false,
            MemberStatus::AwaitingSetup | MemberStatus::Draining | MemberStatus::Disabled => return None,
        };
        Some((name.to_string(), serves))
    });
    members.collect()
}

/// Removes the [`AGENT_SERVING`] series of these agents.
pub fn clear_members<'a>(label: &str, members: impl Iterator<Item = &'a String>) {
    for member in members {
        gauge!(AGENT_SERVING, "group" => label.to_owned(), "agent" => member.clone()).set(f64::NAN);
    }
}

/// Removes the gauges of a deleted group. A gauge cannot be unregistered, but the exporter omits NaN values.
pub fn clear_group(label: &str) {
    for name in [TUNNELS, SESSIONS, PEER_SESSIONS, CONFIG_REVISION, GROUP_STATE_CHANGE, CLONED_AGENTS] {
        gauge!(name, "group" => label.to_owned()).set(f64::NAN);
    }
    for status in MemberStatus::ALL {
        gauge!(AGENTS, "group" => label.to_owned(), "status" => status.label()).set(f64::NAN);
    }
    for state in GroupHealth::ALL {
        gauge!(GROUP_STATE, "group" => label.to_owned(), "state" => state.label()).set(f64::NAN);
    }
    for reason in GroupHealthReason::CODES {
        gauge!(GROUP_REASON, "group" => label.to_owned(), "reason" => reason).set(f64::NAN);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use warren_core::state::Intent;
    use warren_store::testing::{agent, group, name};

    use super::*;
    use crate::{
        registry::{MemberObserved, TunnelObserved, judge},
        testing::snapshot,
    };

    #[test]
    fn whoever_should_serve_is_shown_and_whoever_was_taken_out_is_not() {
        let mut view = snapshot(1, &[1, 2, 3, 4], &[]);
        if let Some(member) = view.members.get_mut(&agent(3)) {
            member.intent = Intent::Disabled;
        }
        let (liveness, draining) = (Liveness::Alive, false);
        let tunnel = TunnelObserved { slot: 0, since: Instant::now(), liveness, rtt: None, draining };
        let members = [(1, vec![tunnel]), (2, Vec::new())]
            .map(|(number, tunnels)| (agent(number), MemberObserved { tunnels, ..Default::default() }));
        let observed = GroupObserved {
            group: group(),
            label: "site".into(),
            view: Some(view.into()),
            members: members.into(),
        };
        let judgement = judge(Some(&observed), &[]);
        let standing = Standing { judgement, since_ms: 0, members_since_ms: BTreeMap::new() };
        // The group knows the fourth member, the store does not.
        let names = [1, 2, 3, 5].map(|number| (agent(number), name(&format!("site-{number}"))));
        assert_eq!(
            serving(&observed, &standing, &names.into()),
            BTreeMap::from([("site-1".into(), true), ("site-2".into(), false)])
        );
        let many: BTreeMap<_, _> =
            (10..).map(|number| (agent(number), name(&format!("a{number}")))).take(1_000).collect();
        let mut observed = observed;
        observed.view = Some(snapshot(10, &(10..1_010).collect::<Vec<_>>(), &[]).into());
        let standing = Standing { judgement: judge(Some(&observed), &[]), ..standing };
        assert_eq!(serving(&observed, &standing, &many).len(), MEMBERS_SHOWN_MAX);
    }
}
