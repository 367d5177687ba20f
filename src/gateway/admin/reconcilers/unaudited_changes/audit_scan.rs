//! Searches the audit log for a range of config revisions. Any agent can trigger a search, so its cost is
//! bounded.

use std::{collections::BTreeSet, ops::RangeInclusive};

use warren_core::id::GroupId;
use warren_store::{AuditFilter, AuditRecord, Store, StoreError, audit_writer};

/// Number of entries read per query.
const PAGE_SIZE: u32 = 200;
const MAX_PAGES: usize = 50;
/// How far entries can be out of revision order, in milliseconds, because of slow requests and clock skew.
const MAX_REORDER_MS: u64 = 300_000;

pub(super) struct AuditScan {
    first_revision: u64,
    /// The config revisions for which no audit entry has been found yet.
    missing: BTreeSet<u64>,
    /// Users who requested a change that the audit log marks as "may have been applied".
    uncertain_actors: BTreeSet<String>,
    /// The start of the searched period, in Unix milliseconds. Older audit entries belong to earlier
    /// revisions.
    since_ms: u64,
}

impl AuditScan {
    pub(super) fn new(revisions: RangeInclusive<u64>) -> Self {
        Self {
            first_revision: *revisions.start(),
            missing: revisions.collect(),
            uncertain_actors: BTreeSet::new(),
            since_ms: 0,
        }
    }

    /// Searches the group's audit entries for `revisions`, newest first, until all are found or the remaining
    /// entries are too old.
    pub(super) async fn search(
        store: &Store,
        group: GroupId,
        revisions: RangeInclusive<u64>,
    ) -> Result<Self, StoreError> {
        let mut scan = Self::new(revisions);
        let mut filter = AuditFilter { group: Some(group), ..AuditFilter::newest(PAGE_SIZE) };
        for _ in 0..MAX_PAGES {
            let page = store.audit_log().query(&filter).await?;
            page.iter().for_each(|entry| scan.process_entry(entry));
            let Some(last) = page.last().filter(|last| scan.needs_entries_before(last)) else { break };
            filter.before = Some(last.number);
        }
        Ok(scan)
    }

    /// Processes one entry. Entries must be passed newest first.
    pub(super) fn process_entry(&mut self, entry: &AuditRecord) {
        for line in &entry.changes {
            match audit_writer::parse_revision_line(line) {
                Some(revision) if revision < self.first_revision => {
                    self.since_ms = self.since_ms.max(entry.at_ms.saturating_sub(MAX_REORDER_MS));
                }
                Some(revision) => drop(self.missing.remove(&revision)),
                None if line == audit_writer::MAYBE_APPLIED_LINE && entry.at_ms >= self.since_ms => {
                    self.uncertain_actors.insert(entry.actor.clone());
                }
                None => {}
            }
        }
    }

    pub(super) fn found_all_revisions(&self) -> bool {
        self.missing.is_empty()
    }

    /// Whether the audit log accounts for `revision`: it has an entry for that revision, or one for a change
    /// by `author` whose outcome is unknown.
    pub(super) fn explains_revision(&self, revision: u64, author: &str) -> bool {
        !self.missing.contains(&revision) || self.uncertain_actors.contains(author)
    }

    fn needs_entries_before(&self, entry: &AuditRecord) -> bool {
        !self.found_all_revisions() && entry.at_ms >= self.since_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_stops_shortly_before_earlier_revision() {
        let mut scan = AuditScan::new(7..=9);
        let entries = [
            (60, "ann", "+ revision 9"),
            (30, "bob", audit_writer::MAYBE_APPLIED_LINE),
            (20, "ann", "+ revision 6"),
            (19, "ann", "+ revision 7"),
            (10, "eve", audit_writer::MAYBE_APPLIED_LINE),
        ];
        let continues = entries.map(|(minute, who, line)| {
            let entry = AuditRecord {
                at_ms: minute * 60_000,
                actor: who.into(),
                changes: vec![line.into()],
                ..Default::default()
            };
            scan.process_entry(&entry);
            scan.needs_entries_before(&entry)
        });
        assert_eq!(continues, [true, true, true, true, false]);
        assert_eq!([7, 8, 9].map(|revision| scan.explains_revision(revision, "eve")), [true, false, true]);
        assert!(scan.explains_revision(8, "bob"));
    }
}
