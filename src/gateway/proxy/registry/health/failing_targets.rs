//! Collects what agents report about the individual targets of resources that have several.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::FailingTarget;
use warren_core::{
    id::{AgentId, Name},
    status::ConditionKind,
};

use super::{ObservedAgents, RoutingTable};

/// Returns the failing targets of each resource, as the `serving` agents that it selects report them.
pub(super) fn collect_failing_targets(
    view: &RoutingTable,
    seen: Option<&ObservedAgents>,
    serving: &BTreeSet<AgentId>,
) -> BTreeMap<Name, Vec<FailingTarget>> {
    let mut by_resource: BTreeMap<Name, Vec<FailingTarget>> = BTreeMap::new();
    for (id, agent) in seen.into_iter().flatten() {
        // What an agent reported over an earlier tunnel is out of date.
        let is_current = serving.contains(id) && !agent.tunnels.is_empty();
        let Some(snapshot) = agent.snapshot.as_deref().filter(|_| is_current) else { continue };
        let Some(member) = view.members.get(id) else { continue };
        for reported in &snapshot.self_report.failing_targets {
            let Ok(name) = reported.resource.parse::<Name>() else { continue };
            let Some(known) = view.resources.get(&name).filter(|_| view.selects(*id, &name)) else {
                continue;
            };
            if known.resource.targets().any(|target| target.to_string() == reported.target) {
                by_resource.entry(name).or_default().push(FailingTarget {
                    target: reported.target.clone(),
                    agent_id: id.to_string(),
                    agent_name: member.name.clone(),
                    code: reported.code.clone(),
                    message: reported.message.clone(),
                });
            }
        }
    }
    by_resource
}

/// Names the targets that are down, and from which agents. Returns `None` if none is. A standby is not down: it is
/// the normal state of all targets but one.
pub(super) fn describe_down_targets(failing: &[FailingTarget]) -> Option<String> {
    let mut agents_by_target: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for down in failing.iter().filter(|one| one.code != ConditionKind::TargetNotWritable.code()) {
        agents_by_target.entry(&down.target).or_default().insert(&down.agent_name);
    }
    let mut parts = Vec::new();
    for (target, agents) in agents_by_target {
        parts.push(format!("{target} from {}", Vec::from_iter(agents).join(", ")));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}
