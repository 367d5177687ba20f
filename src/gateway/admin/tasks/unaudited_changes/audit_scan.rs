//! Searches the audit log for a range of config revisions. Any agent can trigger a search, so its cost is
//! bounded.

use std::{collections::BTreeSet, ops::RangeInclusive};

use warren_core::id::GroupId;
use warren_store::{AuditFilter, AuditRecord, Store, StoreError, audit};

/// Number of entries read per query.
const PAGE: u32 = 200;
const PAGES_MAX: usize = 50;
/// How far entries can be out of revision order, in milliseconds, because of slow requests and clock skew.
const DISORDER_MS: u64 = 300_000;

pub(super) struct Asked {
    first: u64,
    /// The revisions for which no entry has been found.
    missing: BTreeSet<u64>,
    /// Users with a change whose outcome is unknown.
    unsure: BTreeSet<String>,
    /// Entries before this time belong to earlier revisions.
    since_ms: u64,
}

impl Asked {
    pub(super) fn new(revisions: RangeInclusive<u64>) -> Self {
        Self { first: *revisions.start(), missing: revisions.collect(), unsure: BTreeSet::new(), since_ms: 0 }
    }

    /// Scans the group's entries, newest first, until none can belong to `revisions` any more.
    pub(super) async fn read(
        store: &Store,
        group: GroupId,
        since_ms: u64,
        revisions: RangeInclusive<u64>,
    ) -> Result<Self, StoreError> {
        let mut asked = Self::new(revisions);
        let mut filter = AuditFilter { group: Some(group), since_ms, ..AuditFilter::newest(PAGE) };
        for _ in 0..PAGES_MAX {
            let page = store.audit_log().query(&filter).await?;
            page.iter().for_each(|entry| asked.note(entry));
            let Some(last) = page.last().filter(|last| asked.needs_older_than(last)) else { break };
            filter.before = Some(last.number);
        }
        Ok(asked)
    }

    /// Processes one entry. Entries must be passed newest first.
    pub(super) fn note(&mut self, entry: &AuditRecord) {
        for line in &entry.changes {
            match audit::revision_in(line) {
                Some(revision) if revision < self.first => {
                    self.since_ms = self.since_ms.max(entry.at_ms.saturating_sub(DISORDER_MS));
                }
                Some(revision) => drop(self.missing.remove(&revision)),
                None if line == audit::UNSURE && entry.at_ms >= self.since_ms => {
                    self.unsure.insert(entry.who.clone());
                }
                None => {}
            }
        }
    }

    pub(super) fn has_all(&self) -> bool {
        self.missing.is_empty()
    }

    /// Whether a gateway requested `revision`, or may have done so on behalf of `author`.
    pub(super) fn explains(&self, revision: u64, author: &str) -> bool {
        !self.missing.contains(&revision) || self.unsure.contains(author)
    }

    fn needs_older_than(&self, entry: &AuditRecord) -> bool {
        !self.has_all() && entry.at_ms >= self.since_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_some_minutes_before_an_earlier_revision() {
        let mut asked = Asked::new(7..=9);
        let entries = [
            (60, "ann", "+ revision 9"),
            (30, "bob", audit::UNSURE),
            (20, "ann", "+ revision 6"),
            (19, "ann", "+ revision 7"),
            (10, "eve", audit::UNSURE),
        ];
        let goes_on = entries.map(|(minute, who, line)| {
            let entry = AuditRecord {
                at_ms: minute * 60_000,
                who: who.into(),
                changes: vec![line.into()],
                ..Default::default()
            };
            asked.note(&entry);
            asked.needs_older_than(&entry)
        });
        assert_eq!(goes_on, [true, true, true, true, false]);
        assert_eq!([7, 8, 9].map(|revision| asked.explains(revision, "eve")), [true, false, true]);
        assert!(asked.explains(8, "bob"));
    }
}
