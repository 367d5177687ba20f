//! Details of a change, collected while it is made, for its entry in the audit.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use warren_store::Scope;

/// Belongs to one call.
#[derive(Debug, Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<Noted>>);

#[derive(Debug, Clone, Default)]
pub(crate) struct Noted {
    /// The customer or group that the change concerns.
    pub(super) scope: Option<Scope>,
    pub(super) changes: Vec<String>,
}

impl Notes {
    pub(crate) fn about(&self, scope: Scope) {
        self.0.lock().scope = Some(scope);
    }

    /// Notes what no longer holds.
    pub(crate) fn was(&self, what: impl fmt::Display) {
        self.change(format!("- {what}"));
    }

    /// Notes what holds from now on.
    pub(crate) fn is(&self, what: impl fmt::Display) {
        self.change(format!("+ {what}"));
    }

    /// Adds one line with its mark.
    pub(crate) fn change(&self, line: String) {
        self.0.lock().changes.push(line);
    }

    pub(crate) fn take(&self) -> Noted {
        std::mem::take(&mut self.0.lock())
    }
}
