//! Checks a group's config for consistency: whether the answers that clients got can all be true.
//!
//! A group's config is one document with a revision number. A [`Write`](Op::Write) may name the revision that
//! it expects. Its outcome is written, refused or unknown. The history is consistent if all answers fit one
//! order of the writes, in which each call takes effect between its invocation and its answer
//! ([`Told::check`]). A write with an unknown outcome may take effect at any time after its invocation, or
//! never. So no acknowledged write is lost, no write is made twice (a repeated request is one write), and no
//! refused write is ever seen.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

mod client;
mod linearize;
mod on_site;
mod register;
#[cfg(test)]
mod tests;

pub use client::{Editors, Pace};
use register::check;
pub use register::{Sound, Unsound};

/// Number of a config revision.
pub type Revision = u64;
/// Number of a document. Each write has its own document.
pub type Document = u64;

/// Number of the client that reads the group's own history at the end.
const LOOK_BACK: usize = usize::MAX;

/// One call and its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    pub client: usize,
    pub op: Op,
    pub outcome: Outcome,
    /// Both count from the history's start.
    pub invoked: Duration,
    pub returned: Duration,
}

/// A client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    /// Replaces the config, if the config has the expected revision.
    Write { expected: Option<Revision>, document: Document },
    /// Reads the config from any member.
    Read,
}

/// The answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write was made.
    Written { revision: Revision },
    /// The write was not made, because the config has another revision.
    Stale { actual: Revision },
    /// The write was not made and never will be, for another reason that the group gave.
    Refused,
    /// The write may have been made, or may still be made.
    Unknown,
    /// The result of a read. It may be old, but never shows an undecided write.
    Seen { revision: Revision, document: Document },
    /// A read without a result.
    Unseen,
}

/// All answers that clients got.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Told {
    /// The config before the first call.
    pub first: (Revision, Document),
    pub entries: Vec<Entry>,
    /// Repeated requests with another answer than the first one, and clients without any answer.
    pub contradictions: Vec<String>,
}

/// Collects finished calls from many threads.
#[derive(Debug)]
pub struct History {
    start: Instant,
    entries: Mutex<Vec<Entry>>,
}

impl Told {
    pub fn check(&self) -> Result<Sound, Unsound> {
        if let Some(contradiction) = self.contradictions.first() {
            return Err(Unsound(contradiction.clone()));
        }
        let (revision, document) = self.first;
        check(revision, document, &self.entries)
    }
}

impl History {
    pub fn new(start: Instant) -> Self {
        Self { start, entries: Mutex::default() }
    }

    /// Makes one call and records it.
    pub fn call(&self, client: usize, op: Op, make: impl FnOnce() -> Outcome) -> Outcome {
        let invoked = self.start.elapsed();
        let outcome = make();
        let entry = Entry { client, op, outcome, invoked, returned: self.start.elapsed() };
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).push(entry);
        outcome
    }

    /// All calls that have finished so far.
    pub fn entries(&self) -> Vec<Entry> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
