//! The audit: who changed what.

use warren_core::id::{CustomerId, GroupId};

use super::Scope;

/// One action, or one attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuditRecord {
    /// Assigned by the store; rises.
    pub number: u64,
    pub at_ms: u64,
    /// A user, `token tok-…`, `agent agt-…` or `gateway`.
    pub who: String,
    /// The id of `who`: names may be reused.
    pub who_id: String,
    /// The caller's address, empty for the gateway itself.
    pub address: String,
    /// `noun.verb`.
    pub action: String,
    pub subject: String,
    /// `ok`, or why it failed.
    pub outcome: String,
    /// Old values after `- `, new ones after `+ `; never a secret.
    pub changes: Vec<String>,
    /// The customer that it concerns.
    pub customer: Option<CustomerId>,
    pub group: Option<GroupId>,
    /// Whose entries it counts among: a user's id, or that of the group of an agent or a token.
    pub source: String,
}

/// Selects entries; by default all.
#[derive(Debug, Clone)]
pub struct AuditFilter {
    /// Only entries that concern this scope.
    pub within: Scope,
    /// Only lower numbers.
    pub before: Option<u64>,
    pub since_ms: u64,
    /// Name or id.
    pub who: Option<String>,
    /// `noun` or `noun.verb`.
    pub action: Option<String>,
    pub group: Option<GroupId>,
    /// Only failures.
    pub failed: bool,
    /// The most entries to return.
    pub limit: u32,
}

impl AuditFilter {
    /// The newest entries.
    pub const fn newest(limit: u32) -> Self {
        Self {
            within: Scope::All,
            before: None,
            since_ms: 0,
            who: None,
            action: None,
            group: None,
            failed: false,
            limit,
        }
    }
}
