//! Runs groups of [`CredentialState`] machines against a model of a server, on a simulated clock.

use proptest::prelude::*;

use super::*;

mod rules;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a login takes.
const LATENCY: Duration = Duration::from_millis(2);
const LOGIN: Login = Login {
    route: Route::DEFAULT,
    is_request: false,
};
const REQUEST: Login = Login {
    route: Route::DEFAULT,
    is_request: true,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Password {
    text: &'static str,
    version: Option<u64>,
    lockout: Lockout,
}

impl CredentialValue for Password {
    fn compare(&self, earlier: &Self) -> ValueChange {
        if self == earlier {
            ValueChange::None
        } else if self.lockout != earlier.lockout {
            ValueChange::Unrelated
        } else if self.text == earlier.text {
            ValueChange::SetAgain
        } else {
            ValueChange::Rotated
        }
    }

    fn version(&self) -> Option<u64> {
        self.version
    }

    fn digest(&self) -> u16 {
        self.text.bytes().map(u16::from).sum()
    }

    fn lockout(&self) -> Lockout {
        self.lockout
    }
}

/// A group of agents and their server.
#[derive(Debug)]
struct Site {
    agents: Vec<CredentialState<Password>>,
    /// Agents hear each other if they are on the same side.
    sides: Vec<usize>,
    secret: Password,
    /// What the server accepts. It is `None` during an outage of its directory.
    password: Option<&'static str>,
    rejected_agents: Vec<usize>,
    rejected_routes: Vec<Route>,
    now: Moment,
    /// When the server has rejected logins, apart from those that were in flight with another.
    failures: Vec<Moment>,
    next_id: u64,
}

impl Site {
    /// Creates a site whose agents have never logged in.
    fn new(agents: usize, lockout: Lockout) -> Self {
        let secret = Password {
            text: "right",
            version: Some(1),
            lockout,
        };
        let mut site = Self {
            agents: vec![CredentialState::default(); agents],
            sides: vec![0; agents],
            secret,
            password: Some("right"),
            rejected_agents: Vec::new(),
            rejected_routes: Vec::new(),
            now: Moment::EARLIEST + MINUTE * 1_000_000,
            failures: Vec::new(),
            next_id: 0,
        };
        site.set_secret("right");
        site
    }

    fn working(agents: usize) -> Self {
        Self::working_with(agents, Lockout::DEFAULT)
    }

    fn working_with(agents: usize, lockout: Lockout) -> Self {
        let mut site = Self::new(agents, lockout);
        assert_eq!(site.check_all(), agents);
        site.now = site.now + CHECK_INTERVAL;
        site
    }

    fn set_secret(&mut self, text: &'static str) {
        self.secret.text = text;
        self.secret.version = self.secret.version.map(|version| version + 1);
        for agent in &mut self.agents {
            agent.observe(self.secret);
        }
    }

    fn restart(&mut self, agent: usize) {
        let json = serde_json::to_vec(&self.agents[agent]).unwrap();
        let mut state: CredentialState<Password> = serde_json::from_slice(&json).unwrap();
        state.resume(self.now, self.now);
        state.observe(self.secret);
        self.agents[agent] = state;
    }

    fn exchange(&mut self, agent: usize) {
        for peer in 0..self.agents.len() {
            if peer == agent || self.sides[peer] != self.sides[agent] {
                continue;
            }
            for (from, to) in [(agent, peer), (peer, agent)] {
                self.agents[from].count_slow_requests(self.now);
                let report = self.agents[from].report(self.now);
                let id = AgentId::from_random(from as u64 + 1);
                self.agents[to].merge(id, report, LATENCY / 4, self.now);
            }
        }
    }

    /// Follows the calling contract up to the start of an attempt.
    fn begin(&mut self, agent: usize, login: Login) -> Option<Attempt<Password>> {
        self.now = self.now + LATENCY;
        if self.agents[agent].decide(login, self.now) != Decision::Send {
            self.agents[agent].count_slow_requests(self.now);
            self.agents[agent].claim(login.route, 0, self.now);
            self.agents[agent].release_claim(0);
            self.exchange(agent);
        }

        let state = &mut self.agents[agent];
        if matches!(state.decide(login, self.now), Decision::Suspended { .. }) {
            return None;
        }
        Some(state.start(login, || unreachable!(), true, self.now))
    }

    fn accepts(&self, agent: usize, attempt: &Attempt<Password>) -> bool {
        self.password == Some(attempt.value.text)
            && !self.rejected_agents.contains(&agent)
            && !self.rejected_routes.contains(&attempt.login.route)
    }

    fn answer(&mut self, agent: usize, attempt: &Attempt<Password>, is_accepted: bool) {
        self.now = self.now + LATENCY;
        self.next_id += 1;
        let kind = if attempt.login.is_request {
            FailureKind::Request
        } else {
            FailureKind::Login
        };
        let outcome = if is_accepted {
            Outcome::Accepted
        } else {
            Outcome::Failed(kind, "no".to_owned())
        };
        self.agents[agent].record(attempt, outcome, self.now, self.next_id);
    }

    /// Completes an attempt, with the other value if need be. Returns whether it has succeeded.
    fn finish(&mut self, agent: usize, first: &Attempt<Password>, is_counted: bool) -> bool {
        let mut is_accepted = self.accepts(agent, first);
        self.answer(agent, first, is_accepted);
        if !is_accepted && is_counted {
            self.failures.push(self.now);
        }

        if !is_accepted && let Some(second) = self.agents[agent].fall_back(first, self.now) {
            is_accepted = self.accepts(agent, &second);
            self.answer(agent, &second, is_accepted);
            if !is_accepted {
                self.failures.push(self.now);
            }
        }

        if !is_accepted || first.trial.is_some() {
            self.exchange(agent);
        }
        is_accepted
    }

    fn log_in(&mut self, agent: usize, login: Login) -> bool {
        match self.begin(agent, login) {
            Some(attempt) => self.finish(agent, &attempt, true),
            None => false,
        }
    }

    /// Sends a request that the application forbids whatever the password.
    fn send_forbidden_request(&mut self, agent: usize) {
        if let Some(attempt) = self.begin(agent, REQUEST) {
            self.answer(agent, &attempt, false);
            self.exchange(agent);
        }
    }

    /// Logs in on each agent in turn, and returns how many have succeeded.
    fn check_all(&mut self) -> usize {
        (0..self.agents.len())
            .filter(|agent| self.log_in(*agent, LOGIN))
            .count()
    }

    /// Has a login in flight on every agent at once.
    fn log_in_at_once(&mut self) {
        let attempts: Vec<_> = (0..self.agents.len())
            .map(|agent| self.begin(agent, LOGIN).unwrap())
            .collect();
        for (agent, attempt) in attempts.iter().enumerate() {
            self.finish(agent, attempt, agent == 0);
        }
    }

    /// Runs health checks, which are also due when a pause ends. Returns the time of the first
    /// success, if one comes within `limit`.
    fn run_until_success(&mut self, limit: Duration) -> Option<Moment> {
        let end = self.now + limit;
        while self.now < end {
            if self.check_all() > 0 {
                return Some(self.now);
            }

            let mut next = end.min(self.now + CHECK_INTERVAL);
            for agent in &self.agents {
                if let Decision::Suspended { until } = agent.decide(LOGIN, self.now) {
                    next = next.min(until);
                }
            }
            self.now = self.now.max(next);
        }
        None
    }

    /// Rejects the right password for `outage`. `first_logins` are the agents that sessions use as
    /// it begins. Returns how long logins still fail after its end.
    fn recovery_time(&mut self, outage: Duration, first_logins: &[usize]) -> Duration {
        let repaired_at = self.now + outage;
        self.password = None;
        for agent in first_logins {
            self.log_in(agent % self.agents.len(), LOGIN);
        }
        assert_eq!(self.run_until_success(repaired_at.since(self.now)), None);

        self.password = Some("right");
        let recovered_at = self.run_until_success(MINUTE * 32).expect("no recovery");
        recovered_at.since(repaired_at)
    }

    /// Returns the most failures that the server has seen without a gap of over 30 minutes.
    fn longest_burst(&self) -> usize {
        let bursts = self.failures.chunk_by(|a, b| b.since(*a) <= MINUTE * 30);
        bursts.map(<[_]>::len).max().unwrap_or_default()
    }

    /// Returns the whole seconds between the server's failures.
    fn gaps(&self) -> Vec<u64> {
        let pairs = self.failures.windows(2);
        pairs.map(|pair| pair[1].since(pair[0]).as_secs()).collect()
    }

    fn is_suspended(&self, agent: usize, login: Login) -> bool {
        let decision = self.agents[agent].decide(login, self.now);
        matches!(decision, Decision::Suspended { .. })
    }
}

fn on_route(name: &str) -> Login {
    Login {
        route: Route::named(name),
        is_request: false,
    }
}

/// The agents that get the first sessions of an outage. There are enough to use up every initial
/// attempt at once.
fn first_logins() -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(0..7_usize, 3..12)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn outage_is_in_proportion_and_no_longer_with_more_agents(
        agents in 1..=7_usize,
        outage_s in prop_oneof![1..=12_u32, 13..=300_u32, 301..=1_500_u32],
        first_logins in first_logins(),
        is_concurrent: bool,
    ) {
        let outage = SECOND * outage_s;
        let alone = Site::working(1).recovery_time(outage, &first_logins);

        let mut site = Site::working(agents);
        if is_concurrent {
            site.password = None;
            site.log_in_at_once();
        }
        let together = site.recovery_time(outage, &first_logins);

        // An outage that ends just as an attempt is due can go either way.
        let is_close_call = [15, 75, 375, 1_275].iter().any(|due| outage_s.abs_diff(*due) <= 1);
        prop_assert!(is_close_call || together <= alone + SECOND, "{together:?} > {alone:?}");
        prop_assert!(outage_s > 12 || together <= SECOND * 20, "{together:?}");
        prop_assert!(outage_s != 300 || together <= MINUTE * 2, "{together:?}");
        prop_assert!(site.longest_burst() <= 7, "{:?}", site.gaps());

        site.now = site.now + SECOND;
        prop_assert_eq!(site.check_all(), agents);
    }

    #[test]
    fn wrong_password_stays_within_the_limit_across_restarts(
        agents in 1..=7_usize,
        max_failures in 1..=MAX_FAILED_LOGINS,
        events in prop::collection::vec((0..7_usize, 0..3_u8, 0..240_u32), 40),
    ) {
        let routes = [LOGIN, on_route("reports")];
        let mut site = Site::working_with(agents, Lockout::Account { max_failures });
        for agent in 0..agents {
            prop_assert!(site.log_in(agent, routes[1]));
        }

        site.now = site.now + SECOND;
        site.password = Some("changed");
        for (agent, action, wait_s) in events {
            let agent = agent % agents;
            match routes.get(usize::from(action)) {
                Some(login) => _ = site.log_in(agent, *login),
                None => site.restart(agent),
            }
            // Most events come in bursts.
            site.run_until_success(SECOND * wait_s.saturating_sub(120));
        }
        prop_assert!(site.longest_burst() <= usize::from(max_failures), "{:?}", site.gaps());
    }

    #[test]
    fn each_side_of_a_partition_adds_its_own_count_and_no_delay(
        sides in prop::collection::vec(0..3_usize, 2..=7),
        heal_after_s in 1..300_u32,
    ) {
        let mut site = Site::working(sides.len());
        let side_count = (0..3).filter(|side| sides.contains(side)).count();
        site.sides.clone_from(&sides);
        site.password = None;
        site.run_until_success(MINUTE * 45);
        prop_assert!(site.longest_burst() > 7 * (side_count - 1), "{:?}", site.gaps());
        prop_assert!(site.failures.len() <= 7 * side_count, "{:?}", site.gaps());

        let mut site = Site::working(sides.len());
        site.sides = sides;
        site.password = None;
        site.run_until_success(SECOND * heal_after_s);
        site.sides.fill(0);
        let delay = site.recovery_time(SECOND * (300 - heal_after_s), &[]);
        prop_assert!(delay <= MINUTE * 2, "{delay:?}");
    }
}

#[test]
fn password_that_has_worked_follows_the_schedule() {
    for agents in [1, 3, 5] {
        let mut site = Site::working(agents);
        site.password = None;
        (0..9).for_each(|turn| _ = site.log_in(turn % agents, LOGIN));
        site.run_until_success(MINUTE * 90);

        // An agent that has not failed yet goes a second early.
        let expected = [0, 0, 15, 60, 300, 900, 1_860, 1_860];
        let gaps = site.gaps();
        assert_eq!(gaps.len(), expected.len(), "{gaps:?}");
        for (gap, expected) in gaps.iter().zip(expected) {
            assert!(*gap == expected || gap + 1 == expected, "{gaps:?}");
        }
    }
}

#[test]
fn five_minute_outage_ends_within_two_more_with_health_checks_alone() {
    for agents in [1, 3, 5] {
        let delay = Site::working(agents).recovery_time(MINUTE * 5, &[]);
        assert!(delay <= MINUTE * 2, "{agents} agents: {delay:?}");
    }
}

#[test]
fn password_that_has_never_worked_gets_two_attempts_and_then_one_an_hour() {
    for agents in [1, 3, 5] {
        let mut site = Site::new(agents, Lockout::DEFAULT);
        site.password = Some("other");
        site.run_until_success(MINUTE * 125);

        let minutes: Vec<_> = site.gaps().iter().map(|gap| (gap + 1) / 60).collect();
        assert_eq!(minutes, [0, 60, 60], "{agents} agents");
    }
}

#[test]
fn password_still_counts_as_working_after_a_restart_and_on_a_new_agent() {
    let mut site = Site::working(2);
    site.restart(0);
    site.agents[1] = CredentialState::default();
    site.agents[1].observe(site.secret);
    assert!(site.recovery_time(SECOND * 12, &[1, 1, 1, 0]) <= SECOND * 20);
}

#[test]
fn clock_that_has_gone_back_does_not_lengthen_a_pause() {
    let mut site = Site::working(1);
    site.password = None;
    (0..3).for_each(|_| _ = site.log_in(0, LOGIN));

    let stored_at = site.now;
    site.now = site.now - MINUTE * 100_000;
    site.agents[0].resume(stored_at, site.now);
    assert!(site.is_suspended(0, LOGIN));
    assert!(site.recovery_time(SECOND, &[]) <= SECOND * 20);
}

#[test]
fn account_without_a_lockout_is_never_suspended() {
    let mut site = Site::working_with(3, Lockout::None);
    assert!(site.recovery_time(MINUTE, &[0; 50]) < SECOND);
}

#[test]
fn rejection_of_one_agent_pauses_only_that_agent() {
    for has_worked in [true, false] {
        let mut site = Site::new(3, Lockout::DEFAULT);
        if has_worked {
            site.check_all();
        }

        site.rejected_agents = vec![0];
        for _ in 0..6 * 20 {
            (0..5).for_each(|_| assert!(!site.log_in(0, LOGIN)));
            assert_eq!(site.check_all(), 2);
            site.now = site.now + CHECK_INTERVAL;
        }
        assert!(site.failures.len() <= 7, "{:?}", site.gaps());

        site.rejected_agents.clear();
        site.now = site.now + MINUTE * 31;
        assert_eq!(site.check_all(), 3);
    }
}

#[test]
fn agents_and_routes_that_join_a_long_outage_late_stay_within_the_limit() {
    let routes = [LOGIN, on_route("reports")];
    let mut site = Site::working(2);
    (0..2).for_each(|agent| assert!(site.log_in(agent, routes[1])));

    site.password = None;
    for _ in 0..25 * 60 {
        site.log_in(0, LOGIN);
        site.now = site.now + SECOND;
    }
    for login in routes {
        (0..2).for_each(|agent| assert!(!site.log_in(agent, login)));
    }
    assert_eq!(site.longest_burst(), 7);
}

#[test]
fn two_rejected_agents_hold_up_the_others_for_one_pause_at_most() {
    let mut site = Site::working(5);
    site.rejected_agents = vec![0, 1];
    (0..6).for_each(|turn| _ = site.log_in(turn % 2, LOGIN));
    assert!(site.run_until_success(SECOND * 15).is_some());

    for _ in 0..6 * 20 {
        site.now = site.now + CHECK_INTERVAL;
        (0..6).for_each(|turn| _ = site.log_in(turn % 2, LOGIN));
        assert_eq!(site.check_all(), 3);
    }
}

#[test]
fn rejected_route_pauses_only_that_route() {
    for has_worked in [true, false] {
        let mut site = Site::working(3);
        let payroll = on_route("payroll");
        if has_worked {
            (0..3).for_each(|agent| assert!(site.log_in(agent, payroll)));
        }

        site.rejected_routes = vec![payroll.route];
        for _ in 0..30 {
            (0..9).for_each(|turn| assert!(!site.log_in(turn % 3, payroll)));
            assert_eq!(site.check_all(), 3);
            site.now = site.now + CHECK_INTERVAL;
        }
    }
}

#[test]
fn made_up_routes_neither_pause_the_others_nor_get_more_attempts() {
    let logins: Vec<_> = (0..100).map(|n| on_route(&n.to_string())).collect();
    let mut site = Site::working(3);
    site.rejected_routes = logins.iter().map(|login| login.route).collect();
    for (turn, login) in logins.iter().enumerate() {
        site.log_in(turn % 3, *login);
    }
    assert!(site.failures.len() <= 3, "{}", site.failures.len());
    assert_eq!(site.check_all(), 3);
}

#[test]
fn requests_that_fail_now_and_then_pause_nothing() {
    for agents in [1, 3, 5] {
        let mut site = Site::working(agents);
        for turn in 0..21 {
            site.now = site.now + SECOND / 10;
            if turn % 3 == 0 {
                site.send_forbidden_request(turn % agents);
            } else {
                assert!(site.log_in(turn % agents, REQUEST), "{agents}: {turn}");
            }
        }
    }
}

#[test]
fn quick_rejections_between_slow_successes_pause_nothing() {
    for agents in [1, 3, 5] {
        for (success_turns, rejection_turns) in [(3, 0), (12, 0), (100, 0), (12, 12)] {
            let mut site = Site::working(agents);
            let mut in_flight = Vec::new();
            for turn in 0..200 {
                site.now = site.now + SECOND / 10;
                let agent = (turn + turn / 7) % agents;
                let attempt = site.begin(agent, REQUEST);
                let attempt = attempt.unwrap_or_else(|| panic!("{agents} {success_turns} {turn}"));
                let is_accepted = turn % 3 != 0;
                let turns = if is_accepted {
                    success_turns
                } else {
                    rejection_turns
                };
                in_flight.push((turn + turns, agent, attempt, is_accepted));

                for (_, agent, attempt, is_accepted) in in_flight.extract_if(.., |it| it.0 == turn)
                {
                    site.answer(agent, &attempt, is_accepted);
                    if !is_accepted {
                        site.exchange(agent);
                    }
                }
            }
        }
    }
}

#[test]
fn overlapping_requests_with_a_wrong_password_stop_after_three_answers() {
    for rejection_turns in [0, 5, 30] {
        let mut site = Site::working(1);
        let mut in_flight = Vec::new();
        let mut sent = 0;
        for turn in 0..100 {
            site.now = site.now + SECOND / 10;
            if let Some(attempt) = site.begin(0, REQUEST) {
                sent += 1;
                in_flight.push((turn + rejection_turns, attempt));
            }
            for (_, attempt) in in_flight.extract_if(.., |it| it.0 == turn) {
                site.answer(0, &attempt, false);
            }
        }
        assert_eq!(sent, 3 + rejection_turns);
    }
}

#[test]
fn public_url_does_not_overrule_a_failed_check() {
    let mut site = Site::working(1);
    site.password = None;
    site.log_in(0, LOGIN);
    for _ in 0..20 {
        if let Some(public) = site.begin(0, REQUEST) {
            site.answer(0, &public, true);
        }
        site.log_in(0, REQUEST);
    }
    assert_eq!(site.failures.len(), 3);

    // Should the check be removed, the request that ends the pause decides instead.
    site.password = Some("right");
    site.now = site.now + SECOND * 15;
    assert!(site.log_in(0, REQUEST));
    assert!(!site.agents[0].is_suspect());
}

#[test]
fn outage_during_a_rotation_is_as_short_as_any() {
    for agents in [1, 3, 5] {
        for (outage, limit) in [(SECOND * 12, SECOND * 20), (MINUTE * 5, MINUTE * 2)] {
            let mut site = Site::working(agents);
            site.set_secret("new");
            site.check_all();
            let delay = site.recovery_time(outage, &[0, 1, 2]);
            assert!(delay <= limit, "{agents} agents: {delay:?}");
        }
    }
}

#[test]
fn many_routes_do_not_evict_the_failures() {
    let logins: Vec<_> = (0..40).map(|n| on_route(&n.to_string())).collect();
    let mut site = Site::working(1);
    assert!(logins.iter().all(|login| site.log_in(0, *login)));

    site.password = None;
    assert!(!logins.iter().any(|login| site.log_in(0, *login)));
    // The first two routes have been forgotten, so their failures say nothing about the others.
    assert_eq!(site.failures.len(), 4);
}

#[test]
fn check_decides_after_three_failed_requests() {
    for agents in [1, 3, 5] {
        for is_password_right in [true, false] {
            let mut site = Site::working(agents);
            if !is_password_right {
                site.password = None;
            }
            for turn in 0..3 {
                assert!(!site.agents[0].awaits_check(LOGIN.route, site.now));
                site.send_forbidden_request(turn % agents);
                site.failures.push(site.now);
            }
            assert!(site.agents[0].awaits_check(LOGIN.route, site.now));

            assert_eq!(site.log_in(0, LOGIN), is_password_right);
            assert_eq!(site.is_suspended(0, REQUEST), !is_password_right);
            site.run_until_success(MINUTE * 60);
            assert!(site.longest_burst() <= 7, "{:?}", site.gaps());
        }
    }
}

#[test]
fn operator_gets_one_attempt_for_the_group_which_does_not_lengthen_the_pause() {
    let mut site = Site::working(5);
    site.password = None;
    site.run_until_success(MINUTE * 2);
    let before = site.failures.len();
    let decision = site.agents[0].decide(LOGIN, site.now);

    let test = |site: &mut Site, id| {
        for agent in &mut site.agents {
            assert!(agent.request_attempt(id, site.now));
        }
        site.check_all()
    };
    for id in 1..=3 {
        assert_eq!(test(&mut site, id), 0);
    }
    assert_eq!(site.failures.len(), before + 3);
    assert_eq!(site.agents[0].decide(LOGIN, site.now), decision);

    site.password = Some("right");
    assert_eq!(test(&mut site, 4), 5);
    assert!(!site.agents[0].request_attempt(5, site.now));
}

#[test]
fn changed_secret_is_tried_at_once_and_a_typo_only_twice() {
    for version in [Some(1), None] {
        let mut site = Site::new(3, Lockout::DEFAULT);
        site.secret.version = version;
        site.set_secret("right");
        site.check_all();
        site.password = Some("changed");
        site.run_until_success(MINUTE * 25);

        site.failures.clear();
        site.set_secret("typo");
        site.run_until_success(MINUTE * 55);
        // Agents cannot tell that their local values are the same, so each tries its own.
        assert_eq!(site.failures.len(), if version.is_some() { 2 } else { 3 });

        site.set_secret("changed");
        assert_eq!(site.check_all(), 3);
    }
}

#[test]
fn setting_the_same_password_again_during_an_outage_keeps_the_short_pauses() {
    let mut site = Site::working(3);
    site.password = None;
    site.check_all();
    site.set_secret("right");
    assert!(site.recovery_time(SECOND * 12, &[0, 1, 2]) <= SECOND * 20);
}

#[test]
fn rotation_fails_no_login_if_the_secret_changes_first() {
    let values = ["right", "b", "c"];
    for agents in [1, 3] {
        for mut sequence in 0..4_usize.pow(4) {
            let mut site = Site::working(agents);
            for _ in 0..4 {
                match values.get(sequence % 4) {
                    Some(value) => site.set_secret(value),
                    None => site.password = Some(site.secret.text),
                }
                sequence /= 4;

                site.failures.clear();
                for _ in 0..2 {
                    assert_eq!(site.check_all(), agents, "{site:?}");
                }
                assert!(site.failures.len() <= agents);
            }
        }
    }
}

#[test]
fn rotation_survives_logins_in_flight_on_every_agent() {
    let mut site = Site::working(5);
    site.set_secret("new");
    assert_eq!(site.check_all(), 5);

    site.password = Some("new");
    let attempts: Vec<_> = (0..5).map(|it| site.begin(it, LOGIN).unwrap()).collect();
    for (agent, attempt) in attempts.iter().enumerate() {
        site.answer(agent, attempt, false);
        site.exchange(agent);
    }
    for (agent, attempt) in attempts.iter().enumerate() {
        let other = site.agents[agent].fall_back(attempt, site.now);
        assert_eq!(other.unwrap().value.text, "new");
    }
}

#[test]
fn both_values_share_one_count() {
    for agents in [1, 3, 5] {
        let mut site = Site::working(agents);
        site.set_secret("typo");
        site.password = Some("changed");
        site.run_until_success(MINUTE * 60);
        assert!(site.longest_burst() <= 7, "{:?}", site.gaps());
    }
}

#[test]
fn previous_value_is_kept_for_a_while_after_a_request_has_succeeded() {
    for (wait, is_kept) in [(MINUTE, true), (MINUTE * 5, false)] {
        let mut site = Site::working(1);
        site.set_secret("new");
        // This URL needs no password.
        let attempt = site.begin(0, REQUEST).unwrap();
        site.answer(0, &attempt, true);

        site.now = site.now + wait;
        assert_eq!(site.log_in(0, REQUEST), is_kept);
    }
}

#[test]
fn deleted_secret_is_no_fallback_for_a_later_one() {
    let mut site = Site::working(1);
    site.agents[0].forget_values();
    site.set_secret("new");
    assert_eq!(site.check_all(), 0);
}

#[test]
fn success_that_is_reported_late_does_not_cancel_later_failures() {
    let mut site = Site::working(2);
    site.log_in(1, LOGIN);
    let report = site.agents[1].report(site.now);

    site.password = None;
    (0..2).for_each(|_| _ = site.log_in(0, LOGIN));
    site.now = site.now + SECOND / 4;
    let other_peer = AgentId::from_random(9);
    site.agents[0].merge(other_peer, report, SECOND / 2, site.now);
    assert!(site.is_suspended(0, LOGIN));
}

#[test]
fn simultaneous_claims_have_one_winner_and_expire() {
    let mut site = Site::working(3);
    let now = site.now;
    assert!(site.agents[0].claim(LOGIN.route, 9, now));
    assert!(site.agents[1].claim(LOGIN.route, 4, now));
    site.exchange(0);

    assert!(site.agents[0].is_outbid(9, now));
    assert!(!site.agents[1].is_outbid(4, now));
    assert!(!site.agents[2].claim(LOGIN.route, 1, now));
    assert!(site.agents[2].claim(LOGIN.route, 1, now + CLAIM_TTL));
}

#[test]
fn month_of_aborted_handshakes_stays_below_the_limit_of_mysql() {
    const MAX_CONNECT_ERRORS: usize = 100;
    for (kind, agents_on_host) in [(FailureKind::Incompatible, 5), (FailureKind::Abandoned, 3)] {
        let mut site = Site::working_with(1, Lockout::Host);
        let end = site.now + MINUTE * 60 * 24 * 31;
        let mut aborted = 0;
        while site.now < end {
            match site.begin(0, LOGIN) {
                Some(attempt) => {
                    aborted += 1;
                    let outcome = Outcome::Failed(kind, "wrong pin".to_owned());
                    site.agents[0].record(&attempt, outcome, site.now + LATENCY / 2, 0);
                    site.restart(0);
                }
                None => site.now = site.now + MINUTE,
            }
        }
        assert!(aborted > 10 && aborted * agents_on_host < MAX_CONNECT_ERRORS);
    }
}

#[test]
fn one_broken_handshake_pauses_nothing() {
    let mut site = Site::working_with(1, Lockout::Host);
    let attempt = site.begin(0, LOGIN).unwrap();
    let outcome = Outcome::Failed(FailureKind::Abandoned, "reset".to_owned());
    site.agents[0].record(&attempt, outcome, site.now + LATENCY / 2, 0);
    assert!(site.log_in(0, LOGIN));
}
