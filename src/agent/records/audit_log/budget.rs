//! Decides which entries a file of the audit log has room for. Performs no I/O.
//!
//! The budget is a leaky bucket that holds half of the file's capacity, and drains the other half
//! in each `min_age`. No period of that length can therefore write more than the file can keep.
//!
//! Each entry adds to the debt of its [`AuditSource`], and the sources in debt share the drain
//! equally. A source has room while its debt is less than the free part of the bucket. A flood thus
//! leaves as much as it takes, and then proceeds at the rate that the others do not use.

use std::{
    collections::BTreeMap,
    fmt::Write,
    time::{Duration, Instant, SystemTime},
};

use warren_core::message_formatting::truncate;

use super::{AuditEntry, AuditSource};

/// Maximum number of sources with a debt of their own. Only invented names can exceed it.
const MAX_DEBTORS: usize = 8_192;
/// Maximum number of sources that a gap names, and the maximum length of each name.
const MAX_SOURCES: usize = 16;
const MAX_SOURCE_BYTES: usize = 128;
/// Stands for the sources beyond either limit.
const OTHERS: &str = "others";
/// Owes what was written before this process started.
const EARLIER_PROCESSES: &str = "earlier processes";
/// Minimum time between two drains, each of which sorts the debts.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two gap entries, which bounds the space that they take.
const GAP_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct EntryBudget {
    bucket_bytes: u64,
    min_age: Duration,
    /// In bytes, by source.
    debts: BTreeMap<String, u64>,
    key_buffer: KeyBuffer,
    total_debt: u64,
    drained_at: Instant,
    /// The entries that were left out since the last gap entry, if any.
    omitted: Option<OmittedEntries>,
    next_gap_at: Option<Instant>,
}

#[derive(Debug)]
struct OmittedEntries {
    first: SystemTime,
    last: SystemTime,
    /// By source.
    counts: BTreeMap<String, u64>,
}

/// Formats the keys of debts without allocating, because each request needs one twice.
#[derive(Debug, Default)]
struct KeyBuffer(String);

impl KeyBuffer {
    /// Returns the key under which `source` is charged in `debts`.
    fn debtor_of(&mut self, source: AuditSource<'_>, debts: &BTreeMap<String, u64>) -> &str {
        self.0.clear();
        // Writing to a string cannot fail.
        let _ = write!(self.0, "{source}");
        if self.0.len() > MAX_SOURCE_BYTES {
            self.0 = source_key(source);
        }

        if debts.len() >= MAX_DEBTORS && !debts.contains_key(&self.0) {
            return OTHERS;
        }
        &self.0
    }
}

/// The file, or a rotated copy of it, as the process finds it at startup.
#[derive(Debug, Clone, Copy)]
pub(super) struct ExistingFile {
    pub(super) bytes: u64,
    /// The time since it was last written.
    pub(super) age: Duration,
}

impl EntryBudget {
    /// Starts with what is left of the debt for the `existing` files, oldest first, so that a
    /// restart does not renew the budget.
    pub(super) fn new(
        capacity_bytes: u64,
        min_age: Duration,
        existing: &[ExistingFile],
        now: Instant,
    ) -> Self {
        let mut budget = Self {
            bucket_bytes: capacity_bytes / 2,
            min_age,
            debts: BTreeMap::new(),
            key_buffer: KeyBuffer::default(),
            total_debt: 0,
            drained_at: now,
            omitted: None,
            next_gap_at: None,
        };

        let mut debt = 0;
        for (index, file) in existing.iter().enumerate() {
            let next_age = existing
                .get(index + 1)
                .map_or(Duration::ZERO, |next| next.age);
            let drained = budget.bytes_drained_in(file.age.saturating_sub(next_age));
            debt = (debt + file.bytes).saturating_sub(drained);
        }

        // The files may be from a larger log, which must not close this one for days.
        budget.total_debt = debt.min(budget.bucket_bytes);
        budget
            .debts
            .insert(EARLIER_PROCESSES.to_owned(), budget.total_debt);
        budget
    }

    pub(super) fn has_room_for(&mut self, source: AuditSource<'_>, now: Instant) -> bool {
        self.drain(now);

        let debtor = self.key_buffer.debtor_of(source, &self.debts);
        let debt = self.debts.get(debtor).copied().unwrap_or(0);
        debt < self.free_bytes()
    }

    /// Returns whether no source has room. Only entries that were charged without room cause this.
    pub(super) fn is_full(&mut self, now: Instant) -> bool {
        self.drain(now);
        self.free_bytes() == 0
    }

    pub(super) fn charge(&mut self, source: AuditSource<'_>, bytes: u64) {
        let debtor = self.key_buffer.debtor_of(source, &self.debts);
        if let Some(debt) = self.debts.get_mut(debtor) {
            *debt += bytes;
        } else {
            self.debts.insert(debtor.to_owned(), bytes);
        }

        self.total_debt += bytes;
    }

    pub(super) fn record_omitted(&mut self, source: AuditSource<'_>, time: SystemTime) {
        let omitted = self.omitted.get_or_insert_with(|| OmittedEntries {
            first: time,
            last: time,
            counts: BTreeMap::new(),
        });
        omitted.last = time;

        let mut source = source_key(source);
        if omitted.counts.len() >= MAX_SOURCES && !omitted.counts.contains_key(&source) {
            source = OTHERS.to_owned();
        }
        *omitted.counts.entry(source).or_default() += 1;
    }

    /// Names the source with the largest debt, if the file is full or has recently left out an
    /// entry. The entry for a session that is refused for lack of room is left out too.
    pub(super) fn describe_excess(&mut self, now: Instant) -> Option<String> {
        let has_omitted = self.omitted.is_some() || !self.may_write_gap(now);
        if !self.is_full(now) && !has_omitted {
            return None;
        }

        let (source, _) = self
            .debts
            .iter()
            .max_by_key(|(source, debt)| (*source != EARLIER_PROCESSES, **debt))?;
        let per_minute = self.bytes_drained_in(Duration::from_mins(1));
        Some(format!(
            "the log is over its budget of {per_minute} bytes per minute, and {source} used the most"
        ))
    }

    pub(super) fn may_write_gap(&self, now: Instant) -> bool {
        self.next_gap_at.is_none_or(|at| at <= now)
    }

    /// Returns the entry that counts the omitted ones, if there are any.
    pub(super) fn take_gap(&mut self, now: Instant) -> Option<AuditEntry> {
        let OmittedEntries {
            first,
            last,
            counts,
        } = self.omitted.take()?;
        self.next_gap_at = Some(now + GAP_INTERVAL);

        Some(AuditEntry::Gap {
            lost_entries: counts.values().sum(),
            first,
            last,
            cause: "over budget".to_owned(),
            sources: counts,
        })
    }

    fn drain(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.drained_at);
        let mut credit = self.bytes_drained_in(elapsed);
        if elapsed < DRAIN_INTERVAL || credit == 0 {
            return;
        }
        self.drained_at = now;

        // The smallest debt comes first, so that the others get what it does not need.
        let mut debts: Vec<_> = self.debts.values_mut().collect();
        debts.sort_unstable();
        let mut remaining = debts.len() as u64;
        for debt in debts {
            let paid = (credit / remaining).min(*debt);
            *debt -= paid;
            self.total_debt -= paid;
            credit -= paid;
            remaining -= 1;
        }

        self.debts.retain(|_, debt| *debt > 0);
    }

    fn bytes_drained_in(&self, time: Duration) -> u64 {
        (self.bucket_bytes as f64 * time.div_duration_f64(self.min_age)) as u64
    }

    const fn free_bytes(&self) -> u64 {
        self.bucket_bytes.saturating_sub(self.total_debt)
    }
}

fn source_key(source: AuditSource<'_>) -> String {
    truncate(&source.to_string(), MAX_SOURCE_BYTES).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default for the file of sessions.
    const CAPACITY: u64 = 704 << 20;
    const DAY: Duration = Duration::from_hours(24);
    const REQUEST_BYTES: u64 = 305;
    const FLOOD: AuditSource<'_> = AuditSource::Resource("flood");
    const STEADY: AuditSource<'_> = AuditSource::Resource("steady");

    /// Writes for `source` until it has no room, and returns the number of bytes.
    fn flood(budget: &mut EntryBudget, source: AuditSource<'_>, now: Instant) -> u64 {
        let entry_bytes = 1 << 16;
        let mut written = 0;
        while budget.has_room_for(source, now) {
            budget.charge(source, entry_bytes);
            written += entry_bytes;
        }
        written
    }

    #[test]
    fn flood_limits_only_its_own_resource_and_only_while_it_lasts() {
        let mut now = Instant::now();
        let mut budget = EntryBudget::new(CAPACITY, DAY, &[], now);

        for _ in 0..2 * 24 * 60 {
            now += Duration::from_mins(1);
            assert!(flood(&mut budget, FLOOD, now) > 0);

            assert!(budget.has_room_for(STEADY, now));
            budget.charge(STEADY, 5 * 60 * REQUEST_BYTES);
        }
    }

    #[test]
    fn steady_workload_and_a_daily_batch_always_have_room() {
        let mut now = Instant::now();
        let mut budget = EntryBudget::new(CAPACITY, DAY, &[], now);

        for minute in 0..7 * 24 * 60 {
            now += Duration::from_mins(1);
            assert!(budget.has_room_for(STEADY, now));
            budget.charge(STEADY, 10 * 60 * REQUEST_BYTES);

            if minute % (24 * 60) == 0 {
                budget.charge(STEADY, 300_000 * REQUEST_BYTES);
            }
        }
        assert_eq!(budget.describe_excess(now), None);
    }

    #[test]
    fn any_number_of_sources_writes_no_more_than_the_file_keeps() {
        let mut now = Instant::now();
        let mut budget = EntryBudget::new(CAPACITY, DAY, &[], now);

        let mut written = 0;
        for number in 1..24 * 60 {
            now += Duration::from_mins(1);
            let name = number.to_string();
            written += flood(&mut budget, AuditSource::Resource(&name), now);
        }
        assert!((CAPACITY * 9 / 10..=CAPACITY).contains(&written));
    }

    #[test]
    fn restart_keeps_the_debt_for_recent_files_only() {
        let now = Instant::now();
        let bytes = CAPACITY / 4;
        for (age, expected) in [(Duration::ZERO, CAPACITY / 8), (DAY, CAPACITY / 4)] {
            let mut budget = EntryBudget::new(CAPACITY, DAY, &[ExistingFile { bytes, age }], now);
            assert_eq!(flood(&mut budget, FLOOD, now), expected);
        }
    }
}
