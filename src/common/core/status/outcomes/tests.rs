use std::ops::Range;

use super::*;

const OK: CallerOutcome = CallerOutcome::Answered { has_sent: true };
const FAILED: CallerOutcome = CallerOutcome::Failed("reset");
const UNANSWERED: CallerOutcome = CallerOutcome::Unanswered { has_sent: true };
const DOWN: Option<StateReason> = Some(StateReason::SessionsFailing);
const IN_DOUBT: Option<StateReason> = Some(StateReason::SomeCallersFailing);

impl OutcomeWindow {
    /// Records these callers' sessions in each of the seconds, and judges the result.
    fn run(
        &mut self,
        seconds: Range<u64>,
        sessions: &[(u64, CallerOutcome)],
    ) -> Option<StateReason> {
        for second in seconds.clone() {
            for &(caller, outcome) in sessions {
                self.record(caller, outcome, second);
            }
        }
        self.summarize(seconds.end - 1)?.judge(u64::MAX)
    }
}

#[test]
fn failures_outweigh_any_earlier_traffic_within_the_window() {
    let mut window = OutcomeWindow::default();
    assert_eq!(window.run(0..100, &[(1, OK); 500]), None);
    assert_eq!(window.run(100..112, &[(1, FAILED)]), DOWN);
    assert_eq!(window.run(112..118, &[]), None, "the failures have ended");
}

#[test]
fn share_of_failures_decides_the_state() {
    for (failed, expected) in [
        (2, None),
        (4, Some(StateReason::SomeSessionsFailing)),
        (6, DOWN),
    ] {
        let mut sessions = [(1, OK); 10];
        sessions[..failed].fill((1, FAILED));
        assert_eq!(OutcomeWindow::default().run(0..20, &sessions), expected);
    }
}

#[test]
fn single_burst_of_failures_is_no_outage() {
    assert_eq!(
        OutcomeWindow::default().run(0..2, &[(1, FAILED); 500]),
        None
    );
}

#[test]
fn outage_with_one_session_a_minute_does_not_flap() {
    let mut window = OutcomeWindow::default();
    for second in 0..3_600 {
        let sessions = &[(1, FAILED)][..usize::from(second % 60 == 0)];
        let expected = DOWN.filter(|_| second >= 120);
        assert_eq!(
            window.run(second..second + 1, sessions),
            expected,
            "{second}"
        );
    }
    assert_eq!(window.run(4_000..4_001, &[(1, FAILED)]), None);
}

#[test]
fn bad_requests_do_not_count_once_another_caller_is_served() {
    let mut window = OutcomeWindow::default();
    window.run(0..5, &[(1, OK), (2, OK)]);
    assert_eq!(
        window.run(5..20, &[(1, FAILED); 9]),
        DOWN,
        "its success is from before"
    );
    window.run(20..21, &[(2, OK)]);
    assert_eq!(window.run(21..30, &[(1, FAILED); 9]), None);
    assert_eq!(window.run(30..200, &[(1, FAILED); 9]), IN_DOUBT);
    assert_eq!(window.run(200..201, &[(2, FAILED)]), DOWN);
}

#[test]
fn caller_at_another_gateway_excuses_only_what_a_request_can_cause() {
    for (outcome, expected) in [(FAILED, None), (CallerOutcome::Unserved("no_agent"), DOWN)] {
        let mut here = OutcomeWindow::default();
        let mut there = OutcomeWindow::default();
        here.run(0..10, &[(1, outcome); 9]);
        there.run(5_000..5_010, &[(2, OK)]);
        let mut total = there.summarize(5_009).unwrap();
        total.merge(&here.summarize(9).unwrap());
        assert_eq!(total.judge(u64::MAX), expected);
    }
}

#[test]
fn callers_with_one_session_each_are_not_excused() {
    let mut window = OutcomeWindow::default();
    for caller in 0..1_000 {
        window.record(
            caller,
            if caller % 3 == 0 { OK } else { FAILED },
            caller / 10,
        );
    }
    assert_eq!(window.run(100..101, &[]), DOWN);
    assert!(window.slots.len() <= WINDOW_S as usize && window.failing.len() <= MAX_CALLERS);
}

#[test]
fn silence_is_a_failure_only_where_the_target_used_to_respond() {
    let idle = CallerOutcome::Unanswered { has_sent: false };
    let greeted = CallerOutcome::Answered { has_sent: false };
    for (first, then, expected) in [
        (OK, UNANSWERED, DOWN),
        (greeted, idle, DOWN),
        (OK, idle, None),
        (
            UNANSWERED,
            UNANSWERED,
            Some(StateReason::SessionsUnanswered),
        ),
    ] {
        let mut window = OutcomeWindow::default();
        window.record(1, first, 0);
        assert_eq!(window.run(1_000..1_010, &[(1, then)]), expected);
    }
}

#[test]
fn resets_after_a_response_are_a_warning() {
    let reason = OutcomeWindow::default().run(0..5, &[(1, OK), (1, CallerOutcome::Reset)]);
    assert_eq!(reason, Some(StateReason::SessionsReset));
}

#[test]
fn caller_that_has_never_worked_does_not_outweigh_one_with_a_pool() {
    let mut window = OutcomeWindow::default();
    window.record(2, OK, 0);
    assert_eq!(window.run(5..50, &[(1, FAILED)]), IN_DOUBT);
}

#[test]
fn slow_responses_to_half_closed_sessions_are_not_critical() {
    let mut window = OutcomeWindow::default();
    window.record(1, OK, 0);
    let reason = window.run(1..20, &[(1, CallerOutcome::Unclear)]);
    assert_eq!(reason, Some(StateReason::SessionsUnanswered));
}

#[test]
fn neither_one_crash_nor_ended_failures_add_up_across_gateways() {
    let summarize = |seconds, sessions: &[_]| {
        let mut window = OutcomeWindow::default();
        window.run(seconds, sessions);
        window.summarize(100).unwrap()
    };
    let mut crash = OutcomeSummary::default();
    (0..3).for_each(|_| crash.merge(&summarize(99..100, &[(1, FAILED)])));
    assert_eq!(crash.judge(u64::MAX), None);

    let mut busy = summarize(90..100, &[(1, OK), (1, OK), (1, OK), (1, OK), (1, FAILED)]);
    busy.merge(&summarize(0..5, &[(1, FAILED); 100]));
    assert_eq!(busy.judge(u64::MAX), None);
}

#[test]
fn target_that_is_always_too_slow_is_down() {
    let sessions = [(1, UNANSWERED), (1, CallerOutcome::Late)];
    assert_eq!(OutcomeWindow::default().run(0..10, &sessions), DOWN);
}

#[test]
fn successes_count_after_their_gateways_failures_have_ended() {
    let mut busy = OutcomeWindow::default();
    busy.record(1, FAILED, 0);
    busy.run(0..10, &[(1, OK); 50]);
    let mut quiet = OutcomeWindow::default();
    quiet.run(5..10, &[(1, FAILED)]);
    let mut total = busy.summarize(9).unwrap();
    total.merge(&quiet.summarize(9).unwrap());
    assert_eq!(total.judge(u64::MAX), None);
}
