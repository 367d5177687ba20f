//! The model of a group's config: a document with a revision that grows by one with each write.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::{
    CallOutcome, CallRecord, DocumentId, FINAL_READER, Op, Revision,
    linearize::{Call, linearize},
};

/// Statistics of a consistent history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryStats {
    pub last_revision: Revision,
    pub written: usize,
    pub stale: usize,
    pub rejected: usize,
    pub unknown: usize,
    /// Number of indeterminate writes that the linearization applies.
    pub unknown_applied: usize,
    pub reads: usize,
    /// The most revisions by which a read lagged behind the last write acknowledged before the read began.
    pub max_read_lag: u64,
}

/// Why a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inconsistency(pub String);

impl fmt::Display for Inconsistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Checks a history that began with `document` at `revision`.
pub(super) fn check(
    revision: Revision,
    document: DocumentId,
    entries: &[CallRecord],
) -> Result<HistoryStats, Inconsistency> {
    let calls = calls_to_linearize(document, entries)?;
    let documents = documents_by_revision(revision, document, entries)?;
    let order = linearize((revision, document), &calls, |state, entry| apply(&documents, *state, entry));
    let order = order.map_err(|failure| {
        let (at, holds) = failure.state;
        let (placed, call) = (failure.order.len(), calls[failure.call].op);
        let summary = if failure.gave_up { "search limit reached before finding an order that explains" } else { "no order of all calls explains" };
        Inconsistency(format!(
            "{summary} this response: {call:?}; the longest prefix has {placed} calls and then is at revision {at} with \
             document {holds}"
        ))
    })?;
    let count = |predicate: fn(&CallOutcome) -> bool| {
        entries.iter().filter(|entry| predicate(&entry.outcome)).count()
    };
    let applied = order.iter().filter_map(|&call| write_outcome(&calls[call].op));
    Ok(HistoryStats {
        last_revision: applied.clone().fold(revision, |last, _| last + 1),
        written: count(|outcome| matches!(outcome, CallOutcome::Written { .. })),
        stale: count(|outcome| matches!(outcome, CallOutcome::Stale { .. })),
        rejected: count(|outcome| matches!(outcome, CallOutcome::Rejected)),
        unknown: count(|outcome| matches!(outcome, CallOutcome::Unknown)),
        unknown_applied: applied.filter(|outcome| matches!(outcome, CallOutcome::Unknown)).count(),
        reads: count(|outcome| matches!(outcome, CallOutcome::Read { .. })),
        max_read_lag: max_read_lag(revision, entries),
    })
}

/// The outcome of a call that changed the config.
fn write_outcome(entry: &CallRecord) -> Option<CallOutcome> {
    matches!(entry.outcome, CallOutcome::Written { .. } | CallOutcome::Unknown).then_some(entry.outcome)
}

/// Maps each observed revision to its document. Fails if a revision has two documents.
fn documents_by_revision(
    revision: Revision,
    document: DocumentId,
    entries: &[CallRecord],
) -> Result<BTreeMap<Revision, DocumentId>, Inconsistency> {
    let mut documents = BTreeMap::from([(revision, document)]);
    for entry in entries {
        let ((Op::Write { document, .. }, CallOutcome::Written { revision })
        | (_, CallOutcome::Read { revision, document })) = (entry.op, entry.outcome)
        else {
            continue;
        };
        let other = *documents.entry(revision).or_insert(document);
        if other != document {
            return Err(Inconsistency(format!(
                "revision {revision} is document {other} and document {document}, says {entry:?}"
            )));
        }
    }
    // The search would find this too, but only after trying every order of the indeterminate writes.
    for entry in entries.iter().filter(|entry| entry.outcome == CallOutcome::Rejected) {
        if let Op::Write { document, .. } = entry.op
            && let Some((revision, _)) = documents.iter().find(|(_, seen)| **seen == document)
        {
            return Err(Inconsistency(format!("a rejected write became revision {revision}: {entry:?}")));
        }
    }
    Ok(documents)
}

fn apply(
    documents: &BTreeMap<Revision, DocumentId>,
    state: (Revision, DocumentId),
    entry: &CallRecord,
) -> Option<(Revision, DocumentId)> {
    let (revision, current) = state;
    match (entry.op, entry.outcome) {
        (Op::Write { expected, document }, CallOutcome::Written { revision: applied }) => {
            let is_valid = expected.is_none_or(|expected| expected == revision) && applied == revision + 1;
            is_valid.then_some((applied, document))
        }
        // An indeterminate write that cannot apply here is left out of the order. Knowing the next revision's
        // document prunes most orders early.
        (Op::Write { expected, document }, CallOutcome::Unknown) => {
            let is_valid = expected.is_none_or(|expected| expected == revision)
                && documents.get(&(revision + 1)).is_none_or(|documents| *documents == document);
            is_valid.then_some((revision + 1, document))
        }
        (Op::Write { expected: Some(expected), .. }, CallOutcome::Stale { actual }) => {
            (expected != revision && actual == revision).then_some(state)
        }
        (Op::Restore, CallOutcome::Unknown) => documents
            .get(&(revision + 1))
            .is_none_or(|next| *next == current)
            .then_some((revision + 1, current)),
        (Op::Read, CallOutcome::Read { revision, document }) => {
            (state == (revision, document)).then_some(state)
        }
        _ => None,
    }
}

/// Returns the calls that must be linearized. Reads may be stale, so a read's interval starts when its
/// document was written.
fn calls_to_linearize(
    initial: DocumentId,
    entries: &[CallRecord],
) -> Result<Vec<Call<CallRecord>>, Inconsistency> {
    let mut written = BTreeMap::from([(initial, Duration::ZERO)]);
    for entry in entries {
        if let Op::Write { document, .. } = entry.op
            && written.insert(document, entry.invoked).is_some()
        {
            return Err(Inconsistency(format!("document {document} was written by two calls: {entry:?}")));
        }
    }
    let mut calls = Vec::new();
    // Of several reads with the same result, the first to return is enough.
    let mut seen: BTreeMap<(Revision, DocumentId), CallRecord> = BTreeMap::new();
    for entry in entries {
        let call = |returned| Call { op: *entry, invoked: micros(entry.invoked), returned };
        match entry.outcome {
            CallOutcome::Written { .. } | CallOutcome::Stale { .. } => {
                calls.push(call(Some(micros(entry.returned))))
            }
            CallOutcome::Unknown => calls.push(call(None)),
            CallOutcome::Read { revision, document } => {
                let first = seen.entry((revision, document)).or_insert(*entry);
                if entry.returned < first.returned {
                    *first = *entry;
                }
            }
            CallOutcome::Rejected | CallOutcome::ReadFailed => {}
        }
    }
    for ((_, document), entry) in seen {
        let since = written.get(&document).copied();
        let invoked = since.filter(|since| *since <= entry.returned).ok_or_else(|| {
            Inconsistency(format!("a read returned a document that was not yet written: {entry:?}"))
        })?;
        calls.push(Call { op: entry, invoked: micros(invoked), returned: Some(micros(entry.returned)) });
    }
    Ok(calls)
}

fn max_read_lag(initial: Revision, entries: &[CallRecord]) -> u64 {
    let mut acknowledged: Vec<_> = entries
        .iter()
        .filter_map(|entry| match entry.outcome {
            CallOutcome::Written { revision } => Some((entry.returned, revision)),
            _ => None,
        })
        .collect();
    acknowledged.sort_unstable();
    let mut newest = initial;
    for (_, revision) in &mut acknowledged {
        newest = newest.max(*revision);
        *revision = newest;
    }
    let before = |moment: Duration| {
        let count = acknowledged.partition_point(|(returned, _)| *returned < moment);
        count.checked_sub(1).map_or(initial, |last| acknowledged[last].1)
    };
    let lags = entries.iter().filter_map(|entry| match entry.outcome {
        CallOutcome::Read { revision, .. } if entry.client != FINAL_READER => {
            Some(before(entry.invoked).saturating_sub(revision))
        }
        _ => None,
    });
    lags.max().unwrap_or(0)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
