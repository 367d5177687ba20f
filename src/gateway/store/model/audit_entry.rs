//! Audit log entries and the filter for querying them.

use warren_core::id::{CustomerId, GroupId};

use super::Scope;

/// An action that was performed or attempted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditRecord {
    /// A sequence number that the store assigns.
    pub number: u64,
    pub at_ms: u64,
    /// A user, `token tok-…`, `agent agt-…` or `gateway`.
    pub actor: String,
    /// The actor's ID. Unlike a name, it is never reused.
    pub actor_id: String,
    /// The client's address, or empty for the gateway's own actions.
    pub address: String,
    /// What was done, as `noun.verb`, such as `agents.revoke`.
    pub action: String,
    pub subject: String,
    /// `ok`, or the error message.
    pub outcome: String,
    /// Old values prefixed with `- ` and new ones with `+ `. Never contains a secret.
    pub changes: Vec<String>,
    /// The affected customer.
    pub customer: Option<CustomerId>,
    pub group: Option<GroupId>,
    /// Who can cause any number of such entries: the user of a failed request, or the group of an
    /// agent or token. When there are too many, they are evicted from the source that has the most.
    /// Empty for an administrative entry, which stays until its retention ends.
    pub source: String,
    /// The name of `customer`, even if it has been deleted. Queries look it up, and it is never
    /// written.
    pub customer_name: String,
    /// Like `customer_name`, for `group`.
    pub group_name: String,
}

impl AuditRecord {
    /// The outcome of an action that has succeeded.
    pub const OUTCOME_OK: &str = "ok";

    /// Returns about how much room the entry takes in the store, with its indexes.
    pub fn size_bytes(&self) -> usize {
        const FIXED_BYTES: usize = 200;
        let texts = [&self.actor, &self.action, &self.subject, &self.outcome]
            .into_iter()
            .chain(&self.changes);
        FIXED_BYTES + texts.map(String::len).sum::<usize>()
    }
}

/// Selects audit entries. All conditions must match.
#[derive(Debug, Clone)]
pub struct AuditFilter {
    /// Only entries that affect this scope.
    pub scope: Scope,
    /// Only entries with a lower sequence number.
    pub before: Option<u64>,
    /// Only entries that are at least this recent.
    pub since_ms: Option<u64>,
    /// Only entries that are older than this.
    pub until_ms: Option<u64>,
    /// Text in the actor, action, subject, outcome or changes, or in the name of the entry's
    /// customer, its group, or an agent of that group that it mentions. The case of ASCII letters
    /// is ignored.
    pub search: Option<String>,
    /// The actor's name or ID.
    pub actor: Option<String>,
    /// An action such as `agents.revoke`, or a prefix such as `agents`.
    pub action: Option<String>,
    pub group: Option<GroupId>,
    /// Only failures.
    pub failed: bool,
    /// Maximum number of entries to return.
    pub limit: u32,
}

impl AuditFilter {
    /// Selects the newest `limit` entries.
    pub const fn newest(limit: u32) -> Self {
        Self {
            scope: Scope::All,
            before: None,
            since_ms: None,
            until_ms: None,
            search: None,
            actor: None,
            action: None,
            group: None,
            failed: false,
            limit,
        }
    }
}
