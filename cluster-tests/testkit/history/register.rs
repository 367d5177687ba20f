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
    let order = linearize((revision, document), &calls, |state, entry| {
        apply(&documents, *state, entry)
    });
    let order = order.map_err(|failure| {
        let (at, holds) = failure.state;
        let placed = failure.order.len();
        let call = calls[failure.call].op;
        let summary = if failure.gave_up { "search limit reached before finding an order that explains" } else { "no order of all calls explains" };
        Inconsistency(format!(
            "{summary} this response: {call:?}; the longest prefix has {placed} calls and then is at revision {at} with \
             document {holds}"
        ))
    })?;
    let count = |predicate: fn(&CallOutcome) -> bool| {
        entries
            .iter()
            .filter(|entry| predicate(&entry.outcome))
            .count()
    };
    let applied = order
        .iter()
        .filter_map(|&call| write_outcome(&calls[call].op));
    Ok(HistoryStats {
        last_revision: applied.clone().fold(revision, |last, _| last + 1),
        written: count(|outcome| matches!(outcome, CallOutcome::Written { .. })),
        stale: count(|outcome| matches!(outcome, CallOutcome::Stale { .. })),
        rejected: count(|outcome| matches!(outcome, CallOutcome::Rejected)),
        unknown: count(|outcome| matches!(outcome, CallOutcome::Unknown)),
        unknown_applied: applied
            .filter(|outcome| matches!(outcome, CallOutcome::Unknown))
            .count(),
        reads: count(|outcome| matches!(outcome, CallOutcome::Read { .. })),
    })
}

/// The outcome of a call that changed the config.
fn write_outcome(entry: &CallRecord) -> Option<CallOutcome> {
    matches!(
        entry.outcome,
        CallOutcome::Written { .. } | CallOutcome::Unknown
    )
    .then_some(entry.outcome)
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
    // The search would find this too, but only after trying every order of the indeterminate
    // writes.
    for entry in entries
        .iter()
        .filter(|entry| entry.outcome == CallOutcome::Rejected)
    {
        if let Op::Write { document, .. } = entry.op
            && let Some((revision, _)) = documents.iter().find(|(_, seen)| **seen == document)
        {
            return Err(Inconsistency(format!(
                "a rejected write became revision {revision}: {entry:?}"
            )));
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
            let is_valid =
                expected.is_none_or(|expected| expected == revision) && applied == revision + 1;
            is_valid.then_some((applied, document))
        }
        // An indeterminate write that cannot apply here is left out of the order. Knowing the next
        // revision's document prunes most orders early.
        (Op::Write { expected, document }, CallOutcome::Unknown) => {
            let is_valid = expected.is_none_or(|expected| expected == revision)
                && documents
                    .get(&(revision + 1))
                    .is_none_or(|documents| *documents == document);
            is_valid.then_some((revision + 1, document))
        }
        (
            Op::Write {
                expected: Some(expected),
                ..
            },
            CallOutcome::Stale { actual },
        ) => (expected != revision && actual == revision).then_some(state),
        (Op::OtherChange, CallOutcome::Unknown) => documents
            .get(&(revision + 1))
            .is_none_or(|next| *next == current)
            .then_some((revision + 1, current)),
        (Op::Read, CallOutcome::Read { revision, document }) => {
            (state == (revision, document)).then_some(state)
        }
        _ => None,
    }
}

/// Returns the calls that must be linearized. The final reads are of earlier revisions, so their
/// intervals start when their documents were written.
fn calls_to_linearize(
    initial: DocumentId,
    entries: &[CallRecord],
) -> Result<Vec<Call<CallRecord>>, Inconsistency> {
    let mut written = BTreeMap::from([(initial, Duration::ZERO)]);
    for entry in entries {
        if let Op::Write { document, .. } = entry.op
            && written.insert(document, entry.invoked).is_some()
        {
            return Err(Inconsistency(format!(
                "document {document} was written by two calls: {entry:?}"
            )));
        }
    }
    let mut calls = Vec::new();
    for entry in entries {
        let call = |returned| Call {
            op: *entry,
            invoked: micros(entry.invoked),
            returned,
        };
        match entry.outcome {
            CallOutcome::Written { .. } | CallOutcome::Stale { .. } => {
                calls.push(call(Some(micros(entry.returned))))
            }
            CallOutcome::Unknown => calls.push(call(None)),
            CallOutcome::Read { document, .. } => {
                let since = written
                    .get(&document)
                    .copied()
                    .filter(|since| *since <= entry.returned);
                let since = since.ok_or_else(|| {
                    Inconsistency(format!(
                        "a read returned a document that was not yet written: {entry:?}"
                    ))
                })?;
                let invoked = micros(if entry.client == FINAL_READER {
                    since
                } else {
                    entry.invoked
                });
                calls.push(Call {
                    invoked,
                    ..call(Some(micros(entry.returned)))
                });
            }
            CallOutcome::Rejected | CallOutcome::ReadFailed => {}
        }
    }
    Ok(calls)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
