//! A group's recent failures, with one entry for each distinct cause.

use std::sync::Arc;

use warren_core::{id::Name, message_formatting::truncate};

/// Maximum number of entries per group.
const MAX_ENTRIES: usize = 16;
const MAX_MESSAGE_BYTES: usize = 300;
/// How long an entry is kept after its last failure, in milliseconds.
const RETENTION_MS: u64 = 15 * 60_000;

/// Where a failure occurred. A full table evicts in this order, because anyone can cause a
/// rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureSource {
    /// The gateway rejected a caller before it tried any agent.
    Caller,
    /// The gateway rejected a correctly signed registration token.
    Enrollment,
    /// A session failed to open or was reset.
    Session,
}

/// One or more failures with the same source, resource and reason. The other details are those of
/// the last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentFailure {
    pub source: FailureSource,
    pub resource: Option<Name>,
    pub reason: String,
    /// The group's customer can read this, so it must not name anything of another customer.
    pub message: String,
    pub count: u64,
    /// In milliseconds since the Unix epoch.
    pub last_ms: u64,
    /// The number of the last session that has a record.
    pub session: Option<u64>,
    /// The caller's name or the registration token's ID.
    pub actor: Option<Arc<str>>,
}

#[derive(Debug, Default)]
pub(super) struct FailureTable {
    pub(super) entries: Vec<RecentFailure>,
    /// The time of the newest entry, or 0 if there has been none.
    pub(super) last_ms: u64,
}

impl FailureTable {
    pub(super) fn add(&mut self, mut failure: RecentFailure) {
        if failure.message.len() > MAX_MESSAGE_BYTES {
            failure.message = truncate(&failure.message, MAX_MESSAGE_BYTES).into_owned();
        }

        let same_cause = self.entries.iter_mut().find(|entry| {
            entry.source == failure.source
                && entry.resource == failure.resource
                && entry.reason == failure.reason
        });
        if let Some(entry) = same_cause {
            *entry = RecentFailure {
                count: entry.count + failure.count,
                session: failure.session.or(entry.session),
                ..failure
            };
            self.last_ms = self.last_ms.max(entry.last_ms);
            return;
        }

        if self.entries.len() < MAX_ENTRIES {
            self.last_ms = self.last_ms.max(failure.last_ms);
            self.entries.push(failure);
        } else if let Some(lowest) = self
            .entries
            .iter_mut()
            .min_by_key(|entry| retention_rank(entry))
            && retention_rank(lowest) <= retention_rank(&failure)
        {
            self.last_ms = self.last_ms.max(failure.last_ms);
            *lowest = failure;
        }
    }

    pub(super) fn merge(&mut self, newer: Self) {
        newer
            .entries
            .into_iter()
            .for_each(|failure| self.add(failure));
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        self.entries
            .retain(|entry| entry.last_ms + RETENTION_MS > now_ms);
    }
}

/// A full table drops the entry with the lowest rank.
fn retention_rank(failure: &RecentFailure) -> (FailureSource, u64) {
    (failure.source, failure.last_ms)
}
