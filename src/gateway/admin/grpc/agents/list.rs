//! Lists agents. Status is computed only for the groups on the requested page.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{ListAgentsRequest, ListAgentsResponse};
use warren_core::{
    id::{AgentId, GroupId},
    metadata::MetadataFilter,
};
use warren_store::{AgentRecord, GroupRecord};

use super::agent_to_proto;
use crate::{
    api::{
        ScopedApi,
        pagination::{self, group_label_sort_key},
    },
    error::Problem,
    peers::forward::FanoutContext,
};

pub(super) async fn list_agents(
    api: &ScopedApi,
    fanout: Option<FanoutContext>,
    request: ListAgentsRequest,
) -> Result<ListAgentsResponse, Problem> {
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
    let (mut groups, all_agents) = match request.group.as_str() {
        "" => (api.store.groups().await?, api.store.agents().await?),
        text => {
            let group = api.find_group(text).await?;
            let agents = api
                .store
                .checked_for_group(&group)?
                .agents()
                .list_in_group(group.id)
                .await?;
            (vec![group], agents.into())
        }
    };
    api.retain_customer_groups(&mut groups, &request.customer)
        .await?;
    let listed: BTreeSet<_> = groups.iter().map(|group| group.id).collect();
    let is_match = |agent: &&AgentRecord| {
        listed.contains(&agent.group)
            && !(request.exclude_revoked && agent.is_revoked())
            && filter.matches(agent.name.as_str(), &agent.metadata)
    };
    let matching = all_agents.iter().filter(is_match).collect::<Vec<_>>();
    let mut counts = BTreeMap::new();
    for agent in &matching {
        *counts.entry(agent.group).or_default() += 1;
    }
    let matching: BTreeSet<_> = matching.into_iter().map(|agent| agent.id).collect();
    let after = pagination::decode_page_token(&request.page_token)?;
    let groups = select_page_groups(groups, &counts, &after, request.page_size);
    let remote_groups = groups
        .iter()
        .filter(|group| api.is_served_by_peer(group.id))
        .map(GroupRecord::label)
        .collect();
    let mut list = ListAgentsResponse {
        total_size: counts.values().sum(),
        ..Default::default()
    };
    for overview in api.build_overviews(groups, &all_agents).await {
        list.agents.extend(
            overview
                .agents
                .iter()
                .map(|agent| agent_to_proto(api, &overview, agent)),
        );
    }
    let unpaged = ListAgentsRequest {
        group: request.group.clone(),
        ..Default::default()
    };
    api.merge_peer_lists(fanout, &unpaged, remote_groups, &mut list)
        .await;
    list.agents.retain(|agent| {
        agent
            .id
            .parse()
            .is_ok_and(|id: AgentId| matching.contains(&id))
    });
    list.next_page_token = pagination::paginate(
        &mut list.agents,
        request.page_size,
        &request.page_token,
        |agent| {
            format!(
                "{}/{}/{}",
                group_label_sort_key(&agent.group),
                agent.name,
                agent.id
            )
        },
    )?;
    Ok(list)
}

/// Selects the groups to load for one page of agents: enough to fill the page and to show whether a
/// next page exists. `counts` has the number of matching agents per group.
fn select_page_groups(
    groups: Vec<GroupRecord>,
    counts: &BTreeMap<GroupId, u32>,
    after: &str,
    page_size: u32,
) -> Vec<GroupRecord> {
    // Keyed by the prefix that the sort keys of the group's agents share.
    let sorted: BTreeMap<_, _> = groups
        .into_iter()
        .map(|group| (pagination::group_sort_key(&group) + "/", group))
        .collect();
    let mut selected = Vec::new();
    let mut agents = 0;
    for (prefix, group) in sorted {
        let Some(count) = counts.get(&group.id) else {
            continue;
        };
        if after.starts_with(&prefix) {
            // The previous page may have used up this group, so its agents are not counted.
            selected.push(group);
        } else if prefix.as_str() > after {
            selected.push(group);
            agents += count;
        }
        if page_size > 0 && agents > page_size {
            break;
        }
    }
    selected
}
