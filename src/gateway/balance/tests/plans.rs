//! Single routing decisions, and what the balancer remembers between them.

use super::*;

impl Fixture {
    fn record_resets(&mut self, number: u64, times: u32) {
        let session = RoutedSession {
            agent: agent(number),
            resource: self.db.clone(),
            revision: 1,
            assignment: None,
        };
        for _ in 0..times {
            self.balancer
                .record_response(&session, Response::Failed(PathFault::Reset), self.now);
        }
    }

    /// Returns a group of three in which the first member has failed `times` in a row.
    fn with_suspect(times: u32) -> Self {
        let mut fixture = Self::with_members(3);
        fixture.rank(Policy::P2c, &[candidate(1)], &[]);
        fixture.record_resets(1, times);
        fixture
    }

    fn is_compared(&mut self, policy: Policy, candidates: &[Candidate], tried: &[AgentId]) -> bool {
        self.rank(policy, candidates, tried).assignment.is_some()
    }
}

#[test]
fn suspect_gets_the_probes_and_another_member_the_controls() {
    let mut fixture = Fixture::with_suspect(3);
    let mut probes = 0;

    for _ in 0..200 {
        let plan = fixture.rank(Policy::P2c, &[1, 2].map(candidate), &[]);
        if plan.assignment.unwrap().is_probe {
            probes += 1;
            assert_eq!(plan.choices, [agent(1), agent(2)]);
        } else {
            assert_eq!(plan.choices, [agent(2)]);
            assert_eq!(exclusion_of(&plan, 1), Some(Exclusion::Compared));
        }
    }

    assert!((30..70).contains(&probes), "{probes}");
}

#[test]
fn retries_and_sessions_without_a_usable_alternative_are_not_compared() {
    let mut fixture = Fixture::with_suspect(9);
    let mut members = [1, 2, 3].map(candidate);
    assert!(fixture.is_compared(Policy::P2c, &members, &[]));
    assert!(!fixture.is_compared(Policy::P2c, &members, &[agent(3)]));

    members[1].health = HealthState::Down;
    members[2].health = HealthState::Down;
    assert!(!fixture.is_compared(Policy::P2c, &members, &[]));
}

#[test]
fn control_avoids_other_failing_members_if_it_can() {
    let mut fixture = Fixture::with_suspect(3);
    fixture.record_resets(2, 2);

    for _ in 0..20 {
        let plan = fixture.rank(Policy::P2c, &[1, 2, 3].map(candidate), &[]);
        assert_ne!(plan.choices[0], agent(2));
        assert!(fixture.is_compared(Policy::P2c, &[1, 2].map(candidate), &[]));
    }
}

#[test]
fn session_that_is_pinned_to_another_member_is_never_a_probe() {
    let mut fixture = Fixture::with_suspect(9);
    fixture.affinity = Some(agent(2));
    assert!(!fixture.is_compared(Policy::P2c, &[1, 2].map(candidate), &[]));
    assert_eq!(
        fixture.balancer.paths[&fixture.db].sticky_at,
        Some(fixture.now)
    );
}

#[test]
fn only_a_plan_in_panic_mode_is_a_last_resort() {
    let mut fixture = Fixture::with_members(1);
    let mut member = [candidate(1)];
    assert!(!fixture.rank(Policy::P2c, &member, &[]).is_last_resort());

    member[0].health = HealthState::Down;
    assert!(fixture.rank(Policy::P2c, &member, &[]).is_last_resort());
}

#[test]
fn each_record_has_the_score_of_its_own_member() {
    let mut members = [1, 2].map(candidate);
    members[1].in_flight = 4;

    let plan = Fixture::with_members(2).rank(Policy::P2c, &members, &[]);

    let scores = plan.records.iter().map(|record| record.score.round());
    assert_eq!(Vec::from_iter(scores), [40.0, 200.0]);
}

#[test]
fn refusal_counts_only_if_the_member_that_served_the_retry_is_not_refused_too() {
    for (peer_failures, is_ejected) in [(0, true), (1, false)] {
        let mut fixture = Fixture::with_suspect(peer_failures);
        let refused = PathOutcome::Refused {
            served_by: agent(1),
        };
        for _ in 0..MAX_CONSECUTIVE_MISSES {
            fixture
                .balancer
                .record_path(agent(2), &fixture.db, 1, refused, fixture.now);
        }

        let findings = fixture.balancer.findings(fixture.now);
        assert_eq!(findings.contains_key(&agent(2)), is_ejected);
    }
}

#[test]
fn deleted_resource_is_forgotten() {
    let mut fixture = Fixture::with_suspect(3);
    fixture.balancer.retain_resources(|_| false);
    assert!(!fixture.is_compared(Policy::P2c, &[1, 2].map(candidate), &[]));
}

#[test]
fn member_at_a_peer_gateway_starts_slowly_only_once() {
    let Fixture {
        mut balancer, now, ..
    } = Fixture::with_members(1);
    let window = Timing::current().slow_start_window;
    let joined_at = now + window;
    balancer.set_remote_members([agent(1), agent(2)].into(), joined_at);
    assert!(balancer.members[&agent(2)].slow_start_factor(joined_at) < 1.0);

    let moved_at = joined_at + window;
    balancer.on_connect(agent(2), moved_at);
    assert!(balancer.members[&agent(2)].slow_start_factor(moved_at) >= 1.0);

    // Both have tunnels to this gateway now.
    balancer.set_remote_members(BTreeSet::new(), moved_at);
    assert_eq!(balancer.members.len(), 2);
}

#[test]
fn rule_is_displayed_as_it_is_serialized() {
    for rule in [
        SelectionRule::OnlyCandidate,
        SelectionRule::SameConnection,
        SelectionRule::Panic,
        SelectionRule::NoCandidate,
        SelectionRule::Policy(Policy::RoundRobin),
    ] {
        let text = serde::de::value::StrDeserializer::<serde::de::value::Error>::new(rule.as_str());
        assert_eq!(SelectionRule::deserialize(text), Ok(rule));
    }
}

#[test]
fn missing_score_is_infinite() {
    let null = serde::de::value::UnitDeserializer::<serde::de::value::Error>::new();
    assert_eq!(deserialize_score(null), Ok(f64::INFINITY));
}

#[test]
fn member_has_no_excess_until_it_is_three_sessions_above_its_share() {
    for (sessions, excess) in [(12, 0), (13, 3)] {
        let mut members = [1, 2, 3, 4].map(|number| Candidate {
            in_flight: 10,
            ..candidate(number)
        });
        members[0].in_flight = sessions;
        assert_eq!(
            count_excess_sessions(agent(1), sessions, 30 + sessions, &members),
            excess
        );
    }
}
