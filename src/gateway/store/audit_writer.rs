//! Builds and writes audit log entries.

use std::fmt;

use metrics::counter;
use tracing::error;
use warren_core::{
    id::{AgentId, CustomerId, GroupId, TokenId},
    message_formatting::{error_chain, truncate},
};

use crate::{AuditRecord, Scope, Store, clock::now_ms};

mod file;
mod recorder;

pub use file::{flush_file, open_file};
pub use recorder::AuditRecorder;

/// The actor of a failed sign-in. No user can have this name.
pub const ANONYMOUS_ACTOR: &str = "(anonymous)";

/// Name of the metric that counts dropped audit entries.
pub const AUDIT_ENTRIES_DROPPED_TOTAL: &str = "warren_gateway_audit_entries_dropped_total";
/// Maximum length of an entry's field, in bytes. Subjects and outcomes contain user input.
pub const MAX_FIELD_BYTES: usize = 1_024;

/// Formats the change line that records a new config revision.
pub fn revision_line(revision: u64) -> String {
    format!("+ revision {revision}")
}

/// Who has performed an action, if it was not a user.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Actor {
    Gateway,
    Agent(AgentId),
    /// The holder of a registration token.
    Token(TokenId),
    /// A pod with a verified token of this ServiceAccount.
    ServiceAccount {
        account: String,
        pod: Option<String>,
    },
    /// A client that has proven nothing.
    Anonymous,
}

impl Actor {
    /// Whether `text` is how an audit entry shows a [`Self::Agent`] or a [`Self::Token`].
    pub fn is_agent_or_token(text: &str) -> bool {
        text.starts_with("agent ") || text.starts_with("token ")
    }

    fn id(&self) -> Option<String> {
        match self {
            Self::Agent(id) => Some(id.to_string()),
            Self::Token(id) => Some(id.to_string()),
            Self::Gateway | Self::ServiceAccount { .. } | Self::Anonymous => None,
        }
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gateway => f.write_str("gateway"),
            Self::Agent(id) => write!(f, "agent {id}"),
            Self::Token(id) => write!(f, "token {id}"),
            Self::ServiceAccount { account, pod: None } => write!(f, "serviceaccount:{account}"),
            Self::ServiceAccount {
                account,
                pod: Some(pod),
            } => write!(f, "serviceaccount:{account}/{pod}"),
            Self::Anonymous => f.write_str(ANONYMOUS_ACTOR),
        }
    }
}

/// Creates an entry for an action in `group` that no user performed. The store adds the customer.
pub fn group_entry(
    group: GroupId,
    actor: &Actor,
    action: &str,
    subject: &str,
    outcome: &str,
) -> AuditRecord {
    AuditRecord {
        actor_id: actor.id().unwrap_or_default(),
        group: Some(group),
        source: group.to_string(),
        ..new_entry(&actor.to_string(), action, subject, outcome)
    }
}

/// Creates an entry with the current time. Each field is truncated to 1 KiB.
pub fn new_entry(actor: &str, action: &str, subject: &str, outcome: &str) -> AuditRecord {
    let [actor, action, subject, outcome] =
        [actor, action, subject, outcome].map(|text| truncate(text, MAX_FIELD_BYTES).into_owned());
    AuditRecord {
        at_ms: now_ms(),
        actor,
        action,
        subject,
        outcome,
        ..AuditRecord::default()
    }
}

/// Stores the entry of something that did not change the store, such as a rejected request. If that
/// fails, logs the entry and counts it as dropped. For a change, use [`Store::audited`].
pub async fn append(store: &Store, mut entry: AuditRecord) {
    store.database.context.add_client_address(&mut entry);

    // The entry is not part of the request's action, and no quota may refuse it.
    let store = store.without_request();
    let Err(error) = Box::pin(store.audit_log().append(&entry)).await else {
        return;
    };

    // The audit file and the log are now the only places that can keep the entry.
    store.database.copy_to_audit_file(&entry);
    count_dropped_entries(AuditDropReason::StoreUnavailable, 1);
    error!(
        error = error_chain(&error),
        actor = entry.actor,
        actor_id = entry.actor_id,
        remote_addr = entry.address,
        action = entry.action,
        subject = entry.subject,
        outcome = entry.outcome,
        changes = entry.changes.join("; "),
        "failed to write audit log entry"
    );
}

/// Returns the customer and group IDs of a scope.
pub fn scope_ids(scope: Option<&Scope>) -> (Option<CustomerId>, Option<GroupId>) {
    match scope {
        None | Some(Scope::All) => (None, None),
        Some(Scope::Customer(customer)) => (Some(customer.id), None),
        Some(Scope::Group(group)) => (
            group.customer.as_ref().map(|customer| customer.id),
            Some(group.id),
        ),
    }
}

/// Why an audit entry was dropped.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr, strum::EnumIter)]
#[strum(serialize_all = "snake_case")]
pub enum AuditDropReason {
    RateLimited,
    StoreUnavailable,
    Evicted,
    /// The entry is missing only from the copy in a file.
    FileUnwritable,
}

/// Adds `entries` to the metric of dropped audit entries.
pub fn count_dropped_entries(reason: AuditDropReason, entries: u64) {
    let reason: &'static str = reason.into();
    counter!(AUDIT_ENTRIES_DROPPED_TOTAL, "reason" => reason).increment(entries);
}
