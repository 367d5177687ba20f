use super::{FailureLevel::*, *};

const START_S: u64 = 1_000;

/// Records one operation every `step_s` seconds: `.` passes, `x` fails, and a space is skipped.
fn record(pattern: &str, step_s: u64) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for (index, result) in (0..).zip(pattern.chars()) {
        let now_s = START_S + index * step_s;
        match result {
            '.' => outcomes.record_pass(now_s),
            'x' => outcomes.record_failure("refused", now_s),
            _ => outcomes.expire(now_s),
        }
    }
    outcomes
}

#[test]
fn level_follows_the_share_of_failures_or_a_long_streak() {
    for (case, pattern, step_s, level) in [
        ("one failure", "x", 1, Few),
        ("a crash fails many at once", "xxxxxxxxxxxxxxxxxxxx", 0, Few),
        ("one in three", "..x..x..x..x..x..x", 1, Few),
        ("two in three", ".xx.xx.xx.xx.xx.xx", 1, Most),
        ("all but one", "xxxxxxx.xxxxxxx", 1, NearlyAll),
        ("recovered", "xxxxxxxxxxxxxxx........", 1, Few),
        ("a restart, and then no traffic", ".xxxxxx        ", 2, Few),
        ("a poll every 30 s", "...xxx", 30, NearlyAll),
        (
            "the same, and then no traffic",
            "...xxx      ",
            30,
            NearlyAll,
        ),
        ("the same, and then a pass", "...xxx   .", 30, Few),
        ("the same, and then one failure", "...xxxxxxxxx.x", 30, Few),
        ("a nightly job, twice", ".xx", 86_400, Few),
        ("a nightly job, three times", ".xxx", 86_400, NearlyAll),
    ] {
        assert_eq!(record(pattern, step_s).failure_level(), level, "{case}");
    }
}

#[test]
fn failures_at_two_gateways_add_up() {
    let mut first = record("x x", 30);
    assert_eq!(first.failure_level(), Few);

    first.merge(&record(" x ", 30));
    assert_eq!(first.failing_since_s(), Some(START_S));
}

#[test]
fn pass_at_another_gateway_ends_a_streak() {
    let failing = record("xxx", 30);
    let passing = record("   .", 30);
    for (mut one, other) in [(failing.clone(), &passing), (passing.clone(), &failing)] {
        one.merge(other);
        assert_eq!(one.failing_since_s(), None);
    }
}

#[test]
fn forgotten_failures_end_at_every_gateway() {
    let mut failing = record("xxxxxxxx", 1);
    let mut peer = Outcomes::default();
    peer.forget_failures_until(START_S + 7);
    failing.learn_from(&peer);
    assert!(!failing.has_failures());

    failing.record_failure("reset", START_S + 8);
    assert!(failing.has_failures());
}

#[test]
fn clock_that_was_set_back_hides_no_failures() {
    let mut passing = record(".", 1);
    let mut failing = Outcomes::default();
    for now_s in [0, 30, 60] {
        failing.record_failure("refused", now_s);
    }

    passing.expire(60);
    failing.merge(&passing);
    assert_eq!(failing.failure_level(), NearlyAll);
}

#[test]
fn failure_counts_until_it_has_left_the_window_although_a_pass_has_followed() {
    let mut outcomes = Outcomes::default();
    outcomes.record_failure("refused", 100);
    outcomes.record_pass(101);
    assert_eq!(
        (outcomes.last_failure_s(), outcomes.last_pass_s()),
        (Some(100), Some(101))
    );

    outcomes.expire(114);
    assert!(outcomes.has_failures());
    outcomes.expire(115);
    assert!(!outcomes.has_failures());
}

#[test]
fn pass_is_dropped_if_the_clock_goes_back_by_more_than_the_window() {
    let mut outcomes = Outcomes::default();
    outcomes.record_pass(100);

    outcomes.expire(85);
    assert_eq!(outcomes.last_pass_s(), Some(100));
    outcomes.expire(84);
    assert_eq!(outcomes.last_pass_s(), None);
}

#[test]
fn what_a_peer_has_seen_in_the_same_second_changes_nothing() {
    let mut peer = Outcomes::default();
    peer.record_failure("theirs", 100);
    peer.record_pass(100);
    let mut own = Outcomes::default();
    own.record_failure("ours", 100);

    own.merge(&peer);

    assert!(own.streak.is_some());
    assert_eq!(own.last_error(), "ours");
}

#[test]
fn nearly_all_means_nine_in_ten() {
    for (passes, level) in [(1, NearlyAll), (2, Most)] {
        let mut outcomes = Outcomes::default();
        for now_s in 0..9 {
            outcomes.record_failure("refused", now_s);
        }
        for _ in 0..passes {
            outcomes.record_pass(9);
        }
        assert_eq!(outcomes.failure_level(), level);
    }
}
