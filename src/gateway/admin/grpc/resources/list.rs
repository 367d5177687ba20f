//! Lists resources. Their names come from the routing tables, because agents can declare resources
//! that the store does not have. Only the groups of the page are read from the store.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::yield_now;
use warren_api::v1::{ListResourcesRequest, ListResourcesResponse, Resource};
use warren_core::{
    id::Name,
    metadata::{Metadata, MetadataFilter},
    status::StateReason,
};
use warren_problem::Problem;
use warren_store::{Scope, clock::now_ms};

use super::describe::{resource_reason, resource_to_proto};
use crate::api::{
    ScopedApi,
    config_editor::read_config,
    group_agent_status::{GROUPS_PER_YIELD, load_overviews},
    group_summary::StateFilter,
    pagination::PageRequest,
    scoped_store::ListedGroup,
};

pub(super) async fn list_resources(
    api: &ScopedApi,
    request: ListResourcesRequest,
) -> Result<ListResourcesResponse, Problem> {
    let page = PageRequest::parse("resources", request.page_size, &request.page_token)?;
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;

    let mut owner = api.find_customer_scope(&request.customer).await?;
    if request.group.is_empty() {
        let directory = api.context.registry.directory();
        api.context
            .control
            .refresh_groups(|group| {
                let customer = directory.customer(group);
                owner.covers_group(group, customer) && api.user.scope.covers_group(group, customer)
            })
            .await?;
    } else {
        let group = api.find_group(&request.group).await?;
        if !owner.contains_group(&group) {
            return Ok(ListResourcesResponse::default());
        }
        read_config(api, &group).await?;
        owner = Scope::from(&group);
    }

    let states = StateFilter {
        state: request.state(),
        unhealthy: request.unhealthy,
    };
    let matching = find_resources(api, &owner, &filter, states).await?;
    let page = page.take(matching, |(group, name)| {
        format!("{}{name}", group.sort_key())
    });

    let ids: Vec<_> = page.entries.iter().map(|(group, _)| group.id).collect();
    let groups: Vec<_> = api.store.groups_by_id(&ids).await?.into_values().collect();
    let metadata = api.store.resource_metadata(&groups).await?;
    let overviews: BTreeMap<_, _> = load_overviews(api, groups)
        .await?
        .into_iter()
        .map(|overview| (overview.group.id, overview))
        .collect();

    let resources = page.entries.iter().filter_map(|(group, name)| {
        let overview = overviews.get(&group.id)?;
        let resource = overview.table.resources.get(name)?;
        Some(resource_to_proto(
            api,
            overview,
            name,
            resource,
            metadata.get(group.id, name),
        ))
    });
    let mut resources: Vec<_> = resources.collect();

    // For a single group, the forwarding middleware has already tried the peer gateways.
    if request.group.is_empty() {
        let remote = overviews
            .values()
            .filter(|overview| api.is_served_by_peer(overview.group.id))
            .map(|overview| overview.group.label())
            .collect();
        ask_peers_for_health(api, &request, &remote, &mut resources).await;
    }

    Ok(ListResourcesResponse {
        resources,
        next_page_token: page.next_page_token,
        total_size: page.total_size,
    })
}

/// Replaces the resources of `groups`, which have no tunnel here, with the entries of a peer gateway
/// that has one. Each peer lists the same page.
async fn ask_peers_for_health(
    api: &ScopedApi,
    request: &ListResourcesRequest,
    groups: &BTreeSet<String>,
    resources: &mut [Resource],
) {
    let Some(fanout) = &api.fanout else {
        return;
    };

    let mut remote: BTreeMap<_, _> = resources
        .iter_mut()
        .filter(|resource| groups.contains(&resource.group))
        .map(|resource| ((resource.group.clone(), resource.name.clone()), resource))
        .collect();
    if remote.is_empty() {
        return;
    }

    api.query_available_peers(fanout, request, |_, peer: ListResourcesResponse| {
        for theirs in peer.resources {
            if theirs.reason == StateReason::AgentsElsewhere.as_str() {
                continue;
            }

            // A third gateway knows of failed sessions too, but not of the agents' health.
            let own = remote.get_mut(&(theirs.group.clone(), theirs.name.clone()));
            if let Some(own) = own
                && theirs.healthy_agents >= own.healthy_agents
            {
                **own = theirs;
            }
        }
    })
    .await;
}

/// Returns the resources within `owner` that match both filters, in no particular order.
async fn find_resources(
    api: &ScopedApi,
    owner: &Scope,
    filter: &MetadataFilter,
    states: StateFilter,
) -> Result<Vec<(ListedGroup, Name)>, Problem> {
    let unfiltered = MetadataFilter::default();
    let mut by_metadata = BTreeSet::new();
    if *filter != unfiltered {
        let rows = api
            .store
            .resources_with_metadata()
            .within(owner)
            .matching(filter)
            .all()
            .await?;
        by_metadata.extend(rows.into_iter().map(|(group, name, _)| (group, name)));
    }

    let registry = &api.context.registry;
    let mut found = Vec::new();
    for (index, group) in api
        .store
        .list_groups(owner, &unfiltered)
        .await?
        .into_iter()
        .enumerate()
    {
        let table = registry.routing_table(group.id);
        let mut names: Vec<_> = table.resources.keys().collect();
        names.retain(|name| {
            filter.matches(name.as_str(), &Metadata::default())
                || by_metadata.contains(&(group.id, (*name).clone()))
        });

        if !states.is_empty() && !names.is_empty() {
            let health = registry.health().evaluate_health(group.id, now_ms());
            names.retain(|name| states.matches(resource_reason(&health, name).state().into()));
        }
        found.extend(names.into_iter().map(|name| (group.clone(), name.clone())));

        if index % GROUPS_PER_YIELD == 0 {
            yield_now().await;
        }
    }
    Ok(found)
}
