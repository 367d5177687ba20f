//! The `Audit` service: queries the audit log.

use std::collections::BTreeMap;

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{AuditEntry, ListAuditRequest, ListAuditResponse, audit_server::Audit},
};
use warren_core::id::AgentId;
use warren_problem::{Problem, RpcResult};
use warren_store::{AgentRecord, AuditFilter, AuditRecord};

use super::AdminServices;
use crate::{api::ScopedApi, validate};

const DEFAULT_PAGE_SIZE: u32 = 100;
const MAX_PAGE_SIZE: u32 = 10_000;
/// gRPC clients accept 4 MiB by default.
const MAX_PAGE_BYTES: usize = 3 << 20;

impl Audit for AdminServices {
    async fn list(&self, request: Request<ListAuditRequest>) -> RpcResult<ListAuditResponse> {
        let api = self.scoped_api(&request)?;
        let filter = parse_filter(&api, request.into_inner()).await?;
        let page_size = filter.limit as usize;
        let mut entries = api
            .store
            .query_audit_log(filter)
            .await
            .map_err(Problem::from)?;

        let found = entries.len();
        let mut bytes = 0;
        entries.retain(|entry| {
            bytes += entry.size_bytes();
            bytes <= MAX_PAGE_BYTES
        });

        let may_have_more = found == page_size || entries.len() < found;
        let next_page_token = match entries.last() {
            Some(last) if may_have_more => last.number.to_string(),
            _ => String::new(),
        };

        let mentioned: Vec<_> = entries.iter().flat_map(mentioned_agents).collect();
        let agents = api
            .store
            .agents()
            .find_by_ids(mentioned)
            .await
            .map_err(Problem::from)?;
        let agents: BTreeMap<_, _> = agents.iter().map(|agent| (agent.id, agent)).collect();

        let entries = entries.into_iter().map(|entry| AuditEntry {
            names: names_by_id(&entry, &agents).into_iter().collect(),
            id: entry.number,
            create_time: time::from_millis(entry.at_ms),
            actor: entry.actor,
            actor_id: entry.actor_id,
            actor_address: entry.address,
            action: entry.action,
            subject: entry.subject,
            outcome: entry.outcome,
            changes: entry.changes,
            customer: entry.customer_name,
            group: entry.group_name,
        });
        Ok(Response::new(ListAuditResponse {
            entries: entries.collect(),
            next_page_token,
        }))
    }
}

async fn parse_filter(api: &ScopedApi, params: ListAuditRequest) -> Result<AuditFilter, Problem> {
    let before = match params.page_token.as_str() {
        "" => None,
        token => Some(token.parse().map_err(|_| validate::invalid_page_token())?),
    };
    let page_size = match params.page_size {
        0 => DEFAULT_PAGE_SIZE,
        limit => limit.min(MAX_PAGE_SIZE),
    };

    Ok(AuditFilter {
        before,
        since_ms: validate::timestamp_millis("since_time", params.since_time)?,
        until_ms: validate::timestamp_millis("until_time", params.until_time)?,
        search: validate::text_filter("search", params.search)?,
        group: match params.group.parse() {
            // An ID is not looked up, because the group may have been deleted.
            Ok(id) => Some(id),
            Err(_) if params.group.is_empty() => None,
            Err(_) => Some(api.find_group(&params.group).await?.id),
        },
        actor: validate::text_filter("actor", params.actor)?,
        action: validate::text_filter("action", params.action)?,
        failed: params.failed,
        ..AuditFilter::newest(page_size)
    })
}

/// Returns the ID and name of the entry's customer, its group, and those of `agents` that it
/// mentions.
fn names_by_id(
    entry: &AuditRecord,
    agents: &BTreeMap<AgentId, &AgentRecord>,
) -> Vec<(String, String)> {
    let group_label = match entry.customer_name.as_str() {
        "" => entry.group_name.clone(),
        customer => format!("{customer}/{}", entry.group_name),
    };

    let mut names: Vec<_> = mentioned_agents(entry)
        .filter_map(|id| agents.get(&id))
        .map(|agent| (agent.id.to_string(), agent.name.to_string()))
        .collect();
    if let Some(id) = entry.customer
        && !entry.customer_name.is_empty()
    {
        names.push((id.to_string(), entry.customer_name.clone()));
    }
    if let Some(id) = entry.group
        && !entry.group_name.is_empty()
    {
        names.push((id.to_string(), group_label));
    }
    names
}

fn mentioned_agents(entry: &AuditRecord) -> impl Iterator<Item = AgentId> {
    let words = entry.actor.split(' ').chain(entry.subject.split(' '));
    words.filter_map(|word| word.parse().ok())
}
