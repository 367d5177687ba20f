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
pub(super) struct Oracle(Mutex<ObservedHistory>);

#[derive(Debug, Default)]
struct ObservedHistory {
    edits: BTreeMap<u64, EditOutcome>,
    /// The edit that produced each revision.
    history: BTreeMap<Revision, u64>,
    leaders: BTreeMap<u64, AgentId>,
    reads: u64,
    awaiting_recovery: Option<bool>,
    violation: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EditOutcome {
    /// In progress, or its client crashed.
    Pending,
    Acknowledged(Revision),
    /// Definitely failed, so the edit must never be applied.
    Failed,
    /// The edit may or may not be applied.
    Unknown,
}

impl ObservedHistory {
    fn record_violation(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn acknowledged(&self) -> impl Iterator<Item = (u64, Revision)> {
        self.edits.iter().filter_map(|(edit, outcome)| match outcome {
            EditOutcome::Acknowledged(revision) => Some((*edit, *revision)),
            _ => None,
        })
    }
}

impl Oracle {
    /// Registers a new edit and returns its unique number.
    pub(super) fn begin_edit(&self) -> u64 {
        let mut observed = self.0.lock();
        let edit = observed.edits.len() as u64 + 1;
        observed.edits.insert(edit, EditOutcome::Pending);
        edit
    }

    pub(super) fn record_edit_result(&self, edit: u64, answer: &Result<Revision, ProposeError>) {
        let outcome = match answer {
            Ok(revision) => EditOutcome::Acknowledged(*revision),
            Err(error) if error.may_still_be_applied() => EditOutcome::Unknown,
            Err(_) => EditOutcome::Failed,
        };
        self.0.lock().edits.insert(edit, outcome);
    }

    pub(super) fn record_rejection(&self, edit: u64, why: &str) {
        self.0.lock().record_violation(format!("edit {edit} was refused: {why}"));
    }

    /// Returns the lowest revision that a linearizable read starting now may return.
    pub(super) fn min_readable_revision(&self) -> Revision {
        self.0.lock().acknowledged().map(|(_, revision)| revision).max().unwrap_or(0)
    }

    pub(super) fn check_read(&self, floor: Revision, found: Revision) {
        let mut observed = self.0.lock();
        observed.reads += 1;
        if found < floor {
            observed.record_violation(format!(
                "a read found revision {found}, and {floor} had been acknowledged before it"
            ));
        }
    }

    pub(super) fn check_leader(&self, term: u64, leader: AgentId) {
        let mut observed = self.0.lock();
        let first = *observed.leaders.entry(term).or_insert(leader);
        if first != leader {
            observed.record_violation(format!("{first} and {leader} lead in term {term}"));
        }
    }

    /// Checks a member's state. All states must be prefixes of one history that contains each edit at most
    /// once.
    pub(super) fn check_state(&self, member: AgentId, state: &GroupState) {
        let mut observed = self.0.lock();
        for entry in &state.history {
            let Ok(edit) = entry.author.parse() else { continue };
            let revision = entry.revision;
            match observed.history.insert(revision, edit) {
                Some(known) if known != edit => {
                    observed.record_violation(format!(
                        "revision {revision} is edit {known}, and {edit} at {member}"
                    ));
                }
                Some(_) => {}
                None => {
                    if let Some((other, _)) =
                        observed.history.iter().find(|(other, made)| **made == edit && **other != revision)
                    {
                        let message = format!("edit {edit} made revisions {other} and {revision}");
                        observed.record_violation(message);
                    }
                }
            }
        }
    }

    /// Records that fault injection has ended, so edits must succeed from now on.
    pub(super) fn record_faults_ended(&self) {
        self.0.lock().awaiting_recovery = Some(true);
    }

    /// Records that an edit started after the faults was acknowledged.
    pub(super) fn record_recovery(&self) {
        let mut observed = self.0.lock();
        if observed.awaiting_recovery == Some(true) {
            observed.awaiting_recovery = Some(false);
        }
    }

    /// Returns whether fault injection has ended.
    pub(super) fn have_faults_ended(&self) -> bool {
        self.0.lock().awaiting_recovery.is_some()
    }

    /// Returns whether clients should keep making edits.
    pub(super) fn wants_edits(&self) -> bool {
        self.0.lock().awaiting_recovery != Some(false)
    }

    pub(super) fn has_recovered(&self) -> bool {
        !self.wants_edits()
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    pub(super) fn describe(&self) -> String {
        let observed = self.0.lock();
        format!(
            "{} edits, {} revisions, terms {:?}",
            observed.edits.len(),
            observed.history.len(),
            observed.leaders.keys()
        )
    }

    /// Checks the converged state against the outcome of every edit.
    pub(super) fn check_final_state(&self, state: &GroupState) -> Result<String, String> {
        let observed = self.0.lock();
        let made: BTreeMap<u64, Revision> =
            observed.history.iter().map(|(revision, edit)| (*edit, *revision)).collect();
        for (edit, revision) in observed.acknowledged() {
            if made.get(&edit) != Some(&revision) {
                let found = made.get(&edit);
                return Err(format!("edit {edit} was acknowledged as revision {revision}, and is {found:?}"));
            }
        }
        let refused = observed.edits.iter().filter(|(_, outcome)| **outcome == EditOutcome::Failed);
        if let Some((edit, _)) = refused.clone().find(|(edit, _)| made.contains_key(*edit)) {
            return Err(format!("edit {edit} was refused for good, and is revision {}", made[edit]));
        }
        if state.revision != observed.history.last_key_value().map_or(0, |(revision, _)| *revision) {
            return Err(format!("the state ends at revision {}", state.revision));
        }
        let acknowledged = observed.acknowledged().count();
        Ok(format!(
            "{acknowledged} of {} edits acknowledged, {} refused, {} reads, {} terms",
            observed.edits.len(),
            refused.count(),
            observed.reads,
            observed.leaders.len()
        ))
    }
}
