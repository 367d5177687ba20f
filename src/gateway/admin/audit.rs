//! The audit: who changed what.

use tonic::{Request, Response, Status};
use tracing::error;
use warren_api::time;
use warren_api::v1::{AuditEntry, ListAuditRequest, ListAuditResponse, audit_server::Audit};
use warren_store::{
    AuditFilter, AuditRecord, UserRecord,
    audit::{self, AuditLost, UNSURE, audit_lost},
};

use super::{Api, Services, auth::Actor, door::Door, error::Problem, validate};

mod notes;

pub(super) use notes::{Noted, Notes};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;
/// The actor of a failed sign-in. No user can have this name.
const ANONYMOUS: &str = "(anonymous)";

impl Door {
    /// Records what a user did or tried to do. The rate of failures is limited: repeated ones would push all
    /// other entries out of the audit.
    pub(super) async fn write_down(
        &self,
        user: &UserRecord,
        noted: Noted,
        (action, subject): (&str, &str),
        outcome: Result<(), &str>,
    ) {
        let from = audit::caller().map(|caller| caller.ip());
        if outcome.is_err() && from.is_some_and(|from| !self.writes_failure(from)) {
            audit_lost(AuditLost::Limited, 1);
            return;
        }
        let (customer, group) = audit::ids(Some(noted.scope.as_ref().unwrap_or(&user.scope)));
        let entry = AuditRecord {
            who_id: user.id.to_string(),
            changes: audit::cut(&noted.changes),
            customer,
            group,
            source: user.id.to_string(),
            ..audit::entry(&user.label(), action, subject, outcome.err().unwrap_or("ok"))
        };
        audit::add(&*self.context.store, entry).await;
    }

    /// Records a sign-in that identified no user, within a rate limit. Only users without a scope see the entry.
    pub(super) async fn record_failed_sign_in(&self, method: &str, reason: &str) {
        let Some(suppressed) = audit::caller().and_then(|from| self.sample_sign_in_failure(from.ip())) else {
            return;
        };
        let outcome = match suppressed {
            0 => reason.to_owned(),
            _ => format!("{reason} (earlier failures not listed: {suppressed})"),
        };
        // One source for all of them, so that a full audit log evicts these entries first.
        let entry = AuditRecord {
            source: ANONYMOUS.to_owned(),
            ..audit::entry(ANONYMOUS, "users.sign-in", method, &outcome)
        };
        audit::add(&*self.context.store, entry).await;
    }
}

impl Services {
    /// Makes a change and records its result. The change continues when its caller hangs up, so it is never
    /// left half done.
    pub(super) async fn change<T, M, F>(
        &self,
        request: Request<M>,
        action: &'static str,
        work: impl FnOnce(Api, Actor, M) -> F,
        subject: impl FnOnce(&M) -> String,
    ) -> Result<Response<T>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Problem>> + Send + 'static,
    {
        let (api, actor) = (self.api(&request)?, Actor::of(&request)?);
        let asked = request.into_inner();
        let (door, notes, subject) = (self.door().clone(), api.notes.clone(), subject(&asked));
        let work = work(api, actor.clone(), asked);
        let task = async move {
            let done = work.await;
            if done.as_ref().is_err_and(|problem| problem.unsure) {
                notes.change(UNSURE.to_owned());
            }
            let outcome = done.as_ref().map(drop).map_err(|problem| problem.message.as_str());
            door.write_down(&actor.0, notes.take(), (action, &subject), outcome).await;
            done
        };
        let task = match audit::caller() {
            Some(from) => tokio::spawn(audit::called_from(from, task)),
            None => tokio::spawn(task),
        };
        match task.await {
            Ok(done) => Ok(Response::new(done?)),
            Err(error) => {
                error!(%error, action, "request handler panicked");
                Err(Status::internal("internal error; see the gateway log for details"))
            }
        }
    }
}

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
                // Not looked up: the group may have been deleted since.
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
