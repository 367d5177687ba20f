//! Tests the checker with hand-written histories, and compares its search with brute force.

use super::*;
use crate::load::Random;

/// `invoked ..= returned` in milliseconds.
fn entry(invoked: u64, returned: u64, op: Op, outcome: Outcome) -> Entry {
    let (invoked, returned) = (Duration::from_millis(invoked), Duration::from_millis(returned));
    Entry { client: 0, op, outcome, invoked, returned }
}

fn write(expected: Option<Revision>, document: Document) -> Op {
    Op::Write { expected, document }
}

fn written(revision: Revision) -> Outcome {
    Outcome::Written { revision }
}

fn seen(revision: Revision, document: Document) -> Outcome {
    Outcome::Seen { revision, document }
}

/// The history begins with document 0 at revision 0.
fn sound(entries: &[Entry]) -> Sound {
    check(0, 0, entries).unwrap()
}

fn unsound(entries: &[Entry]) -> String {
    check(0, 0, entries).unwrap_err().to_string()
}

#[test]
fn one_after_the_other_is_sound() {
    let told = sound(&[
        entry(0, 1, write(Some(0), 1), written(1)),
        entry(2, 3, Op::Read, seen(1, 1)),
        entry(4, 5, write(Some(0), 2), Outcome::Stale { actual: 1 }),
        entry(6, 7, write(None, 3), written(2)),
        entry(8, 9, write(Some(2), 4), Outcome::Refused),
    ]);
    assert_eq!((told.last, told.written, told.stale, told.refused, told.behind_max), (2, 2, 1, 1, 0));
}

#[test]
fn concurrent_writes_may_come_in_any_order() {
    sound(&[
        entry(0, 9, write(None, 1), written(2)),
        entry(0, 9, write(None, 2), written(1)),
        entry(1, 8, write(Some(0), 3), Outcome::Stale { actual: 1 }),
    ]);
}

#[test]
fn a_lost_acknowledgement_shows() {
    let lost = [
        entry(0, 1, write(Some(0), 1), written(1)),
        // The group lost the first write, so the second one gets the same revision.
        entry(2, 3, write(Some(0), 2), written(1)),
    ];
    assert!(unsound(&lost).contains("document: 2"), "{}", unsound(&lost));
    let forgotten = [
        entry(0, 1, write(Some(0), 1), written(1)),
        entry(2, 3, write(Some(7), 2), Outcome::Stale { actual: 0 }),
    ];
    unsound(&forgotten);
}

#[test]
fn an_old_read_is_told_and_a_read_of_the_future_shows() {
    let old = sound(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(None, 2), written(2)),
        entry(4, 5, Op::Read, seen(1, 1)),
        entry(6, 7, Op::Read, seen(0, 0)),
    ]);
    assert_eq!(old.behind_max, 2);
    let future = [entry(0, 1, Op::Read, seen(1, 1)), entry(2, 3, write(None, 1), written(1))];
    assert!(unsound(&future).contains("not yet written"));
    // The read returned an uncommitted write: the write that precedes it in the order had not been invoked
    // yet.
    let undecided = [
        entry(0, 9, write(None, 2), written(2)),
        entry(1, 2, Op::Read, seen(2, 2)),
        entry(3, 4, write(None, 1), written(1)),
    ];
    unsound(&undecided);
}

#[test]
fn a_stale_decision_shows() {
    // Rejected because of a revision that an acknowledged write had already replaced.
    unsound(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, write(None, 2), written(2)),
        entry(4, 5, write(Some(9), 3), Outcome::Stale { actual: 1 }),
    ]);
    // Applied on top of a replaced revision.
    unsound(&[entry(0, 1, write(None, 1), written(1)), entry(2, 3, write(Some(0), 2), written(2))]);
}

#[test]
fn a_write_made_twice_shows() {
    // The write was requested once but has two revisions, and no other client has written.
    unsound(&[
        entry(0, 1, write(None, 1), written(1)),
        entry(2, 3, Op::Read, seen(1, 1)),
        entry(4, 5, Op::Read, seen(2, 1)),
    ]);
    unsound(&[entry(0, 1, write(None, 1), written(1)), entry(2, 3, write(None, 2), written(3))]);
    // The write was applied, but its response was lost. The retry conflicts with the write's own revision.
    unsound(&[
        entry(0, 1, write(Some(0), 1), Outcome::Stale { actual: 1 }),
        entry(2, 3, Op::Read, seen(1, 1)),
    ]);
}

#[test]
fn a_refused_write_that_is_seen_shows() {
    unsound(&[entry(0, 1, write(Some(0), 1), Outcome::Refused), entry(2, 3, Op::Read, seen(1, 1))]);
}

#[test]
fn an_unknown_write_may_be_made_late_or_never_and_only_once() {
    let unknown = entry(0, 1, write(Some(0), 1), Outcome::Unknown);
    let never = sound(&[unknown, entry(5, 6, write(Some(0), 2), written(1))]);
    assert_eq!((never.unknown, never.unknown_made), (1, 0));
    let late = sound(&[unknown, entry(5, 6, write(Some(1), 2), written(2))]);
    assert_eq!((late.unknown, late.unknown_made), (1, 1));
    let late = entry(5, 6, Op::Read, seen(0, 0));
    sound(&[unknown, late, entry(7, 8, Op::Read, seen(1, 1))]);
    unsound(&[unknown, entry(5, 6, write(Some(1), 2), written(2)), entry(7, 8, Op::Read, seen(3, 1))]);
    // A write cannot be seen before it was requested.
    unsound(&[entry(0, 1, Op::Read, seen(1, 1)), entry(2, 3, write(Some(0), 1), Outcome::Unknown)]);
}

#[test]
fn long_histories_are_judged_in_a_moment() {
    let mut entries = Vec::new();
    for number in 0..5_000 {
        let at = number * 10;
        // Three concurrent writes: one succeeds, one is stale, and one gets no response.
        entries.push(entry(at, at + 9, write(Some(number), 3 * number + 1), written(number + 1)));
        let actual = number + number % 2;
        entries.push(entry(at, at + 9, write(Some(99_999), 3 * number + 2), Outcome::Stale { actual }));
        if number % 10 == 0 {
            entries.push(entry(at, at + 9, write(Some(number), 3 * number + 3), Outcome::Unknown));
        }
    }
    assert_eq!(sound(&entries).last, 5_000);
    entries.push(entry(60_000, 60_001, write(Some(99_999), 99_998), Outcome::Stale { actual: 4_999 }));
    unsound(&entries);
}

#[test]
fn many_writes_that_nobody_knows_of_are_no_burden() {
    let mut entries: Vec<_> =
        (1..=40).map(|document| entry(0, 1, write(None, document), Outcome::Unknown)).collect();
    for number in 0..500 {
        let at = 10 + number * 10;
        entries.push(entry(at, at + 5, write(Some(number), 100 + number), written(number + 1)));
    }
    // Two of the indeterminate writes were eventually applied.
    entries.push(entry(6_000, 6_001, Op::Read, seen(502, 7)));
    assert_eq!(sound(&entries).unknown_made, 2);
    entries.push(entry(7_000, 7_001, Op::Read, seen(501, 7)));
    unsound(&entries);
}

#[test]
fn the_search_agrees_with_trying_every_order() {
    let mut verdicts = [0; 2];
    for seed in 0..4_000 {
        let entries = any_history(&mut Random::new(seed * 1_000));
        let found = check(0, 0, &entries).is_ok();
        assert_eq!(found, any_order(&entries), "seed {seed}: {entries:#?}");
        verdicts[usize::from(found)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 400), "both results are covered: {verdicts:?}");
}

/// Few calls with few revisions, so that consistent and inconsistent histories are about equally likely.
fn any_history(random: &mut Random) -> Vec<Entry> {
    let count = 2 + random.below(4);
    let mut entries: Vec<Entry> = Vec::new();
    for document in 1..=count {
        let invoked = random.below(8);
        let op = match random.below(4) {
            0 => Op::Read,
            1 => write(None, document),
            _ => write(Some(random.below(3)), document),
        };
        let outcome = match (op, random.below(5)) {
            (Op::Read, _) => seen(random.below(3), random.below(count)),
            (_, 0) => Outcome::Unknown,
            (Op::Write { expected: Some(_), .. }, 1) => Outcome::Stale { actual: random.below(3) },
            (Op::Write { expected: Some(expected), .. }, _) => written(expected + 1),
            (Op::Write { .. }, _) => written(1 + random.below(3)),
        };
        entries.push(entry(invoked, invoked + 1 + random.below(6), op, outcome));
    }
    entries
}

/// Tries every order of every subset that omits only unknown writes.
fn any_order(entries: &[Entry]) -> bool {
    fn place(entries: &[Entry], placed: &mut Vec<usize>, state: (Revision, Document)) -> bool {
        let needed = |entry: &Entry| entry.outcome != Outcome::Unknown;
        let left: Vec<usize> = (0..entries.len()).filter(|index| !placed.contains(index)).collect();
        if !left.iter().any(|&index| needed(&entries[index])) {
            return true;
        }
        left.iter().any(|&index| {
            let entry = &entries[index];
            // Calls that returned before this one began must already be ordered. Reads are exempt, because
            // they may be stale.
            let waits = |other: &&usize| {
                let earlier = &entries[**other];
                needed(earlier) && entry.op != Op::Read && earlier.returned < entry.invoked
            };
            if left.iter().any(|other| waits(&other)) {
                return false;
            }
            let Some(next) = answer(state, entry) else { return false };
            placed.push(index);
            let fits = place(entries, placed, next);
            placed.pop();
            fits
        })
    }
    place(entries, &mut Vec::new(), (0, 0))
}

/// An independent implementation of the model.
fn answer((revision, document): (Revision, Document), entry: &Entry) -> Option<(Revision, Document)> {
    let Op::Write { expected, document: new } = entry.op else {
        return (entry.outcome == seen(revision, document)).then_some((revision, document));
    };
    let right = expected.is_none() || expected == Some(revision);
    match entry.outcome {
        Outcome::Stale { actual } if !right && actual == revision => Some((revision, document)),
        Outcome::Written { revision: made } if right && made == revision + 1 => Some((made, new)),
        Outcome::Unknown if right => Some((revision + 1, new)),
        _ => None,
    }
}
