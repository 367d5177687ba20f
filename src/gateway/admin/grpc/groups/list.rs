//! Lists groups.

use std::collections::BTreeSet;

use warren_api::v1::{Group, GroupState, ListGroupsRequest, ListGroupsResponse};
use warren_core::metadata::MetadataFilter;

use crate::{
    api::group_summary::summarize_groups,
    api::{
        ScopedApi,
        group_summary::GroupSummary,
        pagination::{self, count_u32},
    },
    error::Problem,
    peers::forward::FanoutContext,
};

pub(super) async fn list_groups(
    api: &ScopedApi,
    fanout: Option<FanoutContext>,
    request: ListGroupsRequest,
) -> Result<ListGroupsResponse, Problem> {
    let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
    let mut groups = api.store.groups().await?;
    api.retain_customer_groups(&mut groups, &request.customer)
        .await?;
    groups.retain(|group| filter.matches(&group.label(), &group.metadata));
    let summaries = summarize_groups(api, groups).await?;
    if fanout.is_none() || api.context.peers.is_standalone() {
        let key = |summary: &GroupSummary| pagination::group_sort_key(&summary.group);
        return filter_and_paginate(
            summaries,
            &request,
            GroupSummary::is_unhealthy,
            key,
            |summary| summary.to_proto(),
        );
    }
    let remote_groups = summaries
        .iter()
        .map(|summary| summary.group.id)
        .filter(|id| api.is_served_by_peer(*id));
    let remote_groups: BTreeSet<_> = remote_groups.map(|id| id.to_string()).collect();
    let mut list = ListGroupsResponse {
        groups: summaries.iter().map(GroupSummary::to_proto).collect(),
        ..Default::default()
    };
    // Peers may see different groups as unhealthy, so fetch their whole lists and paginate here.
    let unpaged = ListGroupsRequest {
        unhealthy: false,
        page_size: 0,
        page_token: String::new(),
        ..request.clone()
    };
    api.merge_peer_lists(fanout, &unpaged, remote_groups, &mut list)
        .await;
    let is_unhealthy = |group: &Group| group.state() != GroupState::Healthy;
    let key = |group: &Group| [&group.customer, "/", &group.name].concat();
    filter_and_paginate(list.groups, &request, is_unhealthy, key, |group| group)
}

/// Filters and paginates `all` as the request specifies.
fn filter_and_paginate<T>(
    mut all: Vec<T>,
    request: &ListGroupsRequest,
    is_unhealthy: impl Fn(&T) -> bool,
    key: impl Fn(&T) -> String,
    to_proto: impl Fn(T) -> Group,
) -> Result<ListGroupsResponse, Problem> {
    let total = count_u32(&all);
    let unhealthy = count_u32(all.iter().filter(|group| is_unhealthy(group)));
    if request.unhealthy {
        all.retain(is_unhealthy);
    }
    let next = pagination::paginate(&mut all, request.page_size, &request.page_token, key)?;
    Ok(ListGroupsResponse {
        groups: all.into_iter().map(to_proto).collect(),
        next_page_token: next,
        total_size: total,
        unhealthy_size: unhealthy,
    })
}
