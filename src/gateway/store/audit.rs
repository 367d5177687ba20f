//! Builds and writes audit log entries.

use std::net::SocketAddr;

use metrics::counter;
use tracing::error;
use warren_core::{
    id::{AgentId, CustomerId, GroupId, TokenId},
    text::{causes, cut_short},
};

use crate::{AuditRecord, Scope, Store, clock::now_ms};

mod retention;

pub use retention::keep;

/// Name of the metric that counts dropped audit entries.
pub const AUDIT_ENTRIES_DROPPED_TOTAL: &str = "warren_gateway_audit_entries_dropped_total";
/// Longer fields are truncated, because subjects and outcomes contain user input.
const FIELD_BYTES_MAX: usize = 1_024;
const CHANGES_BYTES_MAX: usize = 4_096;
const MADE: &str = "+ revision ";

/// The change line that marks a request whose outcome is unknown.
pub const UNSURE: &str = "? may have been applied";

/// Formats the change line that records a new config revision.
pub fn made(revision: u64) -> String {
    format!("{MADE}{revision}")
}

/// Parses a line produced by [`revision_line`].
pub fn revision_in(line: &str) -> Option<u64> {
    line.strip_prefix(MADE)?.parse().ok()
}

tokio::task_local! {
    /// The client address of the request that this task is handling.
    static FROM: SocketAddr;
}

/// Returns the client address of the current request, if there is one.
pub fn caller() -> Option<SocketAddr> {
    FROM.try_with(|from| *from).ok()
}

/// Runs `future` with `address` as the client address in its audit entries.
pub async fn called_from<T>(address: SocketAddr, work: impl Future<Output = T>) -> T {
    FROM.scope(address, work).await
}

/// Writes an entry for an action that no user performed. `actor` is `token tok-…`, `agent agt-…` or the
/// gateway.
///
/// The entry belongs to the group of the first ID in `actor` or `subject`. Errors are handled as in
/// [`append`].
pub async fn write(store: &Store, who: &str, action: &str, subject: &str, outcome: &str) {
    write_changes(store, who, action, subject, outcome, Vec::new()).await;
}

/// Like [`write()`], with one line for each old and new value.
pub async fn write_changes(
    store: &Store,
    who: &str,
    action: &str,
    subject: &str,
    outcome: &str,
    changes: Vec<String>,
) {
    let group = group_of(store, who.split(' ').chain(subject.split(' '))).await;
    let scope = match group {
        // The customer of a deleted group is unknown.
        Some(id) => store.groups().get(id).await.ok().flatten().map(|group| Scope::from(&group)),
        None => None,
    };
    let (customer, _) = ids(scope.as_ref());
    let entry = AuditRecord {
        who_id: who
            .split_once(' ')
            .map(|(_, id)| id)
            .filter(|_| group.is_some())
            .unwrap_or_default()
            .to_owned(),
        changes: cut(&changes),
        customer,
        group,
        source: group.map_or_else(|| who.to_owned(), |group| group.to_string()),
        ..entry(who, action, subject, outcome)
    };
    add(store, entry).await;
}

async fn group_of<'a>(store: &Store, words: impl Iterator<Item = &'a str> + Send) -> Option<GroupId> {
    for word in words {
        let group = if let Ok(agent) = word.parse::<AgentId>() {
            store.agents().get(agent).await.ok().flatten().map(|agent| agent.group)
        } else if let Ok(token) = word.parse::<TokenId>() {
            store.tokens().get(token).await.ok().flatten().map(|token| token.group)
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
pub fn entry(who: &str, action: &str, subject: &str, outcome: &str) -> AuditRecord {
    let [who, action, subject, outcome] =
        [who, action, subject, outcome].map(|text| cut_short(text, FIELD_BYTES_MAX).into_owned());
    let address = FROM.try_with(ToString::to_string).unwrap_or_default();
    AuditRecord { at_ms: now_ms(), who, address, action, subject, outcome, ..AuditRecord::default() }
}

/// Truncates change lines to 4 KiB in total.
pub fn cut(changes: &[String]) -> Vec<String> {
    cut_short(&changes.join("\n"), CHANGES_BYTES_MAX).lines().map(str::to_owned).collect()
}

/// Stores an entry. If that fails, logs the entry and counts it as dropped, since the action has already
/// happened.
pub async fn add(store: &Store, entry: AuditRecord) {
    if let Err(error) = store.audit_log().append(&entry).await {
        audit_lost(AuditLost::Store, 1);
        error!(
            error = causes(&error),
            actor = entry.who,
            actor_id = entry.who_id,
            remote_addr = entry.address,
            action = entry.action,
            subject = entry.subject,
            outcome = entry.outcome,
            changes = entry.changes.join("; "),
            "failed to write audit log entry"
        );
    }
}

/// Returns the customer and group IDs of a scope.
pub fn ids(scope: Option<&Scope>) -> (Option<CustomerId>, Option<GroupId>) {
    match scope {
        None | Some(Scope::All) => (None, None),
        Some(Scope::Customer(customer)) => (Some(customer.id), None),
        Some(Scope::Group(group)) => (group.customer.as_ref().map(|customer| customer.id), Some(group.id)),
    }
}

/// Why an audit entry was dropped.
#[derive(Debug, Clone, Copy)]
pub enum AuditLost {
    Limited,
    Store,
    Crowded,
}

impl AuditLost {
    pub const ALL: [Self; 3] = [Self::Limited, Self::Store, Self::Crowded];
}

/// Adds `entries` to the metric of dropped audit entries.
pub fn audit_lost(reason: AuditLost, entries: u64) {
    let reason = match reason {
        AuditLost::Limited => "rate_limited",
        AuditLost::Store => "store_unavailable",
        AuditLost::Crowded => "evicted",
    };
    counter!(AUDIT_ENTRIES_DROPPED_TOTAL, "reason" => reason).increment(entries);
}
