//! Writes audit log entries for API requests and sign-ins.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use warren_core::message_formatting::truncate;
use warren_problem::{IDEMPOTENCY_KEY_IN_USE, Problem, STORE_READ_ONLY};
use warren_store::{
    AuditRecord, Store, UserRecord,
    audit_writer::{
        self, ANONYMOUS_ACTOR, AuditDropReason, AuditRecorder, MAX_FIELD_BYTES,
        count_dropped_entries,
    },
};

use crate::{api::ScopedApi, api_state::ApiState};

/// The change line that marks a request whose outcome is unknown.
const MAYBE_APPLIED_LINE: &str = "? may have been applied";
/// The outcome of an action that has succeeded.
pub(crate) const OUTCOME_OK: &str = AuditRecord::OUTCOME_OK;
pub(crate) const SIGN_IN_ACTION: &str = "users.sign-in";

pub(crate) fn user_entry(
    user: &UserRecord,
    action: &str,
    subject: &str,
    outcome: &str,
) -> AuditRecord {
    let (customer, group) = audit_writer::scope_ids(Some(&user.scope));
    AuditRecord {
        actor_id: user.id.to_string(),
        customer,
        group,
        ..audit_writer::new_entry(&user.label(), action, subject, outcome)
    }
}

/// Returns whether an action that failed with `problem` may have committed a change before.
fn may_have_committed(recorder: &AuditRecorder, problem: &Problem) -> bool {
    // A read-only database has certainly not committed anything.
    let is_in_doubt = recorder.has_attempted_commit() && problem.reason != STORE_READ_ONLY;
    recorder.has_commit() || is_in_doubt
}

impl ApiState {
    /// Runs an action, whose changes through `api` commit together with their entry. A failure, or a
    /// success that changes nothing in the store, gets its entry afterward. `api` is from
    /// [`ScopedApi::for_action`] with the same `action` and `subject`.
    pub(super) async fn run_audited(
        &self,
        api: &ScopedApi,
        action: &str,
        subject: &str,
        change: BoxFuture<'_, Result<(), Problem>>,
    ) -> Result<(), Problem> {
        let user = &api.user;
        let recorder = &api.audit;
        let from = api.store.client_address();

        let result = match change.await {
            Err(problem) if may_have_committed(recorder, &problem) => {
                Err(problem.after_possible_change())
            }
            result => result,
        };

        match &result {
            Ok(()) => {}
            // The attempt that has the key has its entry too.
            Err(problem) if problem.reason == IDEMPOTENCY_KEY_IN_USE && !recorder.has_commit() => {
                return result;
            }
            Err(problem) if problem.maybe_applied => {
                recorder.record_line(MAYBE_APPLIED_LINE.to_owned());
            }
            Err(problem) => {
                self.audit_failure(from, user, action, subject, &problem.message)
                    .await;
                return result;
            }
        }

        self.charge_audit_bytes(user, recorder.committed_bytes());
        if let Some(mut entry) = recorder.unwritten_entry() {
            if let Err(problem) = &result {
                entry.outcome = truncate(&problem.message, MAX_FIELD_BYTES).into_owned();
            }
            self.charge_audit_bytes(user, entry.size_bytes());
            self.append_entry(from, entry).await;
        }

        result
    }

    /// Returns the handle with which to start a session, which commits together with the entry of
    /// `user`'s sign-in.
    pub(super) fn sign_in_store(&self, from: SocketAddr, user: &UserRecord) -> Store {
        let entry = user_entry(user, SIGN_IN_ACTION, user.role.into_str(), OUTCOME_OK);
        self.charge_audit_bytes(user, entry.size_bytes());
        self.context.store.for_client(from).audited(entry)
    }

    pub(super) fn charge_audit_bytes(&self, user: &UserRecord, bytes: usize) {
        if let Some(tenant) = user.scope.tenant() {
            self.quotas.charge_audit_entry(tenant, bytes);
        }
    }

    /// Records an attempt that changed nothing, subject to a rate limit. The entry has the user's
    /// scope, because the error may name anything in it.
    pub(super) async fn audit_failure(
        &self,
        from: Option<SocketAddr>,
        user: &UserRecord,
        action: &str,
        subject: &str,
        error: &str,
    ) {
        if from.is_some_and(|from| !self.should_audit_failure(user.id, from.ip())) {
            count_dropped_entries(AuditDropReason::RateLimited, 1);
            return;
        }

        let mut entry = user_entry(user, action, subject, error);
        entry.source = user.id.to_string();
        self.append_entry(from, entry).await;
    }

    /// Records a sign-in that identified no user, subject to a rate limit. Only users with global
    /// scope can see the entry.
    pub(super) async fn audit_failed_sign_in(&self, from: SocketAddr, method: &str, reason: &str) {
        let Some(suppressed) = self.rate_limit_sign_in_audit(from.ip()) else {
            return;
        };
        let outcome = match suppressed {
            0 => reason.to_owned(),
            _ => format!("{reason} (earlier failures not listed: {suppressed})"),
        };
        // One source for all of them, so that a full audit log evicts these entries first.
        let entry = AuditRecord {
            source: ANONYMOUS_ACTOR.to_owned(),
            ..audit_writer::new_entry(ANONYMOUS_ACTOR, SIGN_IN_ACTION, method, &outcome)
        };
        self.append_entry(Some(from), entry).await;
    }

    async fn append_entry(&self, from: Option<SocketAddr>, mut entry: AuditRecord) {
        entry.address = from.map(|from| from.to_string()).unwrap_or_default();
        audit_writer::append(&self.context.store, entry).await;
    }
}
