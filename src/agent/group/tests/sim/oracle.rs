//! Checks the safety properties that must hold under any faults: one leader per term, one history, no lost
//! writes and no stale reads.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use warren_core::{
    id::AgentId,
    state::{GroupState, Revision},
};

use crate::ProposeError;

/// Records every edit and every state that a member publishes.
#[derive(Debug, Default)]
pub(super) struct Oracle(Mutex<Book>);

#[derive(Debug, Default)]
struct Book {
    edits: BTreeMap<u64, Outcome>,
    /// The edit that produced each revision.
    history: BTreeMap<Revision, u64>,
    leaders: BTreeMap<u64, AgentId>,
    reads: u64,
    stormy: Option<bool>,
    violation: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// In progress, or its client crashed.
    Open,
    Acknowledged(Revision),
    /// Definitely failed, so the edit must never be applied.
    Refused,
    /// The edit may or may not be applied.
    Unknown,
}

impl Book {
    fn wrong(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn acknowledged(&self) -> impl Iterator<Item = (u64, Revision)> {
        self.edits.iter().filter_map(|(edit, outcome)| match outcome {
            Outcome::Acknowledged(revision) => Some((*edit, *revision)),
            _ => None,
        })
    }
}

impl Oracle {
    /// Registers a new edit and returns its unique number.
    pub(super) fn begin(&self) -> u64 {
        let mut book = self.0.lock();
        let edit = book.edits.len() as u64 + 1;
        book.edits.insert(edit, Outcome::Open);
        edit
    }

    pub(super) fn ended(&self, edit: u64, answer: &Result<Revision, ProposeError>) {
        let outcome = match answer {
            Ok(revision) => Outcome::Acknowledged(*revision),
            Err(error) if error.may_still_be_applied() => Outcome::Unknown,
            Err(_) => Outcome::Refused,
        };
        self.0.lock().edits.insert(edit, outcome);
    }

    pub(super) fn refused(&self, edit: u64, why: &str) {
        self.0.lock().wrong(format!("edit {edit} was refused: {why}"));
    }

    /// Returns the lowest revision that a linearizable read starting now may return.
    pub(super) fn floor(&self) -> Revision {
        self.0.lock().acknowledged().map(|(_, revision)| revision).max().unwrap_or(0)
    }

    pub(super) fn read(&self, floor: Revision, found: Revision) {
        let mut book = self.0.lock();
        book.reads += 1;
        if found < floor {
            book.wrong(format!("a read found revision {found}, and {floor} had been acknowledged before it"));
        }
    }

    pub(super) fn leads(&self, term: u64, leader: AgentId) {
        let mut book = self.0.lock();
        let first = *book.leaders.entry(term).or_insert(leader);
        if first != leader {
            book.wrong(format!("{first} and {leader} lead in term {term}"));
        }
    }

    /// Checks a member's state. All states must be prefixes of one history that contains each edit at most
    /// once.
    pub(super) fn shows(&self, member: AgentId, state: &GroupState) {
        let mut book = self.0.lock();
        for entry in &state.history {
            let Ok(edit) = entry.author.parse() else { continue };
            let revision = entry.revision;
            match book.history.insert(revision, edit) {
                Some(known) if known != edit => {
                    book.wrong(format!("revision {revision} is edit {known}, and {edit} at {member}"));
                }
                Some(_) => {}
                None => {
                    if let Some((other, _)) =
                        book.history.iter().find(|(other, made)| **made == edit && **other != revision)
                    {
                        let told = format!("edit {edit} made revisions {other} and {revision}");
                        book.wrong(told);
                    }
                }
            }
        }
    }

    /// Records that fault injection has ended, so edits must succeed from now on.
    pub(super) fn end_of_storm(&self) {
        self.0.lock().stormy = Some(true);
    }

    /// Records that an edit started after the faults was acknowledged.
    pub(super) fn recovered(&self) {
        let mut book = self.0.lock();
        if book.stormy == Some(true) {
            book.stormy = Some(false);
        }
    }

    /// Returns whether fault injection has ended.
    pub(super) fn is_calm(&self) -> bool {
        self.0.lock().stormy.is_some()
    }

    /// Returns whether clients should keep making edits.
    pub(super) fn wants_edits(&self) -> bool {
        self.0.lock().stormy != Some(false)
    }

    pub(super) fn settled(&self) -> bool {
        !self.wants_edits()
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    pub(super) fn shown(&self) -> String {
        let book = self.0.lock();
        format!(
            "{} edits, {} revisions, terms {:?}",
            book.edits.len(),
            book.history.len(),
            book.leaders.keys()
        )
    }

    /// Checks the converged state against the outcome of every edit.
    pub(super) fn judge(&self, state: &GroupState) -> Result<String, String> {
        let book = self.0.lock();
        let made: BTreeMap<u64, Revision> =
            book.history.iter().map(|(revision, edit)| (*edit, *revision)).collect();
        for (edit, revision) in book.acknowledged() {
            if made.get(&edit) != Some(&revision) {
                let found = made.get(&edit);
                return Err(format!("edit {edit} was acknowledged as revision {revision}, and is {found:?}"));
            }
        }
        let refused = book.edits.iter().filter(|(_, outcome)| **outcome == Outcome::Refused);
        if let Some((edit, _)) = refused.clone().find(|(edit, _)| made.contains_key(*edit)) {
            return Err(format!("edit {edit} was refused for good, and is revision {}", made[edit]));
        }
        if state.revision != book.history.last_key_value().map_or(0, |(revision, _)| *revision) {
            return Err(format!("the state ends at revision {}", state.revision));
        }
        let acknowledged = book.acknowledged().count();
        Ok(format!(
            "{acknowledged} of {} edits acknowledged, {} refused, {} reads, {} terms",
            book.edits.len(),
            refused.count(),
            book.reads,
            book.leaders.len()
        ))
    }
}
