//! Tests for tunnel admission, group views, routing and drills.

use std::time::Duration;

use tokio::time::timeout;
use warren_core::{
    balance::OpenOutcome,
    state::{HealthState, MemberAdminState},
    status::GroupHealth,
};
use warren_tunnel::Liveness;

use super::*;
use crate::testing::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(5);

fn route_db(registry: &Registry) -> RouteResult {
    let asked = RouteRequest { resource: &name("db"), tried: &[], caller: 0, only: None };
    registry.get_or_create_group(test_group_id()).route(asked, rand::random(), Instant::now())
}

#[tokio::test]
async fn newer_tunnel_replaces_older_in_same_slot() {
    let registry = Registry::default();
    let old = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler).await.unwrap();
    let other = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 1), echo_handler).await.unwrap();
    let new = connect_agent_with_hello(&registry, 1, Hello::new(7, 3, 0), echo_handler).await.unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, old.agent_end.closed()).await.unwrap().reason, CloseReason::Fenced);
    let late = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 0), echo_handler).await;
    assert_eq!(late.err(), Some(TunnelAdmissionError::Stale));
    assert_eq!(registry.group(test_group_id()).unwrap().members[&test_agent_id(1)].serving_tunnels(), 2);
    assert_eq!(
        (new.agent_end.stats().liveness, other.agent_end.stats().liveness),
        (Liveness::Alive, Liveness::Alive)
    );
}

#[tokio::test]
async fn brief_connection_is_reported_once() {
    let registry = Registry::default();
    let agent = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler).await.unwrap();
    registry.remove_tunnel(&agent.tunnel);
    assert_eq!(registry.take_arrivals(), BTreeSet::from([test_agent_id(1)]));
    assert_eq!(registry.take_arrivals(), BTreeSet::new());
}

#[tokio::test]
async fn agent_restart_closes_all_old_tunnels() {
    let registry = Registry::default();
    let old = [
        connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler).await.unwrap(),
        connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 1), echo_handler).await.unwrap(),
    ];
    let _new = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler).await.unwrap();
    for old in old {
        assert_eq!(timeout(TEST_TIMEOUT, old.agent_end.closed()).await.unwrap().reason, CloseReason::Fenced);
        registry.remove_tunnel(&old.tunnel);
    }
    assert_eq!(registry.group(test_group_id()).unwrap().members[&test_agent_id(1)].tunnels.len(), 1);
}

#[tokio::test]
async fn later_boot_wins_between_processes_with_same_identity() {
    let registry = Registry::default();
    let first = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler).await.unwrap();
    let second = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler).await.unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, first.agent_end.closed()).await.unwrap().reason, CloseReason::Fenced);
    registry.remove_tunnel(&first.tunnel);
    // The earlier process reconnects. Without an ordering, the two would keep replacing each other.
    let again = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 0), echo_handler).await;
    assert_eq!(again.err(), Some(TunnelAdmissionError::Stale));
    assert_eq!(second.agent_end.stats().liveness, Liveness::Alive);
    registry.remove_tunnel(&second.tunnel);
    connect_agent_with_hello(&registry, 1, Hello::new(7, 3, 0), echo_handler).await.unwrap();
}

#[tokio::test]
async fn revoked_agent_is_disconnected_and_rejected() {
    let registry = Registry::default();
    let cut = connect_agent(&registry, 1, echo_handler).await;
    let _stays = connect_agent(&registry, 2, echo_handler).await;
    assert_eq!(registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked), 1);
    assert_eq!(timeout(TEST_TIMEOUT, cut.agent_end.closed()).await.unwrap().reason, CloseReason::Revoked);
    let back = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler).await;
    assert_eq!(back.err(), Some(TunnelAdmissionError::Revoked));
    assert_eq!(registry.group(test_group_id()).unwrap().members.len(), 1);
}

#[tokio::test]
async fn revocation_notifies_only_its_group() {
    let registry = Registry::default();
    let (one, two) = (
        registry.get_or_create_group(test_group_id()),
        registry.get_or_create_group(GroupId::from_random(2)),
    );
    let (near, far) = (one.watch(), two.watch());
    registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked);
    assert_eq!((one.revocation_count(), two.revocation_count()), (1, 0));
    assert!(near.has_changed().unwrap() && !far.has_changed().unwrap());
    registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked);
    assert_eq!(one.revocation_count(), 1, "a repeated revocation is not counted");
}

/// At most half of a group is ejected, and a revoked agent does not count as part of the group.
#[tokio::test]
async fn revoked_agent_does_not_raise_ejection_limit() {
    let registry = Registry::default();
    let mut members = Vec::new();
    for number in 1..=4 {
        members.push(connect_agent(&registry, number, echo_handler).await);
    }
    registry.disconnect_agent(test_group_id(), test_agent_id(4), CloseReason::Revoked);
    let (group, now) = (registry.get_or_create_group(test_group_id()), Instant::now());
    for number in [1, 2] {
        for _ in 0..20 {
            group.record_open_outcome(test_agent_id(number), OpenOutcome::Failed, now);
        }
    }
    assert_eq!(group.ejected_agents(now), [test_agent_id(1)]);
}

#[tokio::test]
async fn config_change_applies_once_majority_reports_it() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    assert!(matches!(route_db(&registry), RouteResult::UnknownGroup));
    registry.apply_snapshot(&two.tunnel, snapshot(2, &[2], &["db"]));
    assert!(
        matches!(route_db(&registry), RouteResult::UnknownGroup),
        "only the bootstrap agent is trusted at first"
    );
    registry.apply_snapshot(&one.tunnel, Snapshot { applied: 9, ..snapshot(1, &[1, 2], &["db"]) });
    registry.apply_snapshot(&two.tunnel, snapshot(2, &[1, 2], &[]));
    assert!(matches!(route_db(&registry), RouteResult::Agent(_)), "the one that lags changes nothing");
    registry.apply_snapshot(&two.tunnel, Snapshot { applied: 99, epoch: 7, ..snapshot(2, &[2], &[]) });
    assert!(matches!(route_db(&registry), RouteResult::Agent(_)), "nor does one that contradicts the other");
    for tunnel in [&one.tunnel, &two.tunnel] {
        registry.apply_snapshot(tunnel, Snapshot { applied: 10, ..snapshot(1, &[1, 2], &[]) });
    }
    assert!(matches!(route_db(&registry), RouteResult::UnknownResource));
}

#[tokio::test]
async fn self_declared_member_gets_no_sessions() {
    let registry = Registry::default();
    let (one, liar) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 9, echo_handler).await);
    registry.apply_snapshot(&one.tunnel, snapshot(1, &[1], &["db"]));
    let lie = Snapshot { applied: u64::MAX, epoch: u64::MAX, ..snapshot(9, &[9], &["db", "more"]) };
    registry.apply_snapshot(&liar.tunnel, lie);
    for _ in 0..20 {
        let RouteResult::Agent(chosen) = route_db(&registry) else { panic!("the member serves") };
        assert_eq!(chosen.plan.choices, [test_agent_id(1)]);
    }
    registry.remove_tunnel(&one.tunnel);
    assert!(matches!(route_db(&registry), RouteResult::NoAgent(_)), "nor when it is the only one here");
    assert!(
        !registry
            .group(test_group_id())
            .unwrap()
            .view
            .as_ref()
            .unwrap()
            .resources
            .contains_key(&name("more"))
    );
}

#[tokio::test]
async fn one_voter_cannot_mark_others_down() {
    let registry = Registry::default();
    let connected = [1, 2, 3].map(|number| connect_agent(&registry, number, echo_handler));
    let connected = futures_util::future::join_all(connected).await;
    for connected in &connected {
        registry.apply_snapshot(&connected.tunnel, snapshot(1, &[1, 2, 3], &["db"]));
    }
    // Agent 3 has the same config, but claims that the others are down and that there is no quorum.
    let mut lie = Snapshot { quorum: false, leader: None, ..snapshot(3, &[1, 2, 3], &["db"]) };
    let down = || warren_core::state::HealthRecord { status: HealthState::Down, ..Default::default() };
    for number in [1, 2] {
        lie.resource_health.insert((test_agent_id(number), name("db")), down());
        lie.members.get_mut(&test_agent_id(number)).unwrap().health = down();
    }
    registry.apply_snapshot(&connected[2].tunnel, lie);
    let view = registry.group(test_group_id()).unwrap().view.clone().unwrap();
    assert!(
        view.quorum && view.resource_health.is_empty() && view.leader == Some(test_agent_id(1)),
        "{view:?}"
    );
    assert!(view.members.values().all(|member| member.health.status == HealthState::Up));
    let RouteResult::Agent(chosen) = route_db(&registry) else { panic!("expected an available agent") };
    assert_eq!(chosen.plan.choices.len(), 3);
}

#[tokio::test]
async fn revoked_voter_of_two_does_not_block_agreement() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    for tunnel in [&one.tunnel, &two.tunnel] {
        registry.apply_snapshot(tunnel, Snapshot { applied: 90, ..snapshot(1, &[1, 2], &["db"]) });
    }
    // The remaining agent's latest report still lists both voters.
    registry.disconnect_agent(test_group_id(), test_agent_id(2), CloseReason::Revoked);
    registry.apply_snapshot(&one.tunnel, Snapshot { applied: 95, ..snapshot(1, &[1], &["db"]) });
    let electorate = registry.electorate(test_group_id());
    assert_eq!(electorate.applied, 95);
    assert!(electorate.voters.iter().eq([&test_agent_id(1)]), "{electorate:?}");
    assert!(registry.is_view_agreed(test_group_id()));
}

#[tokio::test]
async fn recovered_view_is_agreed_once_former_voters_are_revoked() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    for tunnel in [&one.tunnel, &two.tunnel] {
        registry.apply_snapshot(tunnel, Snapshot { applied: 90, ..snapshot(1, &[1, 2], &["db"]) });
    }
    registry.remove_tunnel(&two.tunnel);
    let recovered = || Snapshot { epoch: 2, applied: 9, ..snapshot(1, &[1], &["db", "new"]) };
    registry.apply_snapshot(&one.tunnel, recovered());
    let resources = || registry.group(test_group_id()).unwrap().view.as_ref().unwrap().resources.len();
    let choices = || match route_db(&registry) {
        RouteResult::Agent(chosen) => chosen.plan.choices,
        _ => Vec::new(),
    };
    assert_eq!((choices(), resources()), (vec![test_agent_id(1)], 2));
    let two = connect_agent_with_hello(&registry, 2, Hello::new(8, 1, 0), echo_handler).await.unwrap();
    registry.apply_snapshot(
        &two.tunnel,
        Snapshot { applied: 90, quorum: false, ..snapshot(2, &[1, 2], &["db"]) },
    );
    assert_eq!((choices().len(), resources()), (2, 2), "two voters disagree");
    registry.disconnect_agent(test_group_id(), test_agent_id(2), CloseReason::Revoked);
    assert_eq!((choices(), resources()), (vec![test_agent_id(1)], 2));
    assert!(registry.is_view_agreed(test_group_id()));
}

#[tokio::test]
async fn stale_snapshot_does_not_undo_drain() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    let mut view = Snapshot { applied: 9, ..snapshot(1, &[1, 2], &["db"]) };
    view.members.get_mut(&test_agent_id(2)).unwrap().admin_state = MemberAdminState::Draining;
    registry.apply_snapshot(&two.tunnel, Snapshot { quorum: false, ..snapshot(2, &[1, 2], &["db"]) });
    registry.apply_snapshot(&one.tunnel, view);
    registry.remove_tunnel(&one.tunnel);
    registry.apply_snapshot(&two.tunnel, Snapshot { quorum: false, ..snapshot(2, &[1, 2], &["db"]) });
    assert!(matches!(route_db(&registry), RouteResult::NoAgent(_)), "member 2 drains");
    let observed = registry.group(test_group_id()).unwrap();
    assert!(!observed.view.as_ref().unwrap().quorum, "the quorum flag is still current");
}

#[tokio::test]
async fn routing_picks_healthy_agent_and_counts_session() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    let mut view = snapshot(1, &[1, 2], &["db"]);
    let down = warren_core::state::HealthRecord { status: HealthState::Down, ..Default::default() };
    view.resource_health.insert((test_agent_id(1), name("db")), down);
    registry.apply_snapshot(&one.tunnel, view.clone());
    registry.apply_snapshot(&two.tunnel, Snapshot { member: test_agent_id(2), ..view });
    let RouteResult::Agent(chosen) = route_db(&registry) else { panic!("expected an available agent") };
    assert_eq!((chosen.lease.tunnel.agent, chosen.name.as_str()), (test_agent_id(2), "a2"));
    let sessions = |number| registry.group(test_group_id()).unwrap().members[&test_agent_id(number)].sessions;
    assert_eq!(sessions(2), 1);
    drop(chosen);
    assert_eq!(sessions(2), 0);
}

#[tokio::test]
async fn draining_agent_gets_no_sessions() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    registry.apply_snapshot(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.apply_snapshot(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    let far = one.agent_end.clone();
    tokio::spawn(async move { far.drain(TEST_TIMEOUT, "stops").await });
    wait_until("the drain is seen", || {
        registry.group(test_group_id()).unwrap().members[&test_agent_id(1)].serving_tunnels() == 0
    })
    .await;
    for _ in 0..20 {
        let RouteResult::Agent(chosen) = route_db(&registry) else { panic!("the other one is there") };
        assert_eq!(chosen.lease.tunnel.agent, test_agent_id(2));
    }
    let evaluation = evaluate_group(registry.group(test_group_id()).as_deref(), &Default::default());
    assert_eq!(evaluation.members[&test_agent_id(1)].status.as_str(), "Draining");
    assert_eq!(evaluation.group.status, GroupHealth::AtRisk);
}

#[tokio::test]
async fn disconnect_drill_rejects_tunnels_until_it_ends() {
    let registry = Registry::default();
    let (cut, _stays) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Disconnect, TEST_TIMEOUT).unwrap();
    assert_eq!(
        timeout(TEST_TIMEOUT, cut.agent_end.closed()).await.unwrap().reason,
        CloseReason::ConnectionLost
    );
    registry.remove_tunnel(&cut.tunnel);
    let early = connect_agent_with_hello(&registry, 1, Hello::new(1, 2, 0), echo_handler).await;
    assert_eq!(early.err(), Some(TunnelAdmissionError::Drill));
    assert_eq!(
        registry.begin_drill(test_group_id(), test_agent_id(2), DrillMode::Disconnect, TEST_TIMEOUT),
        Err(test_agent_id(1)),
        "one at a time"
    );
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Disconnect, Duration::ZERO).unwrap();
    connect_agent_with_hello(&registry, 1, Hello::new(1, 3, 0), echo_handler).await.unwrap();
}

#[tokio::test]
async fn drain_drill_stops_new_sessions() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    registry.apply_snapshot(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.apply_snapshot(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    let chosen_agents = || {
        let taker = |_| match route_db(&registry) {
            RouteResult::Agent(chosen) => chosen.lease.tunnel.agent,
            _ => panic!("the other one is there"),
        };
        (0..50).map(taker).collect::<BTreeSet<_>>()
    };
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Drain, TEST_TIMEOUT).unwrap();
    assert_eq!(chosen_agents(), [test_agent_id(2)].into());
    let evaluation = evaluate_group(registry.group(test_group_id()).as_deref(), &Default::default());
    assert_eq!(evaluation.members[&test_agent_id(1)].reason, "out of service for a drill");
    registry.end_drill(test_group_id(), test_agent_id(1));
    assert_eq!(chosen_agents().len(), 2);
}

#[tokio::test]
async fn drill_aborts_when_last_other_agent_disconnects() {
    let registry = Registry::default();
    let (one, two) =
        (connect_agent(&registry, 1, echo_handler).await, connect_agent(&registry, 2, echo_handler).await);
    registry.apply_snapshot(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.apply_snapshot(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Drain, TEST_TIMEOUT).unwrap();
    registry.remove_tunnel(&two.tunnel);
    let RouteResult::Agent(chosen) = route_db(&registry) else { panic!("the member is back") };
    assert_eq!(chosen.lease.tunnel.agent, test_agent_id(1));

    let two = connect_agent_with_hello(&registry, 2, Hello::new(2, 2, 0), echo_handler).await.unwrap();
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Disconnect, TEST_TIMEOUT).unwrap();
    registry.remove_tunnel(&one.tunnel);
    registry.remove_tunnel(&two.tunnel);
    connect_agent_with_hello(&registry, 1, Hello::new(1, 2, 0), echo_handler).await.unwrap();
}

#[tokio::test]
async fn drill_applies_on_gateway_without_tunnels() {
    let registry = Registry::default();
    registry.begin_drill(test_group_id(), test_agent_id(1), DrillMode::Disconnect, TEST_TIMEOUT).unwrap();
    assert_eq!(
        connect_agent_with_hello(&registry, 1, Hello::new(1, 1, 0), echo_handler).await.err(),
        Some(TunnelAdmissionError::Drill)
    );
    let other = connect_agent(&registry, 2, echo_handler).await;
    registry.remove_tunnel(&other.tunnel);
    connect_agent_with_hello(&registry, 1, Hello::new(1, 2, 0), echo_handler).await.unwrap();
}

#[tokio::test]
async fn proposal_fails_without_connected_agent() {
    let registry = Registry::default();
    let asked = registry.propose(test_group_id(), Default::default(), Duration::from_secs(1)).await;
    assert_eq!(asked.err(), Some(GroupRequestError::NoAgent));
}
