//! Collects the details of a change for its audit entry while the change is being made.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use warren_store::{Scope, audit_writer::ProvisionalEntry};

/// A shared handle to the [`AuditDetails`] of one request.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditRecorder(Arc<Mutex<AuditDetails>>);

#[derive(Debug, Clone, Default)]
pub(crate) struct AuditDetails {
    /// The customer or group that the change affects.
    pub(super) scope: Option<Scope>,
    pub(super) changes: Vec<String>,
    /// The entry that was written with a config change, and that the final entry replaces.
    pub(super) provisional: Option<ProvisionalEntry>,
    /// Whether the request has committed a change.
    pub(super) has_commit: bool,
}

impl AuditRecorder {
    pub(crate) fn set_scope(&self, scope: Scope) {
        self.0.lock().scope = Some(scope);
    }

    /// Records a value that was replaced or removed.
    pub(crate) fn record_old_value(&self, value: impl fmt::Display) {
        self.record_line(format!("- {value}"));
    }

    /// Records a value that was added.
    pub(crate) fn record_new_value(&self, value: impl fmt::Display) {
        self.record_line(format!("+ {value}"));
    }

    /// Records a line as it is, including its `+`, `-` or `?` prefix.
    pub(crate) fn record_line(&self, line: String) {
        self.0.lock().changes.push(line);
    }

    /// Records each line of a diff.
    pub(crate) fn record_lines(&self, lines: Vec<String>) {
        self.0.lock().changes.extend(lines);
    }

    pub(crate) fn set_provisional_entry(&self, entry: ProvisionalEntry) {
        self.0.lock().provisional = Some(entry);
    }

    pub(crate) fn record_commit(&self) {
        self.0.lock().has_commit = true;
    }

    pub(crate) fn has_commit(&self) -> bool {
        self.0.lock().has_commit
    }

    pub(crate) fn take(&self) -> AuditDetails {
        std::mem::take(&mut self.0.lock())
    }
}
