//! Warnings about agent selections that are valid but probably not intended.

use warren_core::config::{Resource, ResourceKind};
use warren_fleet::registry::RoutingTable;

/// Returns the warnings for a resource that selects `selected` agents, of which `healthy` can serve
/// it.
pub(super) fn agent_selection_warnings(
    view: &RoutingTable,
    resource: &Resource,
    selected: usize,
    healthy: usize,
) -> Vec<String> {
    let selector = &resource.agents;
    if selected == 0 && !selector.is_all() {
        return vec![format!(
            "no agent in the group matches the agent selector ({selector}), so sessions fail until one does"
        )];
    }

    let mut warnings = Vec::new();
    for listed in &selector.names {
        let exists = view
            .members
            .iter()
            .any(|(id, member)| listed.matches(*id, &member.name));
        if !exists {
            warnings.push(format!("agent `{listed}` is not in the group"));
        }
    }

    if let Some(target) = resource.targets().find(|target| target.is_host_relative())
        && selected > 1
    {
        warnings.push(format!(
            "target {target} refers to each agent's own host, and {selected} agents serve this resource; if \
             they run on different hosts, sessions reach different servers, so select the agents on the \
             target's host"
        ));
    }

    // An agent that does not define the command set is unhealthy and gets no sessions. Agents
    // compare folders themselves.
    if matches!(resource.kind, ResourceKind::Commands(_)) && healthy > 1 {
        warnings.push(format!(
            "{healthy} agents each serve their own {}; unless they share the same data, select one of them",
            resource.kind
        ));
    }

    warnings
}
