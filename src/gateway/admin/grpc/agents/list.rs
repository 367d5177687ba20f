//! Lists agents. Unless it is a filter, status is computed only for the groups on the requested page.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{Agent, AgentStatus, ListAgentsRequest, ListAgentsResponse};
use warren_core::metadata::MetadataFilter;
use warren_problem::Problem;
use warren_store::{AgentRecord, GroupRecord, Scope};

use super::agent_to_proto;
use crate::{
    api::{
        ScopedApi,
        group_agent_status::load_overviews,
        group_summary::{format_group_ids, parse_group_ids},
        pagination::PageRequest,
    },
    validate,
};

pub(super) async fn list_agents(
    api: &ScopedApi,
    request: ListAgentsRequest,
) -> Result<ListAgentsResponse, Problem> {
    let status = request.status();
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
    if let Some(version) = validate::text_filter("version", request.version.clone())? {
        agents = agents.with_version(&version);
    }

    if status == AgentStatus::Unspecified {
        let page = page.fetch(agents).await?;
        return Ok(ListAgentsResponse {
            agents: describe_agents(api, &request, &page.entries).await?,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        });
    }

    let mut matching = describe_agents(api, &request, &agents.all().await?).await?;
    matching.retain(|agent| agent.status() == status);
    let page = page.take(matching, |agent| {
        format!("{},{},{}", agent.group, agent.name, agent.id)
    });
    Ok(ListAgentsResponse {
        agents: page.entries,
        next_page_token: page.next_page_token,
        total_size: page.total_size,
    })
}

/// Describes `records` in the same order, each as a gateway that is connected to its group sees it.
async fn describe_agents(
    api: &ScopedApi,
    request: &ListAgentsRequest,
    records: &[AgentRecord],
) -> Result<Vec<Agent>, Problem> {
    let ids: BTreeSet<_> = records.iter().map(|agent| agent.group).collect();
    let ids = Vec::from_iter(ids);
    let groups: Vec<_> = api.store.groups_by_id(&ids).await?.into_values().collect();

    let remote: Vec<_> = groups
        .iter()
        .filter(|group| api.is_served_by_peer(group.id))
        .collect();
    let peer_request = ListAgentsRequest {
        group_ids: format_group_ids(&remote.iter().map(|group| group.id).collect::<Vec<_>>()),
        ..Default::default()
    };
    let mut remote: BTreeSet<_> = remote.into_iter().map(GroupRecord::label).collect();

    let mut of_groups = Vec::new();
    for overview in load_overviews(api, groups).await? {
        let agents = overview.agents.iter();
        of_groups.extend(agents.map(|agent| agent_to_proto(api, &overview, agent)));
    }

    // For a single group, the forwarding middleware has already tried the peer gateways.
    if let Some(fanout) = &api.fanout
        && request.group.is_empty()
        && !remote.is_empty()
    {
        api.query_available_peers(fanout, &peer_request, |_, peer: ListAgentsResponse| {
            merge_peer_agents(&mut of_groups, peer.agents, &mut remote)
        })
        .await;
    }

    let mut by_id: BTreeMap<_, _> = of_groups
        .into_iter()
        .map(|agent| (agent.id.clone(), agent))
        .collect();
    let agents = records
        .iter()
        .filter_map(|agent| by_id.remove(&agent.id.to_string()));
    Ok(agents.collect())
}

/// Replaces the agents of those `remote` groups to which the peer has a tunnel with the peer's
/// entries, in no particular order, and removes the groups from the set.
fn merge_peer_agents(list: &mut Vec<Agent>, mut peer: Vec<Agent>, remote: &mut BTreeSet<String>) {
    let connected = peer.iter().filter(|agent| agent.tunnels > 0);
    let replaced: BTreeSet<_> = connected
        .filter_map(|agent| remote.take(&agent.group))
        .collect();
    list.retain(|agent| !replaced.contains(&agent.group));
    peer.retain(|agent| replaced.contains(&agent.group));
    list.extend(peer);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(group: &str, name: &str, tunnels: u32) -> Agent {
        Agent {
            group: group.into(),
            name: name.into(),
            tunnels,
            ..Agent::default()
        }
    }

    #[test]
    fn merge_replaces_only_groups_connected_to_peer() {
        let mut list = vec![
            agent("a", "here", 1),
            agent("b", "one", 0),
            agent("b", "two", 0),
            agent("c", "no", 0),
        ];
        let peer = vec![
            agent("a", "there", 2),
            agent("b", "one", 2),
            agent("b", "new", 0),
            agent("c", "not", 0),
        ];
        let mut remote_groups = BTreeSet::from(["b".to_owned(), "c".to_owned()]);
        merge_peer_agents(&mut list, peer, &mut remote_groups);
        let expected = [
            agent("a", "here", 1),
            agent("c", "no", 0),
            agent("b", "one", 2),
            agent("b", "new", 0),
        ];
        assert_eq!(list, expected);
        assert_eq!(remote_groups, BTreeSet::from(["c".to_owned()]));
    }
}
