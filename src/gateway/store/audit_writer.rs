//! Builds and writes audit log entries.

use std::net::SocketAddr;

use metrics::counter;
use tracing::error;
use warren_core::{
    id::{AgentId, CustomerId, GroupId, TokenId},
    message_formatting::{error_chain, truncate},
};

use crate::{AuditRecord, Scope, Store, StoreError, clock::now_ms};

mod file;
mod retention;

pub use file::{copy_to_file, flush_file, open_file};
pub use retention::enforce_retention;

/// Name of the metric that counts dropped audit entries.
pub const AUDIT_ENTRIES_DROPPED_TOTAL: &str = "warren_gateway_audit_entries_dropped_total";
/// Maximum length of an entry's field, in bytes. Subjects and outcomes contain user input.
const MAX_FIELD_BYTES: usize = 1_024;

/// The change line that marks a request whose outcome is unknown.
pub const MAYBE_APPLIED_LINE: &str = "? may have been applied";

/// Formats the change line that records a new config revision.
pub fn revision_line(revision: u64) -> String {
    format!("+ revision {revision}")
}

tokio::task_local! {
    /// The client address of the request that this task is handling.
    static CLIENT_ADDRESS: SocketAddr;
}

/// Returns the client address of the current request, if there is one.
pub fn client_address() -> Option<SocketAddr> {
    CLIENT_ADDRESS.try_with(|address| *address).ok()
}

/// Runs `future` with `address` as the client address in its audit entries.
pub async fn with_client_address<T>(address: SocketAddr, future: impl Future<Output = T>) -> T {
    CLIENT_ADDRESS.scope(address, future).await
}

/// Writes an audit entry for an action that no user performed. `actor` is `token tok-…`,
/// `agent agt-…` or the gateway.
///
/// The entry is attributed to a group by looking up the first ID that appears in `actor` or
/// `subject`. Errors are handled as in [`append`].
pub async fn write(store: &Store, actor: &str, action: &str, subject: &str, outcome: &str) {
    write_entry_with_changes(store, actor, action, subject, outcome, Vec::new()).await;
}

/// Like [`write()`], with one line for each old and new value.
pub async fn write_entry_with_changes(
    store: &Store,
    actor: &str,
    action: &str,
    subject: &str,
    outcome: &str,
    changes: Vec<String>,
) {
    let group = find_affected_group(store, actor.split(' ').chain(subject.split(' '))).await;
    let scope = match group {
        // The customer of a deleted group is unknown.
        Some(id) => store
            .groups()
            .get(id)
            .await
            .ok()
            .flatten()
            .map(|group| Scope::from(&group)),
        None => None,
    };
    let (customer, _) = scope_ids(scope.as_ref());
    let actor_id = actor
        .split_once(' ')
        .filter(|_| group.is_some())
        .map_or("", |(_, id)| id);
    let source = match group {
        Some(group) => group.to_string(),
        None if outcome == "ok" => String::new(),
        None => actor.to_owned(),
    };
    let entry = AuditRecord {
        actor_id: actor_id.to_owned(),
        changes,
        customer,
        group,
        source,
        ..new_entry(actor, action, subject, outcome)
    };
    append(store, entry).await;
}

async fn find_affected_group<'a>(
    store: &Store,
    words: impl Iterator<Item = &'a str> + Send,
) -> Option<GroupId> {
    for word in words {
        let group = if let Ok(agent) = word.parse::<AgentId>() {
            store
                .agents()
                .get(agent)
                .await
                .ok()
                .flatten()
                .map(|agent| agent.group)
        } else if let Ok(token) = word.parse::<TokenId>() {
            store
                .tokens()
                .get(token)
                .await
                .ok()
                .flatten()
                .map(|token| token.group)
        } else {
            word.parse().ok()
        };
        if group.is_some() {
            return group;
        }
    }
    None
}

/// Creates an entry with the current time and client address. Each field is truncated to 1 KiB.
pub fn new_entry(actor: &str, action: &str, subject: &str, outcome: &str) -> AuditRecord {
    let [actor, action, subject, outcome] =
        [actor, action, subject, outcome].map(|text| truncate(text, MAX_FIELD_BYTES).into_owned());
    let address = CLIENT_ADDRESS
        .try_with(ToString::to_string)
        .unwrap_or_default();
    AuditRecord {
        at_ms: now_ms(),
        actor,
        address,
        action,
        subject,
        outcome,
        ..AuditRecord::default()
    }
}

/// Stores an entry. If that fails, logs the entry and counts it as dropped, since the action has
/// already happened.
pub async fn append(store: &Store, entry: AuditRecord) {
    copy_to_file(store, &entry);
    if let Err(error) = store.audit_log().append(&entry).await {
        log_dropped_entry(&entry, &error);
    }
}

/// The entry that a config change writes in its own transaction. The request's final entry replaces
/// it, unless the store fails or the gateway dies first.
#[derive(Debug, Clone)]
pub struct ProvisionalEntry {
    numbers: Vec<u64>,
}

impl ProvisionalEntry {
    pub(crate) const fn new(numbers: Vec<u64>) -> Self {
        Self { numbers }
    }

    /// Replaces this entry with the final one. Errors are handled as in [`append`].
    pub async fn replace(self, store: &Store, entry: AuditRecord) {
        copy_to_file(store, &entry);
        if let Err(error) = store.audit_log().replace(&self.numbers, &entry).await {
            log_dropped_entry(&entry, &error);
        }
    }
}

fn log_dropped_entry(entry: &AuditRecord, error: &StoreError) {
    count_dropped_entries(AuditDropReason::StoreUnavailable, 1);
    error!(
        error = error_chain(error),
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
