//! Collects what agents report about the individual targets of resources that have several.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::FailingTarget;
use warren_core::{
    condition::ConditionKind,
    id::{AgentId, Name},
};

use super::{ObservedAgents, RemoteAgent, RoutingTable};
use crate::registry::TargetReport;

/// Returns the failing targets of each resource, as the `serving` agents that it selects report
/// them.
pub(super) fn collect_failing_targets(
    view: &RoutingTable,
    seen: &ObservedAgents,
    at_peers: &BTreeMap<AgentId, RemoteAgent>,
    serving: &BTreeSet<AgentId>,
) -> BTreeMap<Name, Vec<FailingTarget>> {
    let mut by_resource: BTreeMap<Name, Vec<FailingTarget>> = BTreeMap::new();
    for id in serving {
        let Some(member) = view.members.get(id) else {
            continue;
        };

        // What an agent reported over an earlier tunnel is out of date.
        let local = seen.get(id).filter(|agent| !agent.tunnels.is_empty());
        let reports = match local.and_then(|agent| agent.snapshot.as_deref()) {
            Some(own) => own
                .self_report
                .failing_targets
                .iter()
                .map(|target| TargetReport::new(target, str::to_owned))
                .collect(),
            None => at_peers
                .get(id)
                .map(|remote| remote.failing_targets.clone())
                .unwrap_or_default(),
        };

        for reported in reports {
            let Ok(name) = reported.resource.parse::<Name>() else {
                continue;
            };
            let Some(known) = view.resources.get(&name) else {
                continue;
            };
            if !view.selects(*id, &name) {
                continue;
            }

            if known
                .resource
                .targets()
                .any(|target| target.to_string() == reported.target)
            {
                by_resource.entry(name).or_default().push(FailingTarget {
                    target: reported.target,
                    agent_id: id.to_string(),
                    agent_name: member.name.clone(),
                    code: reported.code,
                    message: reported.message,
                });
            }
        }
    }
    by_resource
}

/// Names the targets that are down, and from which agents. Returns `None` if none is. A standby is
/// not down: it is the normal state of all targets but one.
pub(super) fn describe_down_targets(failing: &[FailingTarget]) -> Option<String> {
    let mut agents_by_target: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for down in failing
        .iter()
        .filter(|target| target.code != ConditionKind::TargetNotWritable.code())
    {
        agents_by_target
            .entry(&down.target)
            .or_default()
            .insert(&down.agent_name);
    }

    let mut parts = Vec::new();
    for (target, agents) in agents_by_target {
        parts.push(format!(
            "{target} from {}",
            Vec::from_iter(agents).join(", ")
        ));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}
