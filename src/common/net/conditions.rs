//! The conditions of this process, shared between the tasks that raise them and those that report
//! them.

use tokio::sync::watch;
use warren_core::condition::{ConditionKind, ConditionSet, Severity};

/// A handle to the conditions of this agent or gateway. Cheap to clone.
///
/// Raising and clearing are idempotent, and only a transition is logged. Each kind should have one
/// owner.
#[derive(Debug, Clone, Default)]
pub struct ProcessConditions(watch::Sender<ConditionSet>);

impl ProcessConditions {
    /// Raises a condition, or replaces its detail. `detail` may be empty.
    pub fn raise(&self, kind: ConditionKind, detail: &str) {
        self.set(kind, Some(detail));
    }

    pub fn clear(&self, kind: ConditionKind) {
        self.set(kind, None);
    }

    /// Raises the condition if there is a `detail`, and clears it otherwise.
    pub fn set(&self, kind: ConditionKind, detail: Option<&str>) {
        let mut was_raised = false;
        self.0.send_if_modified(|conditions| {
            was_raised = conditions.contains(kind);
            conditions.set(kind, detail)
        });

        let condition = kind.code();
        let advice = kind.advice();
        match (was_raised, detail) {
            (false, Some(detail)) if kind.severity() > Severity::Info && !kind.stops_service() => {
                tracing::warn!(condition, detail, advice, "condition raised");
            }
            // Not being ready is a normal part of startup and shutdown. Their owners log the
            // errors.
            (false, Some(detail)) => tracing::info!(condition, detail, "condition raised"),
            (true, None) => tracing::info!(condition, "condition cleared"),
            (true, Some(_)) | (false, None) => {}
        }
    }

    /// Returns a copy of the current conditions.
    pub fn current(&self) -> ConditionSet {
        self.0.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<ConditionSet> {
        self.0.subscribe()
    }
}
