//! Lists agents. Status is computed only for the groups on the requested page.

use std::collections::BTreeMap;

use warren_api::v1::{AgentStatus, ListAgentsRequest, ListAgentsResponse};
use warren_core::id::GroupId;
use warren_store::{GroupRecord, Scope};

use super::shown;
use crate::{
    api::{
        Api,
        pagination::{self, group_key},
    },
    error::Problem,
    peers::forward::Asked,
};

impl Api {
    pub(super) async fn list_agents(
        &self,
        others: Option<Asked>,
        asked: ListAgentsRequest,
    ) -> Result<ListAgentsResponse, Problem> {
        let (groups, known) = match asked.group.as_str() {
            "" => (self.records.groups().await?, self.records.agents().await?),
            text => {
                let group = self.find_group(text).await?;
                let agents =
                    self.records.within(&Scope::from(&group))?.agents().list_in_group(group.id).await?;
                (vec![group], agents.into())
            }
        };
        let is_wanted =
            |name: &str, is_revoked| name.contains(&asked.search) && !(asked.exclude_revoked && is_revoked);
        let mut counts = BTreeMap::new();
        for agent in known.iter().filter(|agent| is_wanted(agent.name.as_str(), agent.revoked_s.is_some())) {
            *counts.entry(agent.group).or_default() += 1;
        }
        let groups =
            of_the_page(groups, &counts, &pagination::decode_token(&asked.page_token)?, asked.page_size);
        let unseen = groups.iter().filter(|group| self.is_unseen(group.id)).map(GroupRecord::label).collect();
        let mut list = ListAgentsResponse { total_size: counts.values().sum(), ..Default::default() };
        for gathered in self.gather_among(groups, &known).await {
            list.agents.extend(gathered.agents.iter().map(|agent| shown(&gathered, agent)));
        }
        let whole = ListAgentsRequest { group: asked.group.clone(), ..Default::default() };
        self.complete(others, &whole, unseen, &mut list).await;
        list.agents.retain(|agent| is_wanted(&agent.name, agent.status() == AgentStatus::Revoked));
        list.next_page_token =
            pagination::cut(&mut list.agents, asked.page_size, &asked.page_token, |agent| {
                format!("{}/{}/{}", group_key(&agent.group), agent.name, agent.id)
            })?;
        Ok(list)
    }
}

/// Selects the groups that hold the page's agents, plus one more agent to show whether a next page exists.
/// `counts` has the number of matching agents per group.
fn of_the_page(
    groups: Vec<GroupRecord>,
    counts: &BTreeMap<GroupId, u32>,
    after: &str,
    page_size: u32,
) -> Vec<GroupRecord> {
    // Keyed by the prefix that the sort keys of the group's agents share.
    let sorted: BTreeMap<_, _> =
        groups.into_iter().map(|group| (pagination::key_of(&group) + "/", group)).collect();
    let (mut taken, mut agents) = (Vec::new(), 0);
    for (prefix, group) in sorted {
        let Some(count) = counts.get(&group.id) else { continue };
        if after.starts_with(&prefix) {
            // The previous page may have used up this group, so its agents are not counted.
            taken.push(group);
        } else if prefix.as_str() > after {
            taken.push(group);
            agents += count;
        }
        if page_size > 0 && agents > page_size {
            break;
        }
    }
    taken
}
