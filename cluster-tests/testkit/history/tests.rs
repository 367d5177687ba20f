//! Tests the checker with hand-written histories, and compares its search with brute force.

use super::*;
use crate::load::SeededRng;

/// `invoked ..= returned` in milliseconds.
fn entry(invoked: u64, returned: u64, op: Op, outcome: CallOutcome) -> CallRecord {
    let invoked = Duration::from_millis(invoked);
    let returned = Duration::from_millis(returned);
    CallRecord {
        client: 0,
        op,
        outcome,
        invoked,
        returned,
    }
}

fn write(expected: Option<Revision>, document: DocumentId) -> Op {
    Op::Write { expected, document }
}

fn written(revision: Revision) -> CallOutcome {
    CallOutcome::Written { revision }
}

fn seen(revision: Revision, document: DocumentId) -> CallOutcome {
    CallOutcome::Read { revision, document }
}

/// The history begins with document 0 at revision 0.
fn assert_consistent(entries: &[CallRecord]) -> HistoryStats {
    check(0, 0, entries).unwrap()
}

fn assert_inconsistent(entries: &[CallRecord]) -> String {
    check(0, 0, entries).unwrap_err().to_string()
}

#[test]
fn sequential_history_is_consistent() {
    let stats = assert_consistent(&[
        entry(0, 1, write(Some(0), 1), written(1)),
        entry(2, 3, Op::Read, seen(1, 1)),
        entry(4, 5, write(Some(0), 2), CallOutcome::Stale { actual: 1 }),
        entry(6, 7, write(None, 3), written(2)),
        entry(8, 9, write(Some(2), 4), CallOutcome::Rejected),
    ]);
    assert_eq!(
        (
            stats.last_revision,
            stats.written,
            stats.stale,
            stats.rejected
        ),
        (2, 2, 1, 1)
    );
}

#[test]
fn other_change_must_repeat_latest_document() {
    let history = |restored| {
        [
            entry(0, 1, write(None, 1), written(1)),
            entry(2, 3, write(None, 2), written(2)),
            entry(4, 4, Op::OtherChange, CallOutcome::Unknown),
            entry(5, 6, Op::Read, seen(3, restored)),
        ]
    };
    assert_consistent(&history(2));
    assert_inconsistent(&history(1));
}

#[test]
fn concurrent_writes_may_apply_in_any_order() {
    assert_consistent(&[
        entry(0, 9, write(None, 1), written(2)),
        entry(0, 9, write(None, 2), written(1)),
        entry(1, 8, write(Some(0), 3), CallOutcome::Stale { actual: 1 }),
    ]);
}

#[test]
fn lost_acknowledged_write_is_detected() {
    let lost = [
        entry(0, 1, write(Some(0), 1), written(1)),
        // The group lost the first write, so the second one gets the same revision.
        entry(2, 3, write(Some(0), 2), written(1)),
    ];
    assert!(
        assert_inconsistent(&lost).contains("document: 2"),
        "{}",
        assert_inconsistent(&lost)
    );
    let forgotten = [
        entry(0, 1, write(Some(0), 1), written(1)),
        entry(2, 3, write(Some(7), 2), CallOutcome::Stale { actual: 0 }),
    ];
    assert_inconsistent(&forgotten);
}

#[test]
fn stale_and_future_reads_are_detected() {
    assert_inconsistent(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(None, 2), written(2)),
        entry(4, 5, Op::Read, seen(1, 1)),
    ]);
    let future = [
        entry(0, 1, Op::Read, seen(1, 1)),
        entry(2, 3, write(None, 1), written(1)),
    ];
    assert!(assert_inconsistent(&future).contains("not yet written"));
    // The read returned an uncommitted write: the write that precedes it in the order had not been
    // invoked yet.
    let undecided = [
        entry(0, 9, write(None, 2), written(2)),
        entry(1, 2, Op::Read, seen(2, 2)),
        entry(3, 4, write(None, 1), written(1)),
    ];
    assert_inconsistent(&undecided);
}

#[test]
fn restore_does_not_excuse_a_stale_read() {
    let is_consistent = |read_at| {
        let mut history = RecordedHistory {
            initial: (0, 0),
            calls: vec![
                entry(0, 1, write(None, 1), written(1)),
                entry(8, 9, write(None, 2), written(2)),
                entry(read_at, read_at + 1, Op::Read, seen(0, 0)),
            ],
        };
        history.allow_restored_store(Duration::from_millis(4)..Duration::from_millis(5));
        history.check().is_ok()
    };
    assert_eq!([2, 6, 10].map(is_consistent), [false; 3]);
}

#[test]
fn restored_store_may_lose_only_unacknowledged_writes() {
    let is_consistent = |outcome| {
        let mut history = RecordedHistory {
            initial: (0, 0),
            calls: vec![
                entry(0, 1, write(None, 1), outcome),
                entry(2, 3, Op::Read, seen(1, 1)),
                entry(8, 9, write(None, 2), written(1)),
            ],
        };
        history.allow_restored_store(Duration::from_millis(4)..Duration::from_millis(5));
        history.check().is_ok()
    };
    assert!(is_consistent(CallOutcome::Unknown));
    assert!(!is_consistent(written(1)));
}

#[test]
fn decision_based_on_stale_revision_is_detected() {
    // Rejected because of a revision that an acknowledged write had already replaced.
    assert_inconsistent(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(None, 2), written(2)),
        entry(4, 5, write(Some(9), 3), CallOutcome::Stale { actual: 1 }),
    ]);
    // Applied on top of a replaced revision.
    assert_inconsistent(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(Some(0), 2), written(2)),
    ]);
}

#[test]
fn write_applied_twice_is_detected() {
    // The write was requested once but has two revisions, and no other client has written.
    assert_inconsistent(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, Op::Read, seen(1, 1)),
        entry(4, 5, Op::Read, seen(2, 1)),
    ]);
    assert_inconsistent(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(None, 2), written(3)),
    ]);
    // The write was applied, but its response was lost. The retry conflicts with the write's own
    // revision.
    assert_inconsistent(&[
        entry(0, 1, write(Some(0), 1), CallOutcome::Stale { actual: 1 }),
        entry(2, 3, Op::Read, seen(1, 1)),
    ]);
}

#[test]
fn visible_rejected_write_is_detected() {
    assert_inconsistent(&[
        entry(0, 1, write(Some(0), 1), CallOutcome::Rejected),
        entry(2, 3, Op::Read, seen(1, 1)),
    ]);
}

#[test]
fn indeterminate_write_applies_at_most_once() {
    let unknown = entry(0, 1, write(Some(0), 1), CallOutcome::Unknown);
    let never = assert_consistent(&[unknown, entry(5, 6, write(Some(0), 2), written(1))]);
    assert_eq!((never.unknown, never.unknown_applied), (1, 0));
    let late = assert_consistent(&[unknown, entry(5, 6, write(Some(1), 2), written(2))]);
    assert_eq!((late.unknown, late.unknown_applied), (1, 1));
    let late = entry(5, 6, Op::Read, seen(0, 0));
    assert_consistent(&[unknown, late, entry(7, 8, Op::Read, seen(1, 1))]);
    assert_inconsistent(&[
        unknown,
        entry(5, 6, write(Some(1), 2), written(2)),
        entry(7, 8, Op::Read, seen(3, 1)),
    ]);
    // A write cannot be seen before it was requested.
    assert_inconsistent(&[
        entry(0, 1, Op::Read, seen(1, 1)),
        entry(2, 3, write(Some(0), 1), CallOutcome::Unknown),
    ]);
}

#[test]
fn long_history_is_checked_within_search_limit() {
    let mut entries = Vec::new();
    for number in 0..5_000 {
        let at = number * 10;
        // Three concurrent writes: one succeeds, one is stale, and one gets no response.
        entries.push(entry(
            at,
            at + 9,
            write(Some(number), 3 * number + 1),
            written(number + 1),
        ));
        let actual = number + number % 2;
        entries.push(entry(
            at,
            at + 9,
            write(Some(99_999), 3 * number + 2),
            CallOutcome::Stale { actual },
        ));
        if number % 10 == 0 {
            entries.push(entry(
                at,
                at + 9,
                write(Some(number), 3 * number + 3),
                CallOutcome::Unknown,
            ));
        }
    }
    assert_eq!(assert_consistent(&entries).last_revision, 5_000);
    entries.push(entry(
        60_000,
        60_001,
        write(Some(99_999), 99_998),
        CallOutcome::Stale { actual: 4_999 },
    ));
    assert_inconsistent(&entries);
}

#[test]
fn many_indeterminate_writes_stay_within_search_limit() {
    let mut entries: Vec<_> = (1..=40)
        .map(|document| entry(0, 1, write(None, document), CallOutcome::Unknown))
        .collect();
    for number in 0..500 {
        let at = 10 + number * 10;
        entries.push(entry(
            at,
            at + 5,
            write(Some(number), 100 + number),
            written(number + 1),
        ));
    }
    // Two of the indeterminate writes were eventually applied.
    entries.push(entry(6_000, 6_001, Op::Read, seen(502, 7)));
    assert_eq!(assert_consistent(&entries).unknown_applied, 2);
    entries.push(entry(7_000, 7_001, Op::Read, seen(501, 7)));
    assert_inconsistent(&entries);
}

#[test]
fn search_agrees_with_brute_force() {
    let mut counts = [0; 2];
    for seed in 0..4_000 {
        let entries = random_history(&mut SeededRng::new(seed * 1_000));
        let found = check(0, 0, &entries).is_ok();
        assert_eq!(
            found,
            brute_force_check(&entries),
            "seed {seed}: {entries:#?}"
        );
        counts[usize::from(found)] += 1;
    }
    assert!(
        counts.iter().all(|count| *count > 400),
        "both results are covered: {counts:?}"
    );
}

/// Few calls with few revisions, so that consistent and inconsistent histories are about equally
/// likely.
fn random_history(random: &mut SeededRng) -> Vec<CallRecord> {
    let count = 2 + random.below(4);
    let mut entries: Vec<CallRecord> = Vec::new();
    for document in 1..=count {
        let invoked = random.below(8);
        let op = match random.below(4) {
            0 => Op::Read,
            1 => write(None, document),
            _ => write(Some(random.below(3)), document),
        };
        let outcome = match (op, random.below(5)) {
            (Op::Read | Op::OtherChange, _) => seen(random.below(3), random.below(count)),
            (_, 0) => CallOutcome::Unknown,
            (
                Op::Write {
                    expected: Some(_), ..
                },
                1,
            ) => CallOutcome::Stale {
                actual: random.below(3),
            },
            (
                Op::Write {
                    expected: Some(expected),
                    ..
                },
                _,
            ) => written(expected + 1),
            (Op::Write { .. }, _) => written(1 + random.below(3)),
        };
        entries.push(entry(invoked, invoked + 1 + random.below(6), op, outcome));
    }
    entries
}

/// Tries every order of every subset that omits only unknown writes.
fn brute_force_check(entries: &[CallRecord]) -> bool {
    fn extend_order(
        entries: &[CallRecord],
        placed: &mut Vec<usize>,
        state: (Revision, DocumentId),
    ) -> bool {
        let needed = |entry: &CallRecord| entry.outcome != CallOutcome::Unknown;
        let remaining: Vec<usize> = (0..entries.len())
            .filter(|index| !placed.contains(index))
            .collect();
        if !remaining.iter().any(|&index| needed(&entries[index])) {
            return true;
        }
        remaining.iter().any(|&index| {
            let entry = &entries[index];
            // Calls that returned before this one began must already be ordered.
            let waits = |other: &&usize| {
                let earlier = &entries[**other];
                needed(earlier) && earlier.returned < entry.invoked
            };
            if remaining.iter().any(|other| waits(&other)) {
                return false;
            }
            let Some(next) = apply_reference_model(state, entry) else {
                return false;
            };
            placed.push(index);
            let fits = extend_order(entries, placed, next);
            placed.pop();
            fits
        })
    }
    extend_order(entries, &mut Vec::new(), (0, 0))
}

/// An independent implementation of the model.
fn apply_reference_model(
    (revision, document): (Revision, DocumentId),
    entry: &CallRecord,
) -> Option<(Revision, DocumentId)> {
    let Op::Write {
        expected,
        document: new,
    } = entry.op
    else {
        return (entry.outcome == seen(revision, document)).then_some((revision, document));
    };
    let revision_matches = expected.is_none() || expected == Some(revision);
    match entry.outcome {
        CallOutcome::Stale { actual } if !revision_matches && actual == revision => {
            Some((revision, document))
        }
        CallOutcome::Written { revision: applied }
            if revision_matches && applied == revision + 1 =>
        {
            Some((applied, new))
        }
        CallOutcome::Unknown if revision_matches => Some((revision + 1, new)),
        _ => None,
    }
}
