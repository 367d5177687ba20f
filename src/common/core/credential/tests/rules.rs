//! Single decisions, at the edges that the long runs pass over.

use super::*;

const INITIAL: Decision = Decision::Trial(Trial::Initial);
const PEER: AgentId = AgentId::from_random(9);

impl Site {
    /// Returns the first agent's decisions about a login and about a request.
    fn decisions(&self) -> [Decision; 2] {
        [LOGIN, REQUEST].map(|login| self.agents[0].decide(login, self.now))
    }

    fn reject(&mut self, agent: usize, login: Login) {
        let attempt = self.begin(agent, login).unwrap();
        self.answer(agent, &attempt, false);
        self.exchange(agent);
    }

    fn failure_count(&self) -> usize {
        self.agents[0].history().failure_count()
    }
}

#[test]
fn requests_take_turns_only_until_the_credential_has_worked_in_this_process() {
    let mut site = Site::new(1, Lockout::DEFAULT);
    let attempt = site.begin(0, REQUEST).unwrap();
    site.agents[0].record(&attempt, Outcome::Inconclusive, site.now, 0);
    site.reject(0, REQUEST);
    assert_eq!(site.decisions(), [INITIAL, INITIAL]);

    assert!(site.log_in(0, LOGIN));
    assert_eq!(site.decisions(), [Decision::Send, Decision::Send]);

    site.reject(0, REQUEST);
    assert_eq!(site.decisions(), [INITIAL, Decision::Send]);

    site.restart(0);
    assert_eq!(site.decisions(), [INITIAL, INITIAL]);
}

#[test]
fn rejected_new_value_is_retried_after_an_hour_by_an_attempt_that_can_be_repeated() {
    let mut site = Site::working(1);
    site.set_secret("new");
    site.reject(0, LOGIN);
    let due_at = site.now + MINUTE * 60;
    assert!(site.log_in(0, LOGIN));
    assert_eq!(site.decisions(), [Decision::Send, Decision::Send]);

    site.now = due_at;
    assert_eq!(site.decisions(), [INITIAL, INITIAL]);
    for (can_repeat, expected) in [(false, "right"), (true, "new")] {
        let attempt = site.agents[0].start(LOGIN, || unreachable!(), can_repeat, site.now);
        assert_eq!(attempt.value.text, expected);
    }
}

#[test]
fn value_that_was_failing_is_no_fallback_and_its_late_failure_is_ignored() {
    let mut site = Site::working(1);
    let slow = site.begin(0, REQUEST).unwrap();
    for _ in 0..3 {
        site.reject(0, LOGIN);
    }

    site.set_secret("new");
    site.answer(0, &slow, false);

    assert!(!site.agents[0].is_rotating());
    assert_eq!(site.failure_count(), 0);
}

#[test]
fn pause_ends_on_time_or_when_a_local_secret_has_changed_during_a_restart() {
    let mut site = Site::new(1, Lockout::DEFAULT);
    site.secret.version = None;
    site.set_secret("typo");
    site.reject(0, LOGIN);
    site.reject(0, LOGIN);
    site.restart(0);

    let Decision::Suspended { until } = site.decisions()[0] else {
        panic!("{site:?}");
    };
    assert_eq!(
        site.agents[0].decide(LOGIN, until),
        Decision::Trial(Trial::Scheduled)
    );

    site.secret.text = "right";
    site.restart(0);
    assert_eq!(site.decisions()[0], INITIAL);
}

#[test]
fn one_failure_on_each_agent_allows_no_early_attempt_without_a_rotation() {
    let mut site = Site::working_with(2, Lockout::Account { max_failures: 2 });
    site.reject(0, LOGIN);
    site.reject(1, LOGIN);
    assert!(site.is_suspended(0, LOGIN));
}

#[test]
fn check_goes_ahead_of_paused_requests_if_the_limit_leaves_an_attempt_for_it() {
    for (max_failures, awaits_check) in [(2, false), (3, true)] {
        let mut site = Site::working_with(1, Lockout::Account { max_failures });
        for _ in 0..2 {
            assert!(!site.agents[0].awaits_check(Route::DEFAULT, site.now));
            site.reject(0, REQUEST);
        }
        assert_eq!(
            site.agents[0].awaits_check(Route::DEFAULT, site.now),
            awaits_check
        );
    }
}

#[test]
fn concurrent_logins_are_one_failure_but_concurrent_requests_are_two() {
    for (login, count) in [(LOGIN, 1), (REQUEST, 2)] {
        let mut site = Site::working(1);
        let attempts = [site.begin(0, login), site.begin(0, login)];
        assert_eq!(site.agents[0].in_flight.is_empty(), !login.is_request);

        for attempt in attempts {
            site.answer(0, &attempt.unwrap(), false);
        }
        assert_eq!(site.failure_count(), count);

        // This one starts in the same microsecond in which the last one has ended.
        let next = site.agents[0].start(login, || unreachable!(), true, site.now);
        site.answer(0, &next, false);
        assert_eq!(site.failure_count(), count + 1);
    }
}

#[test]
fn agent_is_singled_out_by_failing_between_the_successes_of_another() {
    for (login, has_worked, needed) in [
        (LOGIN, true, 2),
        (REQUEST, false, 2),
        (REQUEST, true, MAX_UNLUCKY_REQUESTS),
    ] {
        let mut site = Site::new(2, Lockout::DEFAULT);
        if has_worked {
            site.check_all();
        }

        for count in 1..=needed {
            assert!(site.log_in(1, LOGIN));
            site.exchange(1);
            site.reject(0, login);

            let is_singled_out = site.agents[0].own.routes[&login.route].is_singled_out;
            assert_eq!(is_singled_out, count == needed, "{login:?} {count}");
        }
    }
}

#[test]
fn slow_request_counts_as_a_success_unless_a_login_has_failed() {
    for (first, wait_ms, count) in [(REQUEST, 40, 2), (REQUEST, 60, 0), (LOGIN, 60, 2)] {
        let mut site = Site::working(1);
        site.reject(0, first);
        site.reject(0, REQUEST);
        site.begin(0, REQUEST).unwrap();

        site.agents[0].count_slow_requests(site.now + Duration::from_millis(wait_ms));
        assert_eq!(site.failure_count(), count, "{first:?} {wait_ms}");
    }
}

#[test]
fn request_for_an_attempt_is_not_saved_for_a_later_pause() {
    let mut site = Site::working(1);
    assert!(!site.agents[0].request_attempt(7, site.now));
    assert_eq!(site.agents[0].requested, None);
}

#[test]
fn state_tells_what_the_server_has_answered() {
    let mut site = Site::new(1, Lockout::DEFAULT);
    let state = &site.agents[0];
    assert!(state.is_suspect() && !state.has_worked() && !state.has_record());

    let before = site.now;
    site.check_all();
    let state = &site.agents[0];
    assert!(!state.is_suspect() && state.has_record());
    assert!(state.was_answered_since(before) && !state.was_answered_since(site.now));

    site.reject(0, LOGIN);
    assert!(site.agents[0].is_suspect());
    assert_eq!(
        site.agents[0].last_failure(Route::DEFAULT).unwrap().message,
        "no"
    );
}

#[test]
fn claim_lasts_until_its_holder_releases_it_or_it_expires() {
    let Site {
        mut agents, now, ..
    } = Site::working(2);
    assert!(agents[0].claim(Route::DEFAULT, 5, now));
    let report = agents[0].report(now);
    agents[1].merge(PEER, report, Duration::ZERO, now);

    assert!(agents[1].is_outbid(6, now));
    assert!(!agents[1].is_outbid(5, now) && !agents[1].is_outbid(6, now + CLAIM_TTL));

    agents[0].release_claim(6);
    assert!(agents[0].is_claimed(now));
    agents[0].release_claim(5);
    assert!(!agents[0].is_claimed(now));
}

#[test]
fn overtaken_report_is_ignored_but_one_from_a_new_process_is_not() {
    let mut site = Site::working(1);
    let unaware = site.agents[0].clone();
    site.reject(0, LOGIN);

    let now = site.now;
    for (created_at, received_at, is_merged) in [
        (now - SECOND, now + SECOND, false),
        (now, now, true),
        (now - SECOND, now + CLAIM_TTL, true),
    ] {
        let mut state = unaware.clone();
        assert!(state.merge(PEER, site.agents[0].report(now), Duration::ZERO, now));

        let has_changed = state.merge(
            PEER,
            unaware.report(created_at),
            Duration::ZERO,
            received_at,
        );
        assert_eq!(has_changed, is_merged);
    }
}

#[test]
fn number_of_peers_is_limited() {
    let Site {
        mut agents, now, ..
    } = Site::working(1);
    for number in 1..100 {
        let report = agents[0].report(now);
        agents[0].merge(AgentId::from_random(number), report, Duration::ZERO, now);
    }
    assert_eq!(agents[0].peers.len(), MAX_PEERS);
}
