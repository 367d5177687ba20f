//! Writes audit log entries for API requests and sign-ins.

use warren_store::{
    AuditRecord, UserRecord,
    audit::{self, AuditLost, audit_lost},
};

use crate::state::Door;

mod details;

pub(super) use details::{Noted, Notes};

/// The actor of a failed sign-in. No user can have this name.
const ANONYMOUS: &str = "(anonymous)";

impl Door {
    /// Records an action that `user` performed or attempted. Entries for failures are rate-limited, so that
    /// they cannot flood the audit log.
    pub(super) async fn write_down(
        &self,
        user: &UserRecord,
        noted: Noted,
        action: &str,
        subject: &str,
        outcome: Result<(), &str>,
    ) {
        let from = audit::caller().map(|caller| caller.ip());
        if outcome.is_err() && from.is_some_and(|from| !self.writes_failure(user.id, from)) {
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
        audit::add(&self.context.store, entry).await;
    }

    /// Records a sign-in that identified no user, subject to a rate limit. Only users with global scope can
    /// see the entry.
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
        audit::add(&self.context.store, entry).await;
    }
}
