//! Lists agents. Status is computed only for the groups on the requested page.

use std::collections::BTreeMap;

use warren_api::v1::{ListAgentsRequest, ListAgentsResponse};
use warren_core::metadata::MetadataFilter;
use warren_store::{GroupRecord, Scope};

use super::agent_to_proto;
use crate::{
    api::{
        ScopedApi,
        group_summary::{format_group_ids, parse_group_ids},
        pagination::PageRequest,
    },
    error::Problem,
    validate,
};

pub(super) async fn list_agents(
    api: &ScopedApi,
    request: ListAgentsRequest,
) -> Result<ListAgentsResponse, Problem> {
    // For a single group, the forwarding middleware has already tried the peer gateways.
    let fanout = api.fanout.as_ref().filter(|_| request.group.is_empty());
    let page = PageRequest::parse("agents", request.page_size, &request.page_token)?;
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
    let mut agents = api
        .store
        .agents()
        .matching(&filter)
        .in_groups(&parse_group_ids(&request.group_ids)?);
    if !request.group.is_empty() {
        agents = agents.within(&Scope::from(&api.find_group(&request.group).await?));
    }
    agents = agents.within(&api.find_customer_scope(&request.customer).await?);
    if request.exclude_revoked {
        agents = agents.unrevoked();
    }
    if let Some(version) = validate::text_filter("version", request.version)? {
        agents = agents.with_version(&version);
    }
    let page = page.fetch(agents).await?;

    let ids: Vec<_> = page.entries.iter().map(|agent| agent.group).collect();
    let groups: Vec<_> = api.store.groups_by_id(&ids).await?.into_values().collect();
    let remote: Vec<_> = groups
        .iter()
        .filter(|group| api.is_served_by_peer(group.id))
        .collect();
    let peer_request = ListAgentsRequest {
        group_ids: format_group_ids(&remote.iter().map(|group| group.id).collect::<Vec<_>>()),
        ..Default::default()
    };
    let remote = remote.into_iter().map(GroupRecord::label).collect();
    let mut of_groups = ListAgentsResponse::default();
    for overview in api.load_overviews(groups).await? {
        let agents = overview.agents.iter();
        of_groups
            .agents
            .extend(agents.map(|agent| agent_to_proto(api, &overview, agent)));
    }
    api.merge_peer_lists(fanout, &peer_request, remote, &mut of_groups)
        .await;

    let by_id = of_groups
        .agents
        .into_iter()
        .map(|agent| (agent.id.clone(), agent));
    let mut by_id: BTreeMap<_, _> = by_id.collect();
    let agents = page
        .entries
        .iter()
        .filter_map(|agent| by_id.remove(&agent.id.to_string()));
    Ok(ListAgentsResponse {
        agents: agents.collect(),
        next_page_token: page.next_page_token,
        total_size: page.total_size,
    })
}
