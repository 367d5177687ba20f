//! Summarizes groups for lists. Every page reports totals, so groups outside the page must be cheap
//! to evaluate.

use std::collections::BTreeMap;

use warren_api::{time, v1::Group};
use warren_core::status::GroupHealth;
use warren_proxy::registry::HealthSummary;
use warren_store::{GroupRecord, clock::now_ms};

use super::{
    ScopedApi,
    group_agent_status::{GroupOverview, group_health_to_proto},
    pagination::count_u32,
};
use crate::error::Problem;

/// If more groups than this are listed, their cached health is used instead of being evaluated
/// again.
const MAX_FRESHLY_EVALUATED_GROUPS: usize = 100;

/// The data of a list entry, before conversion to protobuf.
pub(crate) struct GroupSummary {
    pub(crate) group: GroupRecord,
    pub(crate) health: HealthSummary,
    /// The number of agents that are not revoked.
    pub(crate) agents: u32,
}

/// Summarizes `groups`, in no particular order.
pub(crate) async fn summarize_groups(
    api: &ScopedApi,
    groups: Vec<GroupRecord>,
) -> Result<Vec<GroupSummary>, Problem> {
    if groups.len() <= MAX_FRESHLY_EVALUATED_GROUPS {
        return Ok(api
            .load_overviews(groups)
            .await?
            .iter()
            .map(GroupSummary::from)
            .collect());
    }
    let all_agents = api.store.agents().await?;
    let mut counts = BTreeMap::<_, (u32, usize)>::new();
    for agent in all_agents.iter().filter(|agent| !agent.is_revoked()) {
        let (agents, enrolled) = counts.entry(agent.group).or_default();
        *agents += 1;
        *enrolled += usize::from(agent.is_admitted());
    }
    let mut summaries = Vec::with_capacity(groups.len());
    let mut stale = Vec::new();
    let now_ms = now_ms();
    for group in groups {
        let (agents, enrolled) = counts.get(&group.id).copied().unwrap_or_default();
        match api
            .context
            .registry
            .health()
            .cached_group_health(group.id, enrolled, now_ms)
        {
            Some(health) => summaries.push(GroupSummary {
                group,
                health,
                agents,
            }),
            None => stale.push(group),
        }
    }
    summaries.extend(
        api.build_overviews(stale, &all_agents)
            .await
            .iter()
            .map(GroupSummary::from),
    );
    Ok(summaries)
}

impl From<&GroupOverview> for GroupSummary {
    fn from(overview: &GroupOverview) -> Self {
        let agents = count_u32(overview.agents.iter().filter(|agent| !agent.is_revoked()));
        Self {
            group: overview.group.clone(),
            health: overview.health.evaluation.summary(),
            agents,
        }
    }
}

impl GroupSummary {
    pub(crate) fn is_unhealthy(&self) -> bool {
        self.health.group.status != GroupHealth::Healthy
    }

    pub(crate) fn to_proto(&self) -> Group {
        let Self {
            group,
            health:
                HealthSummary {
                    group: health,
                    online_agents,
                },
            agents,
        } = self;
        Group {
            id: group.id.to_string(),
            name: group.name.to_string(),
            customer: group
                .customer
                .as_ref()
                .map(|customer| customer.name.to_string())
                .unwrap_or_default(),
            create_time: time::from_seconds(group.created_s),
            state: group_health_to_proto(health.status).into(),
            agents: *agents,
            online_agents: *online_agents,
            expected_agents: group.expected_agents,
            display_name: group.metadata.display_name.clone(),
            external_id: group.metadata.external_id.clone(),
            labels: group.metadata.labels.clone().into_iter().collect(),
            reason: health.reason.as_str().to_owned(),
            message: health.reason.to_string(),
        }
    }
}
