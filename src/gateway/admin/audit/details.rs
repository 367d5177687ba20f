//! Collects the details of a change for its audit entry while the change is being made.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use warren_store::Scope;

/// A shared handle to the [`AuditDetails`] of one request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<Noted>>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Noted {
    /// The customer or group that the change affects.
    pub(super) scope: Option<Scope>,
    pub(super) changes: Vec<String>,
}

impl Notes {
    pub(crate) fn about(&self, scope: Scope) {
        self.0.lock().scope = Some(scope);
    }

    /// Records a value that was replaced or removed.
    pub(crate) fn was(&self, what: impl fmt::Display) {
        self.change(format!("- {what}"));
    }

    /// Records a value that was added.
    pub(crate) fn is(&self, what: impl fmt::Display) {
        self.change(format!("+ {what}"));
    }

    /// Records a line as it is, including its `+`, `-` or `?` prefix.
    pub(crate) fn change(&self, line: String) {
        self.0.lock().changes.push(line);
    }

    pub(crate) fn take(&self) -> Noted {
        std::mem::take(&mut self.0.lock())
    }
}
