//! Writes audit log entries for API requests and sign-ins.

use warren_store::{
    AuditRecord, UserRecord,
    audit_writer::{self, AuditDropReason, count_dropped_entries},
};

use crate::limits::preauth_limits::ApiState;

mod details;

pub(super) use details::{AuditDetails, AuditRecorder};

/// The actor of a failed sign-in. No user can have this name.
pub(super) const ANONYMOUS_ACTOR: &str = "(anonymous)";

impl ApiState {
    /// Records an action that `user` performed or attempted. Entries for failures are rate-limited,
    /// so that they cannot flood the audit log.
    pub(super) async fn audit_user_action(
        &self,
        user: &UserRecord,
        details: AuditDetails,
        action: &str,
        subject: &str,
        outcome: Result<(), &str>,
    ) {
        let from = audit_writer::client_address().map(|caller| caller.ip());
        let is_uncertain = details
            .changes
            .iter()
            .any(|line| line == audit_writer::MAYBE_APPLIED_LINE);
        let has_effect = outcome.is_ok() || details.has_commit || is_uncertain;
        if outcome.is_err()
            && !details.has_commit
            && from.is_some_and(|from| !self.should_audit_failure(user.id, from))
        {
            count_dropped_entries(AuditDropReason::RateLimited, 1);
            return;
        }
        // An error is written for its user, and may name anything in that user's scope. So a
        // narrower scope sees a failed request only if it may have changed something there.
        let scope = details
            .scope
            .as_ref()
            .filter(|_| has_effect)
            .unwrap_or(&user.scope);
        let (customer, group) = audit_writer::scope_ids(Some(scope));
        let entry = AuditRecord {
            actor_id: user.id.to_string(),
            changes: details.changes,
            customer,
            group,
            source: if has_effect {
                String::new()
            } else {
                user.id.to_string()
            },
            ..audit_writer::new_entry(
                &user.label(),
                action,
                subject,
                outcome.err().unwrap_or("ok"),
            )
        };
        if let Some(tenant) = user.scope.tenant().filter(|_| has_effect) {
            self.quotas.charge_audit_entry(tenant, entry.size_bytes());
        }
        match details.provisional {
            Some(provisional) => provisional.replace(&self.context.store, entry).await,
            None => audit_writer::append(&self.context.store, entry).await,
        }
    }

    /// Records a sign-in that identified no user, subject to a rate limit. Only users with global
    /// scope can see the entry.
    pub(super) async fn audit_failed_sign_in(&self, method: &str, reason: &str) {
        let Some(suppressed) = audit_writer::client_address()
            .and_then(|from| self.rate_limit_sign_in_audit(from.ip()))
        else {
            return;
        };
        let outcome = match suppressed {
            0 => reason.to_owned(),
            _ => format!("{reason} (earlier failures not listed: {suppressed})"),
        };
        // One source for all of them, so that a full audit log evicts these entries first.
        let entry = AuditRecord {
            source: ANONYMOUS_ACTOR.to_owned(),
            ..audit_writer::new_entry(ANONYMOUS_ACTOR, "users.sign-in", method, &outcome)
        };
        audit_writer::append(&self.context.store, entry).await;
    }
}
