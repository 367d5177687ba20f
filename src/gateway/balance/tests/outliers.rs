//! Outlier detection, with simulated callers and targets on a fake clock.

use super::*;

const RATE: u32 = 15;
const USUAL: Duration = Duration::from_millis(100);
const CALLER_TIMEOUT: Duration = Duration::from_secs(10);
const POLICIES: [Policy; 5] = [
    Policy::P2c,
    Policy::RoundRobin,
    Policy::LeastSessions,
    Policy::Sticky,
    Policy::ActiveStandby,
];

/// What the target does with one session.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Reply {
    After(Duration),
    Fault(PathFault),
    Never,
}

/// What a simulated target can decide by.
struct Session {
    member: u64,
    number: u32,
    second: u32,
    caller: u64,
    /// Uniform below 100, and independent of the member.
    percentile: u64,
}

/// Three members that serve [`RATE`] sessions a second from 20 callers.
struct Traffic {
    fixture: Fixture,
    policy: Policy,
    seed: u64,
    sessions: u32,
    /// The responses that are on their way, and the end of each open session.
    responses: Vec<(Instant, RoutedSession, Response)>,
    open: Vec<(Instant, AgentId)>,
    errors: u32,
    served_by: [u32; 3],
    ejections: Vec<(AgentId, OutlierEvidence)>,
}

impl Traffic {
    fn new(policy: Policy, seed: u64) -> Self {
        let mut fixture = Fixture::with_members(3);
        fixture.random = seed << 32;
        let (responses, open, ejections) = Default::default();
        Self {
            fixture,
            policy,
            seed,
            sessions: 0,
            responses,
            open,
            errors: 0,
            served_by: [0; 3],
            ejections,
        }
    }

    fn warmed_up(policy: Policy, seed: u64) -> Self {
        let mut traffic = Self::new(policy, seed);
        traffic.run(10, |_| Reply::After(USUAL));
        traffic
    }

    /// Runs for `seconds`, and counts errors and sessions from zero.
    fn run(&mut self, seconds: u32, target: impl Fn(&Session) -> Reply) {
        self.errors = 0;
        self.served_by = [0; 3];
        for step in 0..seconds * RATE {
            self.fixture.now += Duration::from_secs(1) / RATE;
            self.deliver_responses();
            self.start_session(step / RATE, &target);
        }
    }

    fn deliver_responses(&mut self) {
        let now = self.fixture.now;
        self.open.retain(|(end, _)| *end > now);
        for (_, session, response) in self.responses.extract_if(.., |(at, ..)| *at <= now) {
            self.ejections.extend(
                self.fixture
                    .balancer
                    .record_response(&session, response, now),
            );
        }
    }

    fn start_session(&mut self, second: u32, target: impl Fn(&Session) -> Reply) {
        self.sessions += 1;
        let draw = random::splitmix64(!(self.seed << 32 | u64::from(self.sessions)));
        let caller = (draw >> 32) % 20;
        self.fixture.caller = caller;
        let candidates = [1, 2, 3].map(|number| {
            let in_flight = self
                .open
                .iter()
                .filter(|(_, on)| *on == agent(number))
                .count() as u32;
            Candidate {
                in_flight,
                ..candidate(number)
            }
        });
        let plan = self.fixture.rank(self.policy, &candidates, &[]);
        let member = (1..=3)
            .find(|number| agent(*number) == plan.choices[0])
            .unwrap();
        let Fixture {
            balancer, db, now, ..
        } = &mut self.fixture;
        balancer.record_open(
            agent(member),
            OpenOutcome::Ok(Duration::from_millis(1)),
            *now,
        );
        balancer.record_path(agent(member), db, 1, PathOutcome::Reached, *now);
        let routed = RoutedSession {
            agent: agent(member),
            resource: db.clone(),
            revision: 1,
            assignment: plan.assignment,
        };
        let deadline = balancer.expectation(db).deadline;
        let reply = target(&Session {
            member,
            number: self.sessions,
            second,
            caller,
            percentile: draw % 100,
        });
        let responses = match reply {
            Reply::After(after) if after <= deadline => {
                vec![(
                    after,
                    Response::Answered {
                        after,
                        is_greeting: false,
                    },
                )]
            }
            Reply::After(after) => {
                vec![(deadline, Response::Silent), (after, Response::Late(after))]
            }
            Reply::Fault(fault) => vec![(Duration::ZERO, Response::Failed(fault))],
            Reply::Never => vec![(deadline, Response::Silent)],
        };
        let lasts = if reply == Reply::Never {
            CALLER_TIMEOUT
        } else {
            responses[responses.len() - 1].0
        };
        self.open.push((*now + lasts, agent(member)));
        self.responses.extend(
            responses
                .into_iter()
                .map(|(after, one)| (*now + after, routed.clone(), one)),
        );
        self.errors += u32::from(!matches!(reply, Reply::After(_)));
        self.served_by[member as usize - 1] += 1;
    }

    fn flagged(&self, is_flagged: fn(&MemberFindings) -> bool) -> Vec<u64> {
        let findings = self.fixture.balancer.findings(self.fixture.now);
        (1..=3)
            .filter(|number| findings.get(&agent(*number)).is_some_and(is_flagged))
            .collect()
    }

    fn ejected(&self) -> Vec<u64> {
        self.flagged(|findings| !findings.ejected.is_empty())
    }

    fn slow(&self) -> Vec<u64> {
        self.flagged(|findings| !findings.slow.is_empty())
    }
}

fn fails_on(members: &'static [u64], reply: Reply) -> impl Fn(&Session) -> Reply {
    move |session| {
        if members.contains(&session.member) {
            reply
        } else {
            Reply::After(USUAL)
        }
    }
}

#[test]
fn failing_member_is_ejected_and_returns_when_it_recovers() {
    for policy in POLICIES {
        for fault in [PathFault::Reset, PathFault::ServerError] {
            let mut traffic = Traffic::warmed_up(policy, 1);
            traffic.run(40, fails_on(&[1], Reply::Fault(fault)));
            assert_eq!(traffic.ejected(), [1], "{policy}");
            assert!(traffic.errors <= 20, "{policy}: {} errors", traffic.errors);
            assert_eq!(traffic.ejections[0].1.fault, fault);
            traffic.run(40, |_| Reply::After(USUAL));
            traffic.run(10, |_| Reply::After(USUAL));
            assert_eq!(traffic.ejected(), [0; 0], "{policy}");
            assert!(
                traffic.served_by[0] > 15,
                "{policy}: {:?}",
                traffic.served_by
            );
        }
    }
}

#[test]
fn hanging_member_costs_few_sessions_and_is_ejected() {
    let mut errors = 0;
    for seed in 0..20 {
        let mut traffic = Traffic::warmed_up(Policy::P2c, seed);
        traffic.run(40, fails_on(&[1], Reply::Never));
        errors += traffic.errors;
        traffic.run(60, fails_on(&[1], Reply::Never));
        assert_eq!(traffic.ejected(), [1], "seed {seed}");
    }
    assert!(errors <= 20 * 5, "{errors} errors in 20 runs");
    for policy in POLICIES {
        let mut traffic = Traffic::warmed_up(policy, 1);
        traffic.run(100, fails_on(&[1], Reply::Never));
        assert_eq!(traffic.ejected(), [1], "{policy}");
    }
}

#[test]
fn outlier_is_found_among_bad_requests_and_when_it_fails_half_the_time() {
    let reset = Reply::Fault(PathFault::Reset);
    let targets: [fn(&Session) -> bool; 2] = [
        |session| session.member == 1 || session.percentile < 20,
        |session| session.member == 1 && session.percentile < 50,
    ];
    for fails in targets {
        let mut traffic = Traffic::warmed_up(Policy::P2c, 2);
        traffic.run(300, |session| {
            if fails(session) {
                reset
            } else {
                Reply::After(USUAL)
            }
        });
        assert!(!traffic.ejections.is_empty());
        assert!(
            traffic
                .ejections
                .iter()
                .all(|(ejected, _)| *ejected == agent(1)),
            "{:?}",
            traffic.ejections
        );
    }
}

#[test]
fn last_member_is_replaced_by_one_that_has_recovered() {
    let reset = Reply::Fault(PathFault::Reset);
    let mut traffic = Traffic::warmed_up(Policy::P2c, 3);
    traffic.run(600, fails_on(&[1, 2], reset));
    assert_eq!(traffic.ejected(), [1, 2]);
    for _ in 0..30 {
        traffic.run(1, fails_on(&[3], reset));
        assert!(traffic.ejected().len() < 3);
    }
    assert_eq!(traffic.ejected(), [3]);
}

/// Each of these targets ignores the member.
#[test]
fn callers_and_shared_faults_eject_nobody() {
    const ERROR: Reply = Reply::Fault(PathFault::ServerError);
    const OK: Reply = Reply::After(USUAL);
    const POLL: Reply = Reply::After(Duration::from_secs(20));
    let targets: [fn(&Session) -> Reply; 9] = [
        |session| if session.percentile < 30 { ERROR } else { OK },
        |session| if session.caller < 3 { ERROR } else { OK },
        |session| if session.number % 3 == 0 { ERROR } else { OK },
        |session| if session.number % 500 < 8 { ERROR } else { OK },
        |session| if session.percentile < 2 { POLL } else { OK },
        |session| if session.percentile < 50 { POLL } else { OK },
        |_| Reply::Never,
        |session| [OK, ERROR, OK, Reply::Never][session.second as usize / 20 % 4],
        |session| {
            if session.second / 30 % 2 == 0 {
                OK
            } else {
                Reply::After(USUAL * 8)
            }
        },
    ];
    for policy in POLICIES {
        for (index, target) in targets.iter().enumerate() {
            let mut traffic = Traffic::new(policy, index as u64);
            for _ in 0..5 {
                traffic.run(115, target);
                assert_eq!(traffic.slow(), [0; 0], "{policy}, target {index}");
            }
            assert_eq!(traffic.ejections, [], "{policy}, target {index}");
        }
    }
}

#[test]
fn active_member_keeps_its_sessions_despite_bad_requests_or_silence() {
    let targets: [fn(&Session) -> Reply; 2] = [
        |session| {
            if session.number % 50 < 4 {
                Reply::Fault(PathFault::ServerError)
            } else {
                Reply::After(USUAL)
            }
        },
        |_| Reply::Never,
    ];
    for target in targets {
        let mut traffic = Traffic::new(Policy::ActiveStandby, 4);
        traffic.run(120, target);
        assert_eq!(traffic.served_by[1..], [0, 0]);
    }
}

#[test]
fn slow_member_is_named_but_not_ejected() {
    let mut traffic = Traffic::warmed_up(Policy::RoundRobin, 5);
    traffic.run(10, fails_on(&[2], Reply::After(USUAL * 4)));
    assert_eq!((traffic.slow(), traffic.ejected()), (vec![2], vec![]));
    let findings = traffic.fixture.balancer.findings(traffic.fixture.now);
    let evidence = findings[&agent(2)].slow[&traffic.fixture.db].to_string();
    assert!(
        evidence.ends_with("took 400 ms or more, and another agent's take 100 ms"),
        "{evidence}"
    );
    traffic.run(1, |_| Reply::After(USUAL));
    assert_eq!(traffic.slow(), [0; 0]);
}
