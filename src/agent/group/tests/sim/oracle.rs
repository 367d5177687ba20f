//! Checks the safety properties that must hold under any faults: one history per epoch, one writer,
//! and no lost writes.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use warren_core::{
    group::{
        state::{GroupState, Revision},
        view::GroupView,
    },
    id::{AgentId, Name},
};

/// Records every edit and every state that a member publishes.
#[derive(Debug, Default)]
pub(super) struct Oracle(Mutex<ObservedHistory>);

#[derive(Debug, Default)]
struct ObservedHistory {
    edits: BTreeMap<u64, ObservedEdit>,
    /// The digest of the requests that a member had applied, by epoch and log index.
    history: BTreeMap<(u64, u64), u64>,
    /// The leader that had a quorum, by epoch and term.
    leaders: BTreeMap<(u64, u64), AgentId>,
    highest_acknowledged: Revision,
    have_faults_ended: bool,
    has_recovered: bool,
    /// A fault has broken Raft's assumptions, so the members' logs may contradict each other.
    may_fork: bool,
    violation: Option<String>,
}

#[derive(Debug, Clone, Copy)]
struct ObservedEdit {
    /// The highest revision that was acknowledged before the edit began.
    floor: Revision,
    began_after_faults: bool,
    outcome: EditOutcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EditOutcome {
    Acknowledged(Revision),
    /// Definitely failed, so the edit must never be applied.
    Failed,
    /// The edit may or may not be applied.
    Unknown,
}

impl ObservedHistory {
    /// Records a violation of a guarantee that Raft gives without the gateway's help.
    fn record_raft_violation(&mut self, what: String) {
        if !self.may_fork {
            self.violation.get_or_insert(what);
        }
    }
}

impl Oracle {
    /// Registers a new edit and returns its unique number.
    pub(super) fn begin_edit(&self) -> u64 {
        let mut observed = self.0.lock();
        let edit = observed.edits.len() as u64 + 1;
        let floor = observed.highest_acknowledged;
        let began_after_faults = observed.have_faults_ended;
        observed.edits.insert(
            edit,
            ObservedEdit {
                floor,
                began_after_faults,
                outcome: EditOutcome::Unknown,
            },
        );
        edit
    }

    pub(super) fn record_outcome(&self, edit: u64, outcome: EditOutcome) {
        let mut observed = self.0.lock();
        let begun = observed.edits[&edit];
        if let EditOutcome::Acknowledged(revision) = outcome {
            let twin = observed
                .edits
                .iter()
                .find(|(_, other)| other.outcome == outcome)
                .map(|(twin, _)| *twin);
            if revision <= begun.floor || twin.is_some() {
                observed.violation.get_or_insert(format!(
                    "two writers: edit {edit} repeats revision {revision} of edit {twin:?}, and began at {}",
                    begun.floor
                ));
            }
            observed.highest_acknowledged = observed.highest_acknowledged.max(revision);
            observed.has_recovered |= begun.began_after_faults;
        }
        observed
            .edits
            .insert(edit, ObservedEdit { outcome, ..begun });
    }

    pub(super) fn allow_forks(&self) {
        self.0.lock().may_fork = true;
    }

    /// Checks a member's view. Each term has one leader, and all states of an epoch are prefixes of
    /// one history.
    pub(super) fn check_view(&self, view: &GroupView) {
        let GroupView {
            me,
            epoch,
            term,
            ref state,
            ..
        } = *view;
        // A member that is resynchronizing shows an old state, without an epoch.
        if epoch == 0 {
            return;
        }
        let mut observed = self.0.lock();
        if view.is_leader() && view.quorum {
            let first = *observed.leaders.entry((epoch, term)).or_insert(me);
            if first != me {
                observed.record_raft_violation(format!(
                    "{first} and {me} lead in term {term} of epoch {epoch}"
                ));
            }
        }
        let digest = state.request_digest();
        if *observed
            .history
            .entry((epoch, view.applied))
            .or_insert(digest)
            != digest
        {
            observed.record_raft_violation(format!(
                "{me} has another history at index {}",
                view.applied
            ));
        }
    }

    /// Records that fault injection has ended, so edits must succeed from now on.
    pub(super) fn record_faults_ended(&self) {
        self.0.lock().have_faults_ended = true;
    }

    /// Returns whether clients should keep making edits.
    pub(super) fn wants_edits(&self) -> bool {
        let observed = self.0.lock();
        !observed.has_recovered
    }

    /// Returns whether an edit that began after the faults was acknowledged.
    pub(super) fn has_recovered(&self) -> bool {
        self.0.lock().has_recovered
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.0.lock().violation.clone()
    }

    /// Checks the converged state against the outcome of every edit.
    pub(super) fn check_final_state(&self, state: &GroupState) -> Result<String, String> {
        let observed = self.0.lock();
        let mut acknowledged = 0;
        for (edit, ObservedEdit { outcome, .. }) in &observed.edits {
            let exists = state
                .config
                .resources
                .contains_key(&format!("r{edit}").parse::<Name>().unwrap());
            match (outcome, exists) {
                (EditOutcome::Acknowledged(_), true) => acknowledged += 1,
                (EditOutcome::Acknowledged(_), false) => {
                    return Err(format!("edit {edit} was acknowledged, and is lost"));
                }
                (EditOutcome::Failed, true) => {
                    return Err(format!("edit {edit} failed for good, and was applied"));
                }
                (EditOutcome::Failed | EditOutcome::Unknown, _) => {}
            }
        }
        let edits = observed.edits.len();
        Ok(format!(
            "{acknowledged} of {edits} edits acknowledged, {} terms",
            observed.leaders.len()
        ))
    }
}
