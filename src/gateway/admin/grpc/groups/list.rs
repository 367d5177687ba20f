//! Lists groups. Every page reports the total of unhealthy groups, so groups outside the page must be cheap
//! to evaluate.

use std::collections::{BTreeMap, BTreeSet};

use warren_api::{
    time,
    v1::{Group, GroupState, ListGroupsRequest, ListGroupsResponse},
};
use warren_core::status::{GroupHealth, GroupJudged};
use warren_store::{GroupRecord, clock::now_ms};

use crate::{
    api::{
        Api,
        pagination::{self, count},
        status::{Gathered, group_state},
    },
    error::Problem,
    peers::forward::Asked,
};

/// Longer lists use each group's cached health instead of evaluating it again.
const JUDGED_ANEW_MAX: usize = 100;

/// The data of a list entry, before conversion to protobuf.
pub(super) struct Row {
    group: GroupRecord,
    judged: GroupJudged,
    /// The number of agents that are not revoked.
    agents: u32,
}

impl Api {
    pub(super) async fn list_groups(
        &self,
        others: Option<Asked>,
        asked: ListGroupsRequest,
    ) -> Result<ListGroupsResponse, Problem> {
        let customer = match asked.customer.as_str() {
            "" => None,
            text => Some(self.find_customer(text).await?.id),
        };
        let mut groups = self.records.groups().await?;
        groups.retain(|group| {
            customer.is_none_or(|id| group.is_of(id))
                && (asked.search.is_empty() || group.label().contains(&asked.search))
        });
        let rows = self.rows(groups).await?;
        if others.is_none() || self.context.neighbours.is_alone() {
            let is_troubled = |row: &Row| row.judged.status != GroupHealth::Healthy;
            return cut(rows, &asked, is_troubled, |row| pagination::key_of(&row.group), |row| row.shown());
        }
        let unseen = rows.iter().map(|row| row.group.id).filter(|id| self.is_unseen(*id));
        let unseen: BTreeSet<_> = unseen.map(|id| id.to_string()).collect();
        let mut list =
            ListGroupsResponse { groups: rows.iter().map(Row::shown).collect(), ..Default::default() };
        // Peers may see different groups as unhealthy, so fetch their whole lists and paginate here.
        let whole =
            ListGroupsRequest { unhealthy: false, page_size: 0, page_token: String::new(), ..asked.clone() };
        self.complete(others, &whole, unseen, &mut list).await;
        let is_troubled = |group: &Group| group.state() != GroupState::Healthy;
        let key = |group: &Group| [&group.customer, "/", &group.name].concat();
        cut(list.groups, &asked, is_troubled, key, |group| group)
    }

    /// Summarizes `groups`, in no particular order.
    async fn rows(&self, groups: Vec<GroupRecord>) -> Result<Vec<Row>, Problem> {
        if groups.len() <= JUDGED_ANEW_MAX {
            return Ok(self.gather_all(groups).await?.iter().map(Row::from).collect());
        }
        let (known, mut counts) = (self.records.agents().await?, BTreeMap::<_, (u32, usize)>::new());
        for agent in known.iter().filter(|agent| agent.revoked_s.is_none()) {
            let (agents, enrolled) = counts.entry(agent.group).or_default();
            *agents += 1;
            *enrolled += usize::from(agent.is_in());
        }
        let (mut rows, mut stale, now_ms) = (Vec::with_capacity(groups.len()), Vec::new(), now_ms());
        for group in groups {
            let (agents, enrolled) = counts.get(&group.id).copied().unwrap_or_default();
            match self.context.registry.judged_lately(group.id, enrolled, now_ms) {
                Some(judged) => rows.push(Row { group, judged, agents }),
                None => stale.push(group),
            }
        }
        rows.extend(self.gather_among(stale, &known).await.iter().map(Row::from));
        Ok(rows)
    }
}

impl From<&Gathered> for Row {
    fn from(gathered: &Gathered) -> Self {
        let agents = count(gathered.agents.iter().filter(|agent| agent.revoked_s.is_none()));
        Self { group: gathered.group.clone(), judged: gathered.standing.judgement.group, agents }
    }
}

impl Row {
    pub(super) fn shown(&self) -> Group {
        let Self { group, judged, agents } = self;
        Group {
            id: group.id.to_string(),
            name: group.name.to_string(),
            customer: group.customer.as_ref().map(|customer| customer.name.to_string()).unwrap_or_default(),
            create_time: time::from_seconds(group.created_s),
            state: group_state(judged.status).into(),
            agents: *agents,
            reason: judged.why.as_str().to_owned(),
            message: judged.why.to_string(),
        }
    }
}

/// Filters and paginates `all` as the request specifies.
fn cut<T>(
    mut all: Vec<T>,
    asked: &ListGroupsRequest,
    is_troubled: impl Fn(&T) -> bool,
    key: impl Fn(&T) -> String,
    shown: impl Fn(T) -> Group,
) -> Result<ListGroupsResponse, Problem> {
    let (total, troubled) = (count(&all), count(all.iter().filter(|group| is_troubled(group))));
    if asked.unhealthy {
        all.retain(is_troubled);
    }
    let next = pagination::cut(&mut all, asked.page_size, &asked.page_token, key)?;
    Ok(ListGroupsResponse {
        groups: all.into_iter().map(shown).collect(),
        next_page_token: next,
        total_size: total,
        unhealthy_size: troubled,
    })
}
