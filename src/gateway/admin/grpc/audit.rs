//! The `Audit` service: queries the audit log.

use tonic::{Request, Response, Status};
use warren_api::{
    time,
    v1::{AuditEntry, ListAuditRequest, ListAuditResponse, audit_server::Audit},
};
use warren_store::AuditFilter;

use super::Services;
use crate::{error::Problem, validate};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;

#[tonic::async_trait]
impl Audit for Services {
    async fn list(&self, request: Request<ListAuditRequest>) -> Result<Response<ListAuditResponse>, Status> {
        let api = self.api(&request)?;
        let asked = request.into_inner();
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        let filter = AuditFilter {
            before: some(asked.page_token)
                .map(|token| token.parse())
                .transpose()
                .map_err(|_| validate::invalid_page_token())?,
            since_ms: validate::millis("since_time", asked.since_time)?,
            group: match asked.group.parse() {
                // An ID is not looked up, because the group may have been deleted.
                Ok(id) => Some(id),
                Err(_) if asked.group.is_empty() => None,
                Err(_) => Some(api.find_group(&asked.group).await?.id),
            },
            who: some(asked.actor),
            action: some(asked.action),
            failed: asked.failed,
            ..AuditFilter::newest(match asked.page_size {
                0 => LIMIT_DEFAULT,
                limit => limit.min(LIMIT_MAX),
            })
        };
        let page_size = filter.limit as usize;
        let entries = api.records.audit(filter).await.map_err(Problem::from)?;
        let last = entries.last().filter(|_| entries.len() == page_size);
        let next_page_token = last.map(|last| last.number.to_string()).unwrap_or_default();
        let entries = entries.into_iter().map(|entry| AuditEntry {
            id: entry.number,
            create_time: time::from_millis(entry.at_ms),
            actor: entry.who,
            actor_id: entry.who_id,
            actor_address: entry.address,
            action: entry.action,
            subject: entry.subject,
            outcome: entry.outcome,
            changes: entry.changes,
        });
        Ok(Response::new(ListAuditResponse { entries: entries.collect(), next_page_token }))
    }
}
