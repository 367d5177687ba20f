//! Tests of rebalancing.

use super::*;

/// Retires each member's excess and routes as many new sessions. Returns their number.
fn rebalance(policy: Policy, candidates: &mut [Candidate]) -> u32 {
    let mut fixture = Fixture::with_members(candidates.len() as u64);
    let db = fixture.db.clone();
    let request = RoutingRequest {
        resource: &db,
        policy,
        revision: 1,
        tried: &[],
        caller: 0,
        affinity: None,
    };
    let eligible = fixture
        .balancer
        .eligible_candidates(request, candidates, fixture.now);
    let total = candidates.iter().map(|candidate| candidate.in_flight).sum();
    let mut retired = 0;
    for candidate in candidates.iter_mut() {
        let excess = count_excess_sessions(candidate.agent, candidate.in_flight, total, &eligible);
        candidate.in_flight -= excess;
        retired += excess;
    }
    fixture.balancer.start_rebalancing(db.clone(), fixture.now);
    for _ in 0..retired {
        let chosen = fixture.rank(policy, candidates, &[]).choices[0];
        candidates
            .iter_mut()
            .find(|candidate| candidate.agent == chosen)
            .unwrap()
            .in_flight += 1;
    }
    assert!(
        !fixture
            .balancer
            .is_rebalancing(request, fixture.now + Duration::from_secs(300))
    );
    retired
}

#[test]
fn rebalance_follows_tiers_and_leaves_a_group_without_healthy_members_alone() {
    let mut candidates = [
        candidate(1),
        Candidate {
            tier: 1,
            in_flight: 9,
            ..candidate(2)
        },
    ];
    assert_eq!(rebalance(Policy::P2c, &mut candidates), 9);
    assert_eq!(candidates[0].in_flight, 9);
    let mut down = [Candidate {
        health: HealthState::Down,
        in_flight: 9,
        ..candidate(1)
    }];
    assert_eq!(rebalance(Policy::P2c, &mut down), 0);
}

proptest! {
    #[test]
    fn one_rebalance_gives_each_member_its_share_with_few_reconnects(
        members in proptest::collection::vec((0..50_u32, 1..4_u16), 1..5),
        policy in proptest::sample::select(vec![Policy::P2c, Policy::RoundRobin, Policy::LeastSessions]),
    ) {
        let mut candidates = Vec::new();
        for (number, (in_flight, weight)) in (1..).zip(&members) {
            candidates.push(Candidate { in_flight: *in_flight, weight: weight * 50, ..candidate(number) });
        }
        let total: u32 = members.iter().map(|(sessions, _)| sessions).sum();
        let weights: u16 = members.iter().map(|(_, weight)| weight).sum();
        let retired = rebalance(policy, &mut candidates);
        let mut moved = 0;
        for ((before, weight), after) in members.iter().zip(&candidates) {
            let share = f64::from(total) * f64::from(*weight) / f64::from(weights);
            prop_assert!((f64::from(after.in_flight) - share).abs() <= 3.0);
            moved += before.saturating_sub(after.in_flight);
        }
        prop_assert!(retired <= moved + members.len() as u32);
        prop_assert_eq!(rebalance(policy, &mut candidates), 0);
    }
}
