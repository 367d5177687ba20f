//! Commits each change together with its audit entry.
//!
//! On a handle from [`Store::recorded_by`](crate::Store::recorded_by), a transaction that changes a
//! row also writes the entry, with the lines recorded so far. So record a change before making it.
//! If an action takes several transactions, each later one with new lines writes another entry.
//! Entries are never rewritten.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;

use super::scope_ids;
use crate::{AuditRecord, Scope, clock::now_ms};

/// A shared handle to the audit entry of an action in progress.
#[derive(Debug, Clone, Default)]
pub struct AuditRecorder(Arc<Mutex<RecorderState>>);

#[derive(Debug, Default)]
struct RecorderState {
    /// Has only the lines that are not committed yet.
    entry: AuditRecord,
    counts_rows: bool,
    has_attempted_commit: bool,
    committed_bytes: usize,
}

impl AuditRecorder {
    /// Starts recording the action that `entry` describes.
    pub fn new(entry: AuditRecord) -> Self {
        let recorder = Self::default();
        recorder.0.lock().entry = entry;
        recorder
    }

    /// Like [`Self::new`], but the entry's subject starts with the number of changed rows.
    pub(crate) fn counting_rows(entry: AuditRecord) -> Self {
        let recorder = Self::new(entry);
        recorder.0.lock().counts_rows = true;
        recorder
    }

    /// Changes the entry that the next commit writes.
    pub fn amend(&self, amend: impl FnOnce(&mut AuditRecord)) {
        amend(&mut self.0.lock().entry);
    }

    /// Sets the customer or group that the change affects.
    pub fn set_scope(&self, scope: &Scope) {
        let entry = &mut self.0.lock().entry;
        (entry.customer, entry.group) = scope_ids(Some(scope));
    }

    /// Records a value that is replaced or removed.
    pub fn record_old_value(&self, value: impl fmt::Display) {
        self.record_line(format!("- {value}"));
    }

    /// Records a value that is added.
    pub fn record_new_value(&self, value: impl fmt::Display) {
        self.record_line(format!("+ {value}"));
    }

    /// Records a line as it is, including its `+`, `-` or `?` prefix.
    pub fn record_line(&self, line: String) {
        self.0.lock().entry.changes.push(line);
    }

    /// Records each line of a diff.
    pub fn record_lines(&self, lines: Vec<String>) {
        self.0.lock().entry.changes.extend(lines);
    }

    pub fn has_commit(&self) -> bool {
        self.committed_bytes() > 0
    }

    /// Unlike [`Self::has_commit`], includes a commit that the database did not acknowledge.
    pub fn has_attempted_commit(&self) -> bool {
        self.0.lock().has_attempted_commit
    }

    /// Returns the [size](AuditRecord::size_bytes) of the committed entries.
    pub fn committed_bytes(&self) -> usize {
        self.0.lock().committed_bytes
    }

    /// Returns the entry, unless the store has it with all of its lines.
    pub fn unwritten_entry(&self) -> Option<AuditRecord> {
        let mut entry = self.0.lock().entry.clone();
        entry.at_ms = now_ms();
        (!self.has_commit() || !entry.changes.is_empty()).then_some(entry)
    }

    pub(crate) fn entry_for_commit(&self, changed_rows: u64) -> Option<AuditRecord> {
        let mut entry = self.unwritten_entry()?;
        if self.0.lock().counts_rows {
            entry.subject = format!("{changed_rows} {}", entry.subject);
        }
        Some(entry)
    }

    pub(crate) fn on_commit_attempt(&self) {
        self.0.lock().has_attempted_commit = true;
    }

    pub(crate) fn on_committed(&self, entries: &[AuditRecord]) {
        let mut state = self.0.lock();
        state.committed_bytes += entries.iter().map(AuditRecord::size_bytes).sum::<usize>();
        state.entry.changes.clear();
    }
}
