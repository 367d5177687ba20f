//! Summarizes groups for lists, and ranks them by state.
//!
//! Health is not in the store, so ranking and filtering by state use each gateway's memory. Only the
//! groups of the requested page are then read from the store. A gateway requests the states of
//! groups that are connected elsewhere from its peers.

use std::collections::BTreeMap;

use tokio::task::yield_now;
use warren_api::{
    time,
    v1::{GetOverviewRequest, Group, Overview, ServiceState, Severity},
};
use warren_core::id::GroupId;
use warren_fleet::registry::HealthSummary;
use warren_problem::Problem;
use warren_store::clock::now_ms;

use super::{
    ScopedApi,
    group_agent_status::{GROUPS_PER_YIELD, GroupOverview, load_overviews},
    pagination::count_u32,
    scoped_store::ListedGroup,
};
use crate::validate;

/// Maximum number of entries in a `group_ids` filter.
pub(crate) const MAX_GROUP_IDS: usize = 1_000;

/// What ranking and totals need to know about a group.
#[derive(Clone)]
pub(crate) struct AssessedGroup {
    pub(crate) group: ListedGroup,
    pub(crate) state: ServiceState,
    pub(crate) online_agents: u32,
}

/// The `state` and `unhealthy` filters of a request.
#[derive(Clone, Copy)]
pub(crate) struct StateFilter {
    pub(crate) state: ServiceState,
    pub(crate) unhealthy: bool,
}

impl StateFilter {
    pub(crate) fn is_empty(self) -> bool {
        self.state == ServiceState::Unspecified && !self.unhealthy
    }

    pub(crate) fn matches(self, state: ServiceState) -> bool {
        [ServiceState::Unspecified, state].contains(&self.state)
            && (!self.unhealthy || is_unhealthy(state))
    }
}

/// Whether a group needs attention. One that no agent has joined yet has no users to fail.
pub(crate) const fn is_unhealthy(state: ServiceState) -> bool {
    matches!(
        state,
        ServiceState::Down | ServiceState::Degraded | ServiceState::AtRisk
    )
}

/// Returns a digit that sorts the most severe state first.
pub(crate) const fn severity_rank(state: ServiceState) -> u8 {
    match state {
        ServiceState::Down => 0,
        ServiceState::Degraded => 1,
        ServiceState::AtRisk => 2,
        ServiceState::Unknown => 3,
        ServiceState::Paused | ServiceState::Locked | ServiceState::Disabled => 4,
        ServiceState::Healthy => 5,
        ServiceState::AwaitingSetup | ServiceState::Unspecified => 6,
    }
}

pub(crate) fn parse_group_ids(ids: &[String]) -> Result<Vec<GroupId>, Problem> {
    if ids.len() > MAX_GROUP_IDS {
        let message = format!("must have at most {MAX_GROUP_IDS} entries");
        return Err(Problem::invalid_field("group_ids", message));
    }
    ids.iter()
        .map(|id| validate::parse_field("group_ids", id))
        .collect()
}

/// Formats a `group_ids` filter for peer gateways. If there are too many, it selects all groups.
pub(crate) fn format_group_ids(ids: &[GroupId]) -> Vec<String> {
    match ids.len() {
        0..=MAX_GROUP_IDS => ids.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    }
}

/// Returns the latest known state of each group, without reading the store. For a group that
/// has no tunnel here, that is the state at a peer gateway that has one. All groups must belong
/// to `customer`, unless it is empty.
pub(crate) async fn assess_groups(
    api: &ScopedApi,
    customer: &str,
    groups: Vec<ListedGroup>,
) -> Vec<AssessedGroup> {
    let health = api.context.registry.health();
    let mut all = Vec::with_capacity(groups.len());
    let mut remote = BTreeMap::new();
    for group in groups {
        if all.len() % GROUPS_PER_YIELD == 0 {
            yield_now().await;
        }

        let enrolled = health.agent_names(group.id).len();
        let summary = health
            .cached_group_health(group.id, enrolled, now_ms())
            .unwrap_or_else(|| {
                health
                    .evaluate_health(group.id, now_ms())
                    .evaluation
                    .summary()
            });

        if api.fanout.is_some() && api.is_served_by_peer(group.id) {
            remote.insert(group.id, all.len());
        }
        all.push(AssessedGroup {
            group,
            state: summary.group.state().into(),
            online_agents: summary.online_agents,
        });
    }

    if remote.is_empty() {
        return all;
    }
    let Some(fanout) = api.fanout.as_ref() else {
        return all;
    };

    let request = GetOverviewRequest {
        customer: customer.to_owned(),
        connected_only: true,
        ..Default::default()
    };
    api.query_available_peers(&fanout.for_overview(), &request, |_, peer: Overview| {
        for theirs in peer.connected_groups {
            if let Ok(id) = theirs.id.parse::<GroupId>()
                && let Some(position) = remote.remove(&id)
            {
                all[position].state = theirs.state();
                all[position].online_agents = theirs.online_agents;
            }
        }
    })
    .await;

    all
}

/// Reads and evaluates the groups with these IDs, in the same order. Omits deleted ones.
pub(crate) async fn load_overviews_by_id(
    api: &ScopedApi,
    ids: &[GroupId],
) -> Result<Vec<GroupOverview>, Problem> {
    let mut found = api.store.groups_by_id(ids).await?;
    let groups = ids.iter().filter_map(|id| found.remove(id)).collect();
    load_overviews(api, groups).await
}

impl GroupOverview {
    /// Describes the group for a list.
    pub(crate) fn to_summary(&self) -> Group {
        let group = &self.group;
        let HealthSummary {
            group: health,
            online_agents,
        } = self.health.evaluation.summary();

        Group {
            id: group.id.to_string(),
            name: group.name.to_string(),
            customer: group
                .customer
                .as_ref()
                .map(|customer| customer.name.to_string())
                .unwrap_or_default(),
            create_time: time::from_seconds(group.created_s),
            state: ServiceState::from(health.state()).into(),
            severity: Severity::from(health.severity()).into(),
            agents: count_u32(self.agents.iter().filter(|agent| !agent.is_revoked())),
            online_agents,
            expected_agents: group.expected_agents,
            display_name: group.metadata.display_name.clone(),
            external_id: group.metadata.external_id.clone(),
            labels: group.metadata.labels.clone().into_iter().collect(),
            reason: health.as_str().to_owned(),
            message: health.to_string(),
        }
    }
}
