//! The `Audit` service: queries the audit log.

use tonic::{Request, Response};
use warren_api::{
    time,
    v1::{AuditEntry, ListAuditRequest, ListAuditResponse, audit_server::Audit},
};
use warren_store::AuditFilter;

use super::{AdminServices, RpcResult};
use crate::{error::Problem, validate};

const DEFAULT_PAGE_SIZE: u32 = 100;
const MAX_PAGE_SIZE: u32 = 10_000;

#[tonic::async_trait]
impl Audit for AdminServices {
    async fn list(&self, request: Request<ListAuditRequest>) -> RpcResult<ListAuditResponse> {
        let api = self.scoped_api(&request)?;
        let params = request.into_inner();
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let filter = AuditFilter {
            before: non_empty(params.page_token)
                .map(|token| token.parse())
                .transpose()
                .map_err(|_| validate::invalid_page_token())?,
            since_ms: validate::timestamp_millis("since_time", params.since_time)?,
            group: match params.group.parse() {
                // An ID is not looked up, because the group may have been deleted.
                Ok(id) => Some(id),
                Err(_) if params.group.is_empty() => None,
                Err(_) => Some(api.find_group(&params.group).await?.id),
            },
            actor: non_empty(params.actor),
            action: non_empty(params.action),
            failed: params.failed,
            ..AuditFilter::newest(match params.page_size {
                0 => DEFAULT_PAGE_SIZE,
                limit => limit.min(MAX_PAGE_SIZE),
            })
        };
        let page_size = filter.limit as usize;
        let entries = api.store.query_audit_log(filter).await.map_err(Problem::from)?;
        let last = entries.last().filter(|_| entries.len() == page_size);
        let next_page_token = last.map(|last| last.number.to_string()).unwrap_or_default();
        let entries = entries.into_iter().map(|entry| AuditEntry {
            id: entry.number,
            create_time: time::from_millis(entry.at_ms),
            actor: entry.actor,
            actor_id: entry.actor_id,
            actor_address: entry.address,
            action: entry.action,
            subject: entry.subject,
            outcome: entry.outcome,
            changes: entry.changes,
        });
        Ok(Response::new(ListAuditResponse { entries: entries.collect(), next_page_token }))
    }
}
