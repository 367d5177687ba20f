use proptest::prelude::*;
use warren_core::{
    group::{
        state::{HealthState, MemberAdminState},
        timing::Timing,
    },
    random,
};

use super::*;

mod outliers;
mod plans;
mod rebalance;

fn agent(number: u64) -> AgentId {
    AgentId::from_random(number)
}

fn candidate(number: u64) -> Candidate {
    Candidate {
        agent: agent(number),
        tunnels: TunnelAvailability::Serving,
        admin_state: MemberAdminState::Enabled,
        revision: 1,
        health: HealthState::Up,
        weight: 100,
        tier: 0,
        exhausted: false,
        in_flight: 0,
        is_member: true,
    }
}

/// A balancer for a group whose members all connected at the same time.
struct Fixture {
    balancer: Balancer,
    now: Instant,
    db: Name,
    random: u64,
    caller: u64,
    affinity: Option<AgentId>,
}

impl Fixture {
    fn with_members(members: u64) -> Self {
        let mut balancer = Balancer::default();
        let now = Instant::now();
        (1..=members).for_each(|number| balancer.on_connect(agent(number), now));
        Self {
            balancer,
            now,
            db: "db".parse().unwrap(),
            random: 0,
            caller: 0,
            affinity: None,
        }
    }

    fn rank(&mut self, policy: Policy, candidates: &[Candidate], tried: &[AgentId]) -> RoutingPlan {
        self.random += 1;
        let request = RoutingRequest {
            resource: &self.db,
            policy,
            revision: 1,
            tried,
            caller: self.caller,
            affinity: self.affinity,
        };
        self.balancer
            .rank_candidates(request, candidates, self.random, self.now)
    }

    fn record_failures(&mut self, number: u64, times: u32) {
        for _ in 0..times {
            self.balancer
                .record_open(agent(number), OpenOutcome::Failed, self.now);
        }
    }

    fn record_misses(&mut self, number: u64, times: u32) {
        for _ in 0..times {
            self.balancer
                .record_path(agent(number), &self.db, 1, PathOutcome::Missed, self.now);
        }
    }

    /// Disconnects a member and reconnects it immediately.
    fn reconnect(&mut self, number: u64) {
        self.balancer.on_disconnect(agent(number), self.now);
        self.balancer.on_connect(agent(number), self.now);
    }

    /// How often each candidate came first in `rounds` opens. Each open takes a millisecond, and
    /// its session ends at once.
    fn count_first_choices(
        &mut self,
        policy: Policy,
        candidates: &[Candidate],
        rounds: u32,
    ) -> Vec<u32> {
        let mut counts = vec![0; candidates.len()];
        for _ in 0..rounds {
            self.caller += 1;
            let first = self.rank(policy, candidates, &[]).choices[0];
            self.balancer
                .record_open(first, OpenOutcome::Ok(Duration::from_millis(1)), self.now);
            self.now += Duration::from_millis(1);
            counts[candidates
                .iter()
                .position(|candidate| candidate.agent == first)
                .unwrap()] += 1;
        }
        counts
    }
}

fn exclusion_of(plan: &RoutingPlan, number: u64) -> Option<Exclusion> {
    plan.records
        .iter()
        .find(|record| record.member == agent(number))?
        .excluded
}

#[test]
fn connection_stays_with_its_member_until_that_is_excluded() {
    for policy in [Policy::P2c, Policy::RoundRobin, Policy::LeastSessions] {
        let mut fixture = Fixture::with_members(3);
        fixture.affinity = Some(agent(2));
        let mut members = [1, 2, 3].map(candidate);
        members[1].in_flight = 100;
        assert_eq!(fixture.count_first_choices(policy, &members, 9), [0, 9, 0]);
        members[1].tunnels = TunnelAvailability::Draining;
        assert_eq!(fixture.count_first_choices(policy, &members, 9)[1], 0);
    }
}

#[test]
fn active_standby_uses_the_first_usable_candidate() {
    let table = [
        (candidate(3), 3),
        (
            Candidate {
                in_flight: 1_000,
                weight: 1,
                tier: 9,
                exhausted: true,
                revision: 0,
                ..candidate(3)
            },
            3,
        ),
        (
            Candidate {
                health: HealthState::Suspect,
                ..candidate(3)
            },
            3,
        ),
        (
            Candidate {
                health: HealthState::Down,
                ..candidate(3)
            },
            1,
        ),
        (
            Candidate {
                tunnels: TunnelAvailability::Suspect,
                ..candidate(3)
            },
            1,
        ),
        (
            Candidate {
                admin_state: MemberAdminState::Draining,
                ..candidate(3)
            },
            1,
        ),
    ];
    for (preferred, expected) in table {
        let mut fixture = Fixture::with_members(3);
        let members = [preferred, candidate(1), candidate(2)];
        for _ in 0..20 {
            assert_eq!(
                fixture.rank(Policy::ActiveStandby, &members, &[]).choices,
                [agent(expected)]
            );
        }
        assert_eq!(
            fixture
                .rank(Policy::ActiveStandby, &members, &[agent(3)])
                .choices,
            [agent(1)]
        );
    }
}

#[test]
fn each_exclusion_reports_its_reason() {
    let all = [
        (
            Candidate {
                tunnels: TunnelAvailability::None,
                ..candidate(2)
            },
            Exclusion::NoTunnel,
        ),
        (
            Candidate {
                tunnels: TunnelAvailability::Suspect,
                ..candidate(2)
            },
            Exclusion::Suspect,
        ),
        (
            Candidate {
                tunnels: TunnelAvailability::Draining,
                ..candidate(2)
            },
            Exclusion::Draining,
        ),
        (
            Candidate {
                admin_state: MemberAdminState::Draining,
                ..candidate(2)
            },
            Exclusion::Draining,
        ),
        (
            Candidate {
                admin_state: MemberAdminState::Disabled,
                ..candidate(2)
            },
            Exclusion::Disabled,
        ),
        (
            Candidate {
                revision: 0,
                ..candidate(2)
            },
            Exclusion::StaleConfig,
        ),
        (
            Candidate {
                health: HealthState::Down,
                ..candidate(2)
            },
            Exclusion::Down,
        ),
        (
            Candidate {
                is_member: false,
                ..candidate(2)
            },
            Exclusion::NotJoined,
        ),
        (
            Candidate {
                exhausted: true,
                ..candidate(2)
            },
            Exclusion::Overloaded,
        ),
        (
            Candidate {
                tier: 1,
                ..candidate(2)
            },
            Exclusion::Standby,
        ),
    ];
    for (other, reason) in all {
        let plan = Fixture::with_members(2).rank(Policy::P2c, &[candidate(1), other], &[]);
        assert_eq!(
            (plan.choices.as_slice(), plan.rule),
            (&[agent(1)][..], SelectionRule::OnlyCandidate),
            "{reason:?}"
        );
        assert_eq!(exclusion_of(&plan, 2), Some(reason));
    }
}

#[test]
fn panic_mode_skips_only_drained_or_disconnected_members() {
    let mut fixture = Fixture::with_members(5);
    let candidates = [
        Candidate {
            health: HealthState::Down,
            ..candidate(1)
        },
        Candidate {
            revision: 0,
            ..candidate(2)
        },
        Candidate {
            admin_state: MemberAdminState::Draining,
            ..candidate(3)
        },
        Candidate {
            tunnels: TunnelAvailability::None,
            ..candidate(4)
        },
        Candidate {
            is_member: false,
            ..candidate(5)
        },
    ];
    let plan = fixture.rank(Policy::P2c, &candidates, &[]);
    let mut choices = plan.choices.clone();
    choices.sort();
    assert_eq!(
        (choices, plan.rule),
        (vec![agent(1), agent(2)], SelectionRule::Panic)
    );
    let plan = fixture.rank(Policy::P2c, &candidates[2..], &[]);
    assert_eq!(
        (plan.choices, plan.rule),
        (vec![], SelectionRule::NoCandidate)
    );
}

#[test]
fn idle_members_get_sessions_by_weight() {
    for policy in Policy::BALANCING {
        let equal: Vec<_> = (1..=3).map(candidate).collect();
        let counts = Fixture::with_members(3).count_first_choices(policy, &equal, 3_000);
        assert!(
            counts.iter().all(|count| (800..1_200).contains(count)),
            "{policy} {counts:?}"
        );
    }
    for policy in [Policy::P2c, Policy::RoundRobin] {
        let weighted = [
            Candidate {
                weight: 300,
                ..candidate(1)
            },
            candidate(2),
        ];
        let counts = Fixture::with_members(2).count_first_choices(policy, &weighted, 4_000);
        assert!((2_700..3_300).contains(&counts[0]), "{policy} {counts:?}");
    }
}

/// Returns each member's share of 10,000 sessions, of which `concurrency` are open at a time. A
/// random one ends before each new one.
fn shares_under_load(
    fixture: &mut Fixture,
    policy: Policy,
    weights: &[u16],
    concurrency: usize,
) -> Vec<f64> {
    const SESSIONS: u32 = 10_000;
    let weighted = |(number, weight): (u64, &u16)| Candidate {
        weight: *weight,
        ..candidate(number)
    };
    let mut candidates: Vec<_> = (1..).zip(weights).map(weighted).collect();
    let mut shares = vec![0.0; weights.len()];
    let mut open: Vec<usize> = Vec::new();
    for session in 0..SESSIONS {
        if open.len() == concurrency {
            let ended = open.swap_remove(random::splitmix64(session.into()) as usize % concurrency);
            candidates[ended].in_flight -= 1;
        }
        fixture.caller = caller_key(&session.to_be_bytes());
        let first = fixture.rank(policy, &candidates, &[]).choices[0];
        fixture.balancer.record_open(
            first,
            OpenOutcome::Ok(Duration::from_millis(1)),
            fixture.now,
        );
        let index = candidates
            .iter()
            .position(|candidate| candidate.agent == first)
            .unwrap();
        candidates[index].in_flight += 1;
        shares[index] += 1.0 / f64::from(SESSIONS);
        open.push(index);
    }
    shares
}

#[test]
fn shares_follow_weights_at_any_concurrency() {
    let groups: [&[u16]; 5] = [
        &[100, 1],
        &[100, 6],
        &[100, 50],
        &[100, 100, 10],
        &[300, 100, 20, 5],
    ];
    for policy in Policy::BALANCING {
        for weights in groups {
            let total: f64 = weights.iter().copied().map(f64::from).sum();
            for concurrency in [1, 2, 10, 100] {
                let mut fixture = Fixture::with_members(weights.len() as u64);
                let shares = shares_under_load(&mut fixture, policy, weights, concurrency);
                for (share, weight) in shares.iter().zip(weights) {
                    let ratio = share * total / f64::from(*weight);
                    assert!(
                        (0.8..1.2).contains(&ratio),
                        "{policy} {weights:?} at {concurrency}: {shares:.4?}"
                    );
                }
            }
        }
    }
}

#[test]
fn sessions_from_a_peer_gateway_do_not_change_the_shares() {
    let weighted = [
        Candidate {
            weight: 100,
            ..candidate(1)
        },
        Candidate {
            weight: 10,
            ..candidate(2)
        },
    ];
    for policy in [Policy::RoundRobin, Policy::P2c, Policy::LeastSessions] {
        let mut fixture = Fixture::with_members(2);
        let mut light = 0;
        for _ in 0..1_100 {
            fixture.rank(policy, &weighted[..1], &[]);
            light += u32::from(fixture.rank(policy, &weighted, &[]).choices[0] == agent(2));
        }
        assert!((90..110).contains(&light), "{policy}: {light}");
    }
}

#[test]
fn hop_to_a_peer_gateway_does_not_override_the_weights() {
    let weighted = [
        Candidate {
            weight: 100,
            ..candidate(1)
        },
        Candidate {
            weight: 10,
            ..candidate(2)
        },
    ];
    let mut fixture = Fixture::with_members(2);
    fixture.balancer.record_open(
        agent(1),
        OpenOutcome::Ok(Duration::from_millis(12)),
        fixture.now,
    );
    fixture.balancer.record_open(
        agent(2),
        OpenOutcome::Ok(Duration::from_millis(2)),
        fixture.now,
    );
    let counts = fixture.count_first_choices(Policy::P2c, &weighted, 1_100);
    assert!((90..110).contains(&counts[1]), "{counts:?}");
}

#[test]
fn slow_start_applies_under_light_load() {
    for policy in [Policy::P2c, Policy::LeastSessions] {
        let mut fixture = Fixture::with_members(2);
        fixture.now += Timing::DEFAULT.slow_start_window;
        fixture.reconnect(2);
        let shares = shares_under_load(&mut fixture, policy, &[100, 100], 2);
        assert!((0.08..0.10).contains(&shares[1]), "{policy}: {shares:?}");
    }
}

#[test]
fn slow_member_loses_its_turns_whatever_its_weight() {
    let mut fixture = Fixture::with_members(2);
    fixture.balancer.record_open(
        agent(1),
        OpenOutcome::Ok(Duration::from_millis(900)),
        fixture.now,
    );
    fixture.balancer.record_open(
        agent(2),
        OpenOutcome::Ok(Duration::from_millis(1)),
        fixture.now,
    );
    let members = [
        candidate(1),
        Candidate {
            weight: 10,
            ..candidate(2)
        },
    ];
    assert_eq!(
        fixture.count_first_choices(Policy::P2c, &members, 100),
        [0, 100]
    );
}

#[test]
fn busy_and_slow_members_are_avoided() {
    let busy = [
        Candidate {
            in_flight: 20,
            ..candidate(1)
        },
        Candidate {
            in_flight: 5,
            ..candidate(2)
        },
    ];
    assert_eq!(
        Fixture::with_members(2).count_first_choices(Policy::P2c, &busy, 100),
        [0, 100]
    );
    assert_eq!(
        Fixture::with_members(2).count_first_choices(Policy::LeastSessions, &busy, 100),
        [0, 100]
    );
    let mut fixture = Fixture::with_members(2);
    fixture.balancer.record_open(
        agent(1),
        OpenOutcome::Ok(Duration::from_millis(900)),
        fixture.now,
    );
    fixture.balancer.record_open(
        agent(2),
        OpenOutcome::Ok(Duration::from_millis(1)),
        fixture.now,
    );
    assert_eq!(
        fixture.count_first_choices(Policy::P2c, &[candidate(1), candidate(2)], 100),
        [0, 100]
    );
    fixture.now += Timing::DEFAULT.latency_decay * 8;
    let counts = fixture.count_first_choices(Policy::P2c, &[candidate(1), candidate(2)], 100);
    assert!(counts[0] > 20, "it is tried again: {counts:?}");
}

#[test]
fn traffic_shifts_after_two_slow_opens_but_not_one() {
    // Of 100 new sessions, both members get a fair share after one slow open. After two, one gets
    // nearly all.
    for (slow, uneven) in [(1, 0..45), (2, 80..101)] {
        let mut fixture = Fixture::with_members(2);
        fixture.count_first_choices(Policy::P2c, &[candidate(1), candidate(2)], 100);
        for _ in 0..slow {
            fixture.balancer.record_open(
                agent(1),
                OpenOutcome::Ok(Duration::from_millis(40)),
                fixture.now,
            );
        }
        // These sessions stay open.
        let mut candidates = [1, 2].map(|number| Candidate {
            in_flight: 100,
            ..candidate(number)
        });
        for _ in 0..100 {
            let counts = fixture.count_first_choices(Policy::P2c, &candidates, 1);
            (0..2).for_each(|index| candidates[index].in_flight += counts[index]);
        }
        let off = candidates[1].in_flight.abs_diff(candidates[0].in_flight);
        assert!(uneven.contains(&off), "after {slow} slow: {candidates:?}");
    }
}

#[test]
fn fast_failures_do_not_attract_sessions() {
    let mut fixture = Fixture::with_members(2);
    fixture.record_failures(1, 1);
    fixture.balancer.record_open(
        agent(2),
        OpenOutcome::Ok(Duration::from_millis(1)),
        fixture.now,
    );
    assert_eq!(
        fixture.count_first_choices(Policy::P2c, &[candidate(1), candidate(2)], 200),
        [0, 200]
    );
}

#[test]
fn ejection_time_grows_and_at_most_half_are_ejected() {
    let mut fixture = Fixture::with_members(3);
    fixture.record_failures(1, MAX_CONSECUTIVE_FAILURES - 1);
    assert_eq!(fixture.balancer.ejected_until(agent(1), fixture.now), None);
    fixture.record_failures(1, 1);
    assert_eq!(
        fixture.balancer.ejected_until(agent(1), fixture.now),
        Some(fixture.now + BASE_EJECTION_TIME)
    );
    fixture.record_failures(2, 20);
    assert_eq!(
        fixture.balancer.ejected_until(agent(2), fixture.now),
        None,
        "one of three is out already"
    );
    let plan = fixture.rank(
        Policy::RoundRobin,
        &[candidate(1), candidate(2), candidate(3)],
        &[],
    );
    assert_eq!(exclusion_of(&plan, 1), Some(Exclusion::Ejected));
    for round in 2..100 {
        fixture.now = fixture
            .balancer
            .ejected_until(agent(1), fixture.now)
            .unwrap();
        assert_eq!(fixture.balancer.ejected_until(agent(1), fixture.now), None);
        fixture.record_failures(1, 1);
        let longer = (BASE_EJECTION_TIME * round).min(MAX_EJECTION_TIME);
        assert_eq!(
            fixture.balancer.ejected_until(agent(1), fixture.now),
            Some(fixture.now + longer)
        );
    }
    let mut alone = Fixture::with_members(1);
    alone.record_failures(1, 50);
    assert_eq!(alone.balancer.ejected_until(agent(1), alone.now), None);
}

#[test]
fn ejected_member_gets_one_trial_session() {
    let members = [candidate(1), candidate(2), candidate(3)];
    let mut fixture = Fixture::with_members(3);
    fixture.record_failures(1, MAX_CONSECUTIVE_FAILURES);
    fixture.now += BASE_EJECTION_TIME;
    let on_trial = |fixture: &mut Fixture| {
        let plans = (0..500)
            .map(|_| fixture.rank(Policy::P2c, &members, &[]))
            .collect::<Vec<_>>();
        plans
            .iter()
            .filter(|plan| plan.choices[0] == agent(1))
            .count()
    };
    assert_eq!(
        on_trial(&mut fixture),
        1,
        "while it is tried out, it gets no other"
    );
    fixture.record_failures(1, 1);
    assert_eq!(
        fixture.balancer.ejected_until(agent(1), fixture.now),
        Some(fixture.now + BASE_EJECTION_TIME * 2)
    );
    fixture.now += BASE_EJECTION_TIME * 2;
    assert_eq!(on_trial(&mut fixture), 1);
    fixture.now += Duration::from_secs(15);
    assert_eq!(
        on_trial(&mut fixture),
        1,
        "a trial without an outcome times out"
    );
    fixture.balancer.record_open(
        agent(1),
        OpenOutcome::Ok(Duration::from_millis(1)),
        fixture.now,
    );
    let counts = fixture.count_first_choices(Policy::RoundRobin, &members, 210);
    assert!((5..20).contains(&counts[0]), "it starts slowly: {counts:?}");
    fixture.record_failures(1, 1);
    assert_eq!(
        fixture.balancer.ejected_until(agent(1), fixture.now),
        None,
        "trusted as any other"
    );
}

#[test]
fn sticky_caller_runs_the_trial_of_its_ejected_member() {
    let members = [candidate(1), candidate(2), candidate(3)];
    let mut fixture = Fixture::with_members(3);
    fixture.caller = 7;
    let own = fixture.rank(Policy::Sticky, &members, &[]).choices[0];
    let own = (1..=3).find(|number| agent(*number) == own).unwrap();
    fixture.record_failures(own, MAX_CONSECUTIVE_FAILURES);
    assert_ne!(
        fixture.rank(Policy::Sticky, &members, &[]).choices[0],
        agent(own)
    );
    fixture.now += BASE_EJECTION_TIME;
    let first = |fixture: &mut Fixture| fixture.rank(Policy::Sticky, &members, &[]).choices[0];
    assert_eq!(
        first(&mut fixture),
        agent(own),
        "nobody else would ever do it"
    );
    assert_ne!(first(&mut fixture), agent(own), "once");
    fixture.balancer.record_open(
        agent(own),
        OpenOutcome::Ok(Duration::from_millis(1)),
        fixture.now,
    );
    fixture.now += Timing::DEFAULT.slow_start_window;
    assert_eq!(first(&mut fixture), agent(own));
}

#[test]
fn failing_path_excludes_member_for_that_resource_only() {
    let members = [candidate(1), candidate(2)];
    let mut fixture = Fixture::with_members(2);
    fixture.rank(Policy::P2c, &members, &[]);
    fixture.record_misses(1, MAX_CONSECUTIVE_MISSES - 1);
    fixture.balancer.record_path(
        agent(1),
        &fixture.db.clone(),
        1,
        PathOutcome::Reached,
        fixture.now,
    );
    fixture.record_misses(1, MAX_CONSECUTIVE_MISSES - 1);
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        None,
        "not in a row"
    );
    fixture.record_misses(1, 1);
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        Some(Exclusion::Unreachable)
    );
    assert_eq!(
        fixture.balancer.ejected_until(agent(1), fixture.now),
        None,
        "other resources keep it"
    );
    let other: Name = "web".parse().unwrap();
    let request = RoutingRequest {
        resource: &other,
        policy: Policy::P2c,
        revision: 1,
        tried: &[],
        caller: 0,
        affinity: None,
    };
    assert_eq!(
        fixture
            .balancer
            .rank_candidates(request, &members, 1, fixture.now)
            .choices
            .len(),
        2
    );
    let plan = fixture.rank(Policy::P2c, &members, &[agent(2)]);
    assert_eq!(
        (plan.choices.as_slice(), plan.rule),
        (&[agent(1)][..], SelectionRule::Panic),
        "better than nobody"
    );
    fixture.now += BASE_EJECTION_TIME;
    let tried =
        (0..200).filter(|_| fixture.rank(Policy::RoundRobin, &members, &[]).choices[0] == agent(1));
    assert_eq!(tried.count(), 1, "one session tries it out");
    fixture.balancer.record_path(
        agent(1),
        &fixture.db.clone(),
        1,
        PathOutcome::Reached,
        fixture.now,
    );
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        None
    );
    fixture.record_misses(1, MAX_CONSECUTIVE_MISSES);
    let newer = RoutingRequest {
        resource: &fixture.db,
        revision: 2,
        ..request
    };
    let newer_members = members.clone().map(|member| Candidate {
        revision: 2,
        ..member
    });
    let plan = fixture
        .balancer
        .rank_candidates(newer, &newer_members, 1, fixture.now);
    assert_eq!(
        plan.choices.len(),
        2,
        "what was seen of the old target does not hold for the new one"
    );
}

#[test]
fn standby_tier_is_used_only_when_primary_tier_is_unavailable() {
    let standby = Candidate {
        tier: 1,
        ..candidate(3)
    };
    let mut fixture = Fixture::with_members(3);
    let all = [candidate(1), candidate(2), standby.clone()];
    assert_eq!(fixture.count_first_choices(Policy::P2c, &all, 100)[2], 0);
    let plan = fixture.rank(Policy::P2c, &all, &[agent(1), agent(2)]);
    assert_eq!(plan.choices, [agent(3)], "a retry may go there");
    let down = |number| Candidate {
        health: HealthState::Down,
        ..candidate(number)
    };
    let plan = fixture.rank(Policy::P2c, &[down(1), down(2), standby], &[]);
    assert_eq!(
        (plan.choices.as_slice(), plan.rule),
        (&[agent(3)][..], SelectionRule::OnlyCandidate)
    );
}

#[test]
fn flapping_member_is_suppressed() {
    let members = [candidate(1), candidate(2)];
    let mut fixture = Fixture::with_members(2);
    for _ in 0..2 {
        fixture.reconnect(1);
        fixture.now += Duration::from_secs(2);
        assert_eq!(
            exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
            None
        );
    }
    fixture.reconnect(1);
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        Some(Exclusion::Flapping)
    );
    (0..5).for_each(|_| fixture.reconnect(2));
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 2),
        None,
        "half of the group stays"
    );
    fixture.now += Duration::from_secs(61);
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        None
    );
    fixture.now += Timing::DEFAULT.slow_start_window;
    fixture.reconnect(1);
    assert_eq!(
        exclusion_of(&fixture.rank(Policy::P2c, &members, &[]), 1),
        None,
        "and is forgiven"
    );
}

#[test]
fn sticky_policy_keeps_callers_on_their_member() {
    let members: Vec<_> = (1..=4).map(candidate).collect();
    let mut fixture = Fixture::with_members(4);
    let mut assignments = |members: &[Candidate]| {
        let assign = |caller: u32| {
            fixture.caller = caller_key(&caller.to_be_bytes());
            fixture.rank(Policy::Sticky, members, &[]).choices[0]
        };
        (0..1_000).map(assign).collect::<Vec<_>>()
    };
    let before = assignments(&members);
    assert_eq!(before, assignments(&members));
    let without = assignments(&members[..3]);
    let moved = before
        .iter()
        .zip(&without)
        .filter(|(before, after)| before != after);
    assert!(
        moved.clone().all(|(before, _)| *before == agent(4)),
        "only the callers of the one that went"
    );
    assert!((200..300).contains(&moved.count()));
    let heavy: Vec<_> = members
        .iter()
        .map(|m| Candidate {
            in_flight: 40,
            ..m.clone()
        })
        .collect();
    assert_eq!(before, assignments(&heavy), "an even load moves nobody");
    let mut busy = heavy;
    busy[0].in_flight = 60;
    let spread = assignments(&busy);
    assert!(
        !spread.contains(&agent(1)),
        "a quarter more than its share is enough"
    );
    assert!(
        spread
            .iter()
            .zip(&before)
            .all(|(after, before)| after == before || *before == agent(1))
    );
    let few = [
        Candidate {
            in_flight: 15,
            ..candidate(1)
        },
        candidate(2),
        candidate(3),
        candidate(4),
    ];
    assert_eq!(before, assignments(&few), "a few sessions burden nobody");
}

#[test]
fn reconnecting_member_gets_slow_start() {
    let members = [candidate(1), candidate(2)];
    let mut cold = Fixture::with_members(2);
    let counts = cold.count_first_choices(Policy::RoundRobin, &members, 100);
    assert_eq!(
        counts,
        [50, 50],
        "a group that comes together starts together"
    );
    let mut fixture = Fixture::with_members(2);
    fixture.now += Timing::DEFAULT.slow_start_window;
    fixture.balancer.on_disconnect(agent(2), fixture.now);
    fixture.balancer.on_connect(agent(2), fixture.now);
    let counts = fixture.count_first_choices(Policy::RoundRobin, &members, 220);
    assert!((15..30).contains(&counts[1]), "about a tenth: {counts:?}");
    fixture.now += Timing::DEFAULT.slow_start_window;
    let counts = fixture.count_first_choices(Policy::RoundRobin, &members, 100);
    assert!((45..55).contains(&counts[1]), "{counts:?}");
}

#[test]
fn retry_budget_allows_20_percent_plus_ten_per_second() {
    let start = Instant::now();
    let mut budget = RetryBudget::new(start);
    assert_eq!((0..500).filter(|_| budget.try_withdraw(start)).count(), 100);
    assert_eq!(
        (0..500)
            .filter(|_| budget.try_withdraw(start + Duration::from_secs(2)))
            .count(),
        20
    );
    (0..1_000).for_each(|_| budget.deposit());
    assert_eq!(
        (0..500)
            .filter(|_| budget.try_withdraw(start + Duration::from_secs(2)))
            .count(),
        200
    );
}

/// Fails 1,000 sessions to `db`, each of which wants a retry. Returns how many get one.
fn count_retries_of_failing_target(fixture: &mut Fixture) -> u32 {
    let mut retries = 0;
    for _ in 0..1_000 {
        fixture.rank(Policy::P2c, &[candidate(1), candidate(2)], &[]);
        let Fixture {
            balancer, db, now, ..
        } = fixture;
        balancer.deposit_retry_budget(db, *now);
        retries += u32::from(balancer.try_withdraw_retry_budget(db, *now));
    }
    retries
}

#[test]
fn failing_target_gets_one_retry_for_five_sessions() {
    let mut fixture = Fixture::with_members(2);
    assert_eq!(count_retries_of_failing_target(&mut fixture), 100 + 200);
}

#[test]
fn failing_target_does_not_spend_the_retries_of_another_resource() {
    let mut fixture = Fixture::with_members(2);
    count_retries_of_failing_target(&mut fixture);

    let other = "erp".parse().unwrap();
    assert!(
        fixture
            .balancer
            .try_withdraw_retry_budget(&other, fixture.now)
    );
}

fn any_candidate(number: u64) -> impl Strategy<Value = Candidate> {
    let tunnels = prop_oneof![
        4 => Just(TunnelAvailability::Serving),
        1 => Just(TunnelAvailability::Suspect),
        1 => Just(TunnelAvailability::Draining),
        1 => Just(TunnelAvailability::None),
    ];
    let admin_state = prop_oneof![3 => Just(MemberAdminState::Enabled), 1 => Just(MemberAdminState::Draining), 1 => Just(MemberAdminState::Disabled)];
    let health = prop_oneof![3 => Just(HealthState::Up), 1 => Just(HealthState::Suspect), 1 => Just(HealthState::Down)];
    let rest = (
        0..3_u64,
        1..=1_000_u16,
        0..50_u32,
        any::<bool>(),
        0..3_u8,
        any::<bool>(),
    );
    (tunnels, admin_state, health, rest).prop_map(
        move |(
            tunnels,
            admin_state,
            health,
            (revision, weight, in_flight, is_member, tier, exhausted),
        )| {
            Candidate {
                tunnels,
                admin_state,
                health,
                revision,
                weight,
                in_flight,
                is_member,
                tier,
                exhausted,
                ..candidate(number)
            }
        },
    )
}

fn any_group() -> impl Strategy<Value = Vec<Candidate>> {
    (0..7_u64).prop_flat_map(|count| (1..=count).map(any_candidate).collect::<Vec<_>>())
}

proptest! {
    #[test]
    fn excluded_member_is_chosen_only_in_panic_mode(
        candidates in any_group(),
        failures in proptest::collection::vec(1..7_u64, 0..40),
        policy in proptest::sample::select(Policy::BALANCING.to_vec()),
        random: u64,
    ) {
        let mut fixture = Fixture::with_members(candidates.len() as u64);
        fixture.random = random >> 1;
        failures.into_iter().for_each(|number| fixture.record_failures(number, 1));
        let plan = fixture.rank(policy, &candidates, &[]);
        let mut chosen = plan.choices.clone();
        chosen.sort();
        chosen.dedup();
        prop_assert_eq!(chosen.len(), plan.choices.len(), "nobody twice");
        let fit = plan.records.iter().filter(|record| record.excluded.is_none()).count();
        for record in &plan.records {
            let is_chosen = plan.choices.contains(&record.member);
            if fit > 0 {
                prop_assert_eq!(is_chosen, record.excluded.is_none());
            } else if let Some(exclusion) = record.excluded {
                prop_assert_eq!(is_chosen, exclusion.is_ignored_in_panic_mode());
            }
        }
        for candidate in &candidates {
            let out = candidate.admin_state != MemberAdminState::Enabled || candidate.tunnels == TunnelAvailability::None || !candidate.is_member;
            prop_assert!(!(out && plan.choices.contains(&candidate.agent)), "panic mode does not override these");
        }
    }
}
