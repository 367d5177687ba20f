//! Records who changed what.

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

/// Counts entries missing from the audit.
pub const AUDIT_ENTRIES_DROPPED_TOTAL: &str = "warren_gateway_audit_entries_dropped_total";
/// Longer texts are cut: subjects and outcomes contain what callers typed, and there are many entries.
const FIELD_BYTES_MAX: usize = 1_024;
const CHANGES_BYTES_MAX: usize = 4_096;
const MADE: &str = "+ revision ";

/// Marks a change that got no answer: it may have been made.
pub const UNSURE: &str = "? may have been applied";

/// The line in the audit that names the new revision of a config.
pub fn made(revision: u64) -> String {
    format!("{MADE}{revision}")
}

/// The revision in a line of [`made`].
pub fn revision_in(line: &str) -> Option<u64> {
    line.strip_prefix(MADE)?.parse().ok()
}

tokio::task_local! {
    /// The address of the caller whose request is being handled, so that every audit entry has it.
    static FROM: SocketAddr;
}

/// The address of the caller whose request is being handled, if any.
pub fn caller() -> Option<SocketAddr> {
    FROM.try_with(|from| *from).ok()
}

/// Runs `work`; its audit entries have `address` as the caller's.
pub async fn called_from<T>(address: SocketAddr, work: impl Future<Output = T>) -> T {
    FROM.scope(address, work).await
}

/// Adds an entry for an action without a user: `who` is `token tok-…`, `agent agt-…` or the gateway. The
/// entry belongs to the group of the first id in `who` and `subject`. If the audit cannot be written, the
/// entry goes to the log; the action has happened all the same.
pub async fn write(store: &Store, who: &str, action: &str, subject: &str, outcome: &str) {
    write_changes(store, who, action, subject, outcome, Vec::new()).await;
}

/// Like `write`, with old and new values, one line each.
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
        // The customer of a deleted group is no longer known.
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

pub fn entry(who: &str, action: &str, subject: &str, outcome: &str) -> AuditRecord {
    let [who, action, subject, outcome] =
        [who, action, subject, outcome].map(|text| cut_short(text, FIELD_BYTES_MAX).into_owned());
    let address = FROM.try_with(ToString::to_string).unwrap_or_default();
    AuditRecord { at_ms: now_ms(), who, address, action, subject, outcome, ..AuditRecord::default() }
}

pub fn cut(changes: &[String]) -> Vec<String> {
    cut_short(&changes.join("\n"), CHANGES_BYTES_MAX).lines().map(str::to_owned).collect()
}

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

/// The customer and the group of a scope.
pub fn ids(scope: Option<&Scope>) -> (Option<CustomerId>, Option<GroupId>) {
    match scope {
        None | Some(Scope::All) => (None, None),
        Some(Scope::Customer(customer)) => (Some(customer.id), None),
        Some(Scope::Group(group)) => (group.customer.as_ref().map(|customer| customer.id), Some(group.id)),
    }
}

/// Why an entry is missing from the audit.
#[derive(Debug, Clone, Copy)]
pub enum AuditLost {
    Limited,
    Store,
    Crowded,
}

impl AuditLost {
    pub const ALL: [Self; 3] = [Self::Limited, Self::Store, Self::Crowded];
}

pub fn audit_lost(reason: AuditLost, entries: u64) {
    let reason = match reason {
        AuditLost::Limited => "rate_limited",
        AuditLost::Store => "store_unavailable",
        AuditLost::Crowded => "evicted",
    };
    counter!(AUDIT_ENTRIES_DROPPED_TOTAL, "reason" => reason).increment(entries);
}
