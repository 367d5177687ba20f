//! Lists groups.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::v1::{Group, ListGroupsRequest, ListGroupsResponse};
use warren_core::metadata::MetadataFilter;
use warren_problem::Problem;

use crate::api::{
    ScopedApi,
    group_agent_status::{GroupOverview, load_overviews},
    group_summary::{
        StateFilter, assess_groups, format_group_ids, load_overviews_by_id, parse_group_ids,
    },
    pagination::{ListPage, PageRequest},
};

pub(super) async fn list_groups(
    api: &ScopedApi,
    request: ListGroupsRequest,
) -> Result<ListGroupsResponse, Problem> {
    let page = PageRequest::parse("groups", request.page_size, &request.page_token)?;
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
    let wanted = parse_group_ids(&request.group_ids)?;
    let owner = api.find_customer_scope(&request.customer).await?;
    let states = StateFilter {
        state: request.state(),
        unhealthy: request.unhealthy,
    };

    let page = if states.is_empty() {
        let groups = api
            .store
            .groups()
            .within(&owner)
            .matching(&filter)
            .in_groups(&wanted);
        let page = page.fetch(groups).await?;
        ListPage {
            entries: load_overviews(api, page.entries).await?,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }
    } else {
        let mut groups = api.store.list_groups(&owner, &filter).await?;
        groups.retain(|group| wanted.is_empty() || wanted.contains(&group.id));
        let mut groups = assess_groups(api, &request.customer, groups).await;
        groups.retain(|entry| states.matches(entry.state));

        let page = page.take(groups, |entry| entry.group.sort_key());
        let ids: Vec<_> = page.entries.iter().map(|entry| entry.group.id).collect();
        ListPage {
            entries: load_overviews_by_id(api, &ids).await?,
            next_page_token: page.next_page_token,
            total_size: page.total_size,
        }
    };

    let mut groups = summarize_with_peers(api, &page.entries).await;
    // A group's state may have changed since it was assessed.
    groups.retain(|group| states.matches(group.state()));
    Ok(ListGroupsResponse {
        groups,
        next_page_token: page.next_page_token,
        total_size: page.total_size,
    })
}

/// Summarizes each group. That of a group that a peer gateway serves comes from that peer.
async fn summarize_with_peers(api: &ScopedApi, overviews: &[GroupOverview]) -> Vec<Group> {
    let mut groups: Vec<_> = overviews.iter().map(GroupOverview::to_summary).collect();

    let ids = overviews.iter().map(|overview| overview.group.id);
    let remote: Vec<_> = ids.filter(|id| api.is_served_by_peer(*id)).collect();
    if let Some(fanout) = api.fanout.as_ref()
        && !remote.is_empty()
    {
        let request = ListGroupsRequest {
            group_ids: format_group_ids(&remote),
            ..Default::default()
        };
        let mut remote: BTreeSet<_> = remote.iter().map(ToString::to_string).collect();
        api.query_available_peers(fanout, &request, |_, peer: ListGroupsResponse| {
            merge_peer_groups(&mut groups, peer.groups, &mut remote)
        })
        .await;
    }
    groups
}

/// Replaces those of the `remote` groups to which the peer has a tunnel with the peer's entries, and
/// removes them from the set.
fn merge_peer_groups(list: &mut [Group], peer: Vec<Group>, remote: &mut BTreeSet<String>) {
    let mut by_id = BTreeMap::new();
    for group in peer {
        if group.online_agents > 0 && remote.remove(&group.id) {
            by_id.insert(group.id.clone(), group);
        }
    }

    for group in list {
        if let Some(theirs) = by_id.remove(&group.id) {
            *group = theirs;
        }
    }
}
