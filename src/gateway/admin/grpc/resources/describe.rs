//! Describes a resource's settings and health for the API.

use tracing::error;
use warren_api::{
    convert::{self, to_strings},
    v1::{self, Auth},
};
use warren_apply::rules::ACCESS_ADVICE;
use warren_core::{
    config::{Resource, ResourceSpec},
    group::state::HealthState,
    id::{AgentId, Name},
    metadata::Metadata,
    status::{StateReason, target_usage::device_warning},
};
use warren_fleet::registry::{GroupHealthReport, RoutedResource};

use super::warnings::agent_selection_warnings;
use crate::{
    api::{ScopedApi, group_agent_status::GroupOverview, pagination::count_u32},
    grpc::callers::endpoints::{format_address, resource_host_name},
};

const PENDING_WARNING: &str = "the resource takes effect when the group's first agent joins";

/// The agents that a resource selects, and what they report about it.
#[derive(Debug, Default)]
struct SelectedAgents {
    all: Vec<AgentId>,
    healthy: u32,
    /// How many have not probed the resource's current revision yet.
    pending: u32,
}

/// Describes a resource's settings and health.
pub(crate) fn resource_to_proto(
    api: &ScopedApi,
    overview: &GroupOverview,
    name: &Name,
    routed: &RoutedResource,
    metadata: &Metadata,
) -> v1::Resource {
    let resource = &routed.resource;
    let agents = select_agents(overview, name, routed);
    let mut warnings = match overview.snapshot() {
        Some(view) => {
            agent_selection_warnings(view, resource, agents.all.len(), agents.healthy as usize)
        }
        None => vec![PENDING_WARNING.to_owned()],
    };

    let address = api.context.ingress.local_address(routed.listen);
    // Port 0 means that the resource has no port.
    let listen = (address.port() != 0).then_some(address);
    let auth = if listen.is_some_and(|listen| resource.needs_access_choice(listen.ip())) {
        warnings.push(format!(
            "the port is closed, because it would have no authentication; {ACCESS_ADVICE}"
        ));
        Auth::Token
    } else {
        convert::auth(resource)
    };
    warnings.extend(device_warning(resource));

    let config = &api.context.config;
    let own_port = listen.map(|listen| (config.host_for_port(listen.ip()), listen.port()));
    let host = resource_host_name(api, &overview.group, name, resource).or(own_port);

    let status = overview.health.evaluation.resources.get(name);
    let reason = resource_reason(&overview.health, name);
    v1::Resource {
        state: v1::ServiceState::from(reason.state()).into(),
        severity: v1::Severity::from(reason.severity()).into(),
        reason: reason.as_str().to_owned(),
        message: reason.to_string(),
        name: name.to_string(),
        group: overview.group.label(),
        display_name: Some(metadata.display_name.clone()),
        external_id: Some(metadata.external_id.clone()),
        labels: metadata.labels.clone().into_iter().collect(),
        listen: Some(listen.map(|listen| listen.to_string()).unwrap_or_default()),
        auth: auth.into(),
        revision: routed.revision,
        healthy_agents: agents.healthy,
        total_agents: count_u32(&agents.all),
        pending_agents: agents.pending,
        selected_agent_ids: to_strings(&agents.all),
        host: host
            .map(|(host, port)| format_address(&host, port))
            .unwrap_or_default(),
        warnings,
        problems: overview.errors_for_resource(name),
        failing_targets: status
            .map(|status| status.failing_targets.clone())
            .unwrap_or_default(),
        conditions: overview.resource_conditions(name),
        config_revision: overview.table.revision,
        ..settings_to_proto(resource)
    }
}

fn select_agents(overview: &GroupOverview, name: &Name, routed: &RoutedResource) -> SelectedAgents {
    let mut agents = SelectedAgents::default();
    let Some(view) = overview.snapshot() else {
        return agents;
    };

    agents.all = view.selected_agents(name, &routed.resource);
    for &id in agents
        .all
        .iter()
        .filter(|id| overview.accepts_sessions(**id))
    {
        if !overview.has_probed_revision(id, routed.revision) {
            agents.pending += 1;
        } else if view.resource_status(id, name) == HealthState::Up
            && !overview.is_ejected(id, name)
        {
            agents.healthy += 1;
        }
    }
    agents
}

/// Returns why a resource is in its state.
pub(super) fn resource_reason(health: &GroupHealthReport, name: &Name) -> StateReason {
    let evaluation = &health.evaluation;
    match evaluation.resources.get(name) {
        Some(status) => status.reason,
        None if evaluation.group.state().is_intended() => evaluation.group,
        None => StateReason::NotChecked,
    }
}

/// Encodes a resource's settings. Unlike the config document, the API also shows default values.
fn settings_to_proto(resource: &Resource) -> v1::Resource {
    let mut spec = ResourceSpec::from(resource).with_callers(&resource.callers);
    spec.target.get_or_insert_default();
    spec.description.get_or_insert_default();
    spec.when_down.get_or_insert_default();
    spec.compression.get_or_insert_default();
    spec.proxy_protocol.get_or_insert_default();
    v1::Resource::from_spec(&spec)
        .inspect_err(|error| error!(%error, "failed to encode the settings of a resource"))
        .unwrap_or_default()
}
