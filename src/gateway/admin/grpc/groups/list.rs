//! Lists groups. Every page reports the total of unhealthy groups, so groups outside the page must be cheap
//! to evaluate.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::{
    time,
    v1::{Group, GroupState, ListGroupsRequest, ListGroupsResponse},
};
use warren_core::{
    metadata::MetadataFilter,
    status::{GroupAssessment, GroupHealth},
};
use warren_store::{GroupRecord, clock::now_ms};

use crate::{
    api::{
        ScopedApi,
        group_agent_status::{GroupOverview, group_health_to_proto},
        pagination::{self, count_u32},
    },
    error::Problem,
    peers::forward::FanoutContext,
};

/// If more groups than this are listed, their cached health is used instead of being evaluated again.
const MAX_FRESHLY_EVALUATED_GROUPS: usize = 100;

/// The data of a list entry, before conversion to protobuf.
pub(super) struct GroupSummary {
    group: GroupRecord,
    health: GroupAssessment,
    /// The number of agents that are not revoked.
    agents: u32,
}

impl ScopedApi {
    pub(super) async fn list_groups(
        &self,
        fanout: Option<FanoutContext>,
        request: ListGroupsRequest,
    ) -> Result<ListGroupsResponse, Problem> {
        let filter = MetadataFilter::parse(&request.search, &request.external_id, &request.labels)?;
        let mut groups = self.store.groups().await?;
        self.retain_customer_groups(&mut groups, &request.customer).await?;
        groups.retain(|group| filter.matches(&group.label(), &group.metadata));
        let summaries = self.summarize_groups(groups).await?;
        if fanout.is_none() || self.context.peers.is_standalone() {
            let is_unhealthy = |summary: &GroupSummary| summary.health.status != GroupHealth::Healthy;
            let key = |summary: &GroupSummary| pagination::group_sort_key(&summary.group);
            return filter_and_paginate(summaries, &request, is_unhealthy, key, |summary| summary.to_proto());
        }
        let remote_groups =
            summaries.iter().map(|summary| summary.group.id).filter(|id| self.lacks_local_tunnel(*id));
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
        self.merge_peer_lists(fanout, &unpaged, remote_groups, &mut list).await;
        let is_unhealthy = |group: &Group| group.state() != GroupState::Healthy;
        let key = |group: &Group| [&group.customer, "/", &group.name].concat();
        filter_and_paginate(list.groups, &request, is_unhealthy, key, |group| group)
    }

    /// Summarizes `groups`, in no particular order.
    async fn summarize_groups(&self, groups: Vec<GroupRecord>) -> Result<Vec<GroupSummary>, Problem> {
        if groups.len() <= MAX_FRESHLY_EVALUATED_GROUPS {
            return Ok(self.load_overviews(groups).await?.iter().map(GroupSummary::from).collect());
        }
        let (all_agents, mut counts) = (self.store.agents().await?, BTreeMap::<_, (u32, usize)>::new());
        for agent in all_agents.iter().filter(|agent| agent.revoked_s.is_none()) {
            let (agents, enrolled) = counts.entry(agent.group).or_default();
            *agents += 1;
            *enrolled += usize::from(agent.is_admitted());
        }
        let (mut summaries, mut stale, now_ms) = (Vec::with_capacity(groups.len()), Vec::new(), now_ms());
        for group in groups {
            let (agents, enrolled) = counts.get(&group.id).copied().unwrap_or_default();
            match self.context.registry.cached_group_health(group.id, enrolled, now_ms) {
                Some(health) => summaries.push(GroupSummary { group, health, agents }),
                None => stale.push(group),
            }
        }
        summaries.extend(self.build_overviews(stale, &all_agents).await.iter().map(GroupSummary::from));
        Ok(summaries)
    }
}

impl From<&GroupOverview> for GroupSummary {
    fn from(overview: &GroupOverview) -> Self {
        let agents = count_u32(overview.agents.iter().filter(|agent| agent.revoked_s.is_none()));
        Self { group: overview.group.clone(), health: overview.health.evaluation.group, agents }
    }
}

impl GroupSummary {
    pub(super) fn to_proto(&self) -> Group {
        let Self { group, health, agents } = self;
        Group {
            id: group.id.to_string(),
            name: group.name.to_string(),
            customer: group.customer.as_ref().map(|customer| customer.name.to_string()).unwrap_or_default(),
            create_time: time::from_seconds(group.created_s),
            state: group_health_to_proto(health.status).into(),
            agents: *agents,
            expected_agents: group.expected_agents,
            display_name: group.metadata.display_name.clone(),
            external_id: group.metadata.external_id.clone(),
            labels: group.metadata.labels.clone().into_iter().collect(),
            reason: health.reason.as_str().to_owned(),
            message: health.reason.to_string(),
        }
    }
}

/// Filters and paginates `all` as the request specifies.
fn filter_and_paginate<T>(
    mut all: Vec<T>,
    request: &ListGroupsRequest,
    is_unhealthy: impl Fn(&T) -> bool,
    key: impl Fn(&T) -> String,
    to_proto: impl Fn(T) -> Group,
) -> Result<ListGroupsResponse, Problem> {
    let (total, unhealthy) = (count_u32(&all), count_u32(all.iter().filter(|group| is_unhealthy(group))));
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
