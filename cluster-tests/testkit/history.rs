//! Records concurrent reads and writes of a group's config, and checks that the history is
//! linearizable.
//!
//! The config is one document with a revision number. A [`Write`](Op::Write) may name the revision
//! that it expects, and is applied, rejected or indeterminate. The history is consistent if one
//! order of the writes explains all responses, with each call taking effect between its invocation
//! and its response ([`RecordedHistory::check`]). An indeterminate write may take effect at any
//! time after its invocation, or never.
//!
//! This implies that no acknowledged write is lost, no write is applied twice, no rejected write is
//! ever visible, and no read is stale.

use std::{
    ops::Range,
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::thread_group::lock;

mod client;
mod linearize;
mod register;
#[cfg(test)]
mod tests;

pub use client::{ConfigEditors, EditorLoad};
use register::check;
pub use register::{HistoryStats, Inconsistency};

/// Number of a config revision.
pub type Revision = u64;
/// Identifies a config document. Every write uses a new ID.
pub type DocumentId = u64;

/// Client number of the reads that may return an earlier revision, such as the final reads of the
/// group's revision history.
const FINAL_READER: usize = usize::MAX;

/// A completed call and its outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallRecord {
    pub client: usize,
    pub op: Op,
    pub outcome: CallOutcome,
    /// Invocation time. Like `returned`, it is relative to the start of the history.
    pub invoked: Duration,
    pub returned: Duration,
}

/// A client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// Replaces the config, if the config has the expected revision.
    Write {
        expected: Option<Revision>,
        document: DocumentId,
    },
    /// Reads the config.
    Read,
    /// A change to something other than the document, such as an agent's state.
    OtherChange,
}

/// The outcome of a call, as the client observed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallOutcome {
    /// The write was applied.
    Written { revision: Revision },
    /// The write was rejected because the config has a different revision.
    Stale { actual: Revision },
    /// The write was rejected for another reason, and will never be applied.
    Rejected,
    /// The write may have been applied, or may be applied later.
    Unknown,
    /// A successful read.
    Read {
        revision: Revision,
        document: DocumentId,
    },
    /// A read that failed, or that the gateway marked as stale.
    ReadFailed,
}

/// All calls of a finished run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordedHistory {
    /// The config before the first call.
    pub initial: (Revision, DocumentId),
    pub calls: Vec<CallRecord>,
}

/// Collects finished calls from many threads.
#[derive(Debug)]
pub struct HistoryRecorder {
    start: Instant,
    calls: Mutex<Vec<CallRecord>>,
}

impl RecordedHistory {
    /// Allows one revision that repeats the previous document, at or after `from`.
    pub fn allow_other_change_from(&mut self, from: Duration) {
        let outcome = CallOutcome::Unknown;
        self.calls.push(CallRecord {
            client: FINAL_READER,
            op: Op::OtherChange,
            outcome,
            invoked: from,
            returned: from,
        });
    }

    /// Allows what follows from putting back a backup of the gateway's store during `restore`.
    ///
    /// A revision that was not acknowledged may be lost, and its number used again. A read from
    /// the backup is no exception, because the gateway must mark it as stale.
    pub fn allow_restored_store(&mut self, restore: Range<Duration>) {
        let mut acknowledged = self.initial.0;
        for call in &self.calls {
            let CallOutcome::Written { revision } = call.outcome else {
                continue;
            };
            if call.invoked < restore.start {
                acknowledged = acknowledged.max(revision);
            }
        }
        for call in &mut self.calls {
            let may_be_lost = |revision| call.invoked < restore.end && revision > acknowledged;
            match call.outcome {
                CallOutcome::Stale { actual } if may_be_lost(actual) => {
                    call.outcome = CallOutcome::Rejected;
                }
                CallOutcome::Read { revision, .. } if may_be_lost(revision) => {
                    call.outcome = CallOutcome::ReadFailed;
                }
                _ => {}
            }
        }
    }

    /// Checks that the history is linearizable.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency found.
    pub fn check(&self) -> Result<HistoryStats, Inconsistency> {
        let (revision, document) = self.initial;
        check(revision, document, &self.calls)
    }
}

impl HistoryRecorder {
    pub fn new(start: Instant) -> Self {
        Self {
            start,
            calls: Mutex::default(),
        }
    }

    /// Performs one call and records its outcome and timing.
    pub fn record(
        &self,
        client: usize,
        op: Op,
        perform: impl FnOnce() -> CallOutcome,
    ) -> CallOutcome {
        let invoked = self.start.elapsed();
        let outcome = perform();
        let call = CallRecord {
            client,
            op,
            outcome,
            invoked,
            returned: self.start.elapsed(),
        };
        lock(&self.calls).push(call);
        outcome
    }

    /// All calls that have finished so far.
    pub fn calls(&self) -> Vec<CallRecord> {
        lock(&self.calls).clone()
    }
}
