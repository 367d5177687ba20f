//! Tests for tunnel admission, group views and routing.

use std::time::Duration;

use tokio::time::timeout;
use warren_balance::OpenOutcome;
use warren_core::{
    config::GroupDocument,
    group::{signed_config::Setting, state::HealthState},
    status::ServiceState,
};
use warren_tunnel::Liveness;

use super::*;
use crate::testing::*;

mod placement;
mod retirement;

const TEST_TIMEOUT: Duration = Duration::from_secs(5);

fn route_db(registry: &Registry) -> RouteResult {
    let db = name("db");
    registry.get_or_create_group(test_group_id()).route(
        RouteRequest::new(&db, 0),
        rand::random(),
        Instant::now(),
    )
}

#[tokio::test]
async fn newer_tunnel_replaces_older_in_same_slot() {
    let registry = Registry::default();
    let old = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler)
        .await
        .unwrap();
    let other = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 1), echo_handler)
        .await
        .unwrap();
    let new = connect_agent_with_hello(&registry, 1, Hello::new(7, 3, 0), echo_handler)
        .await
        .unwrap();
    assert_eq!(
        timeout(TEST_TIMEOUT, old.agent_end.closed())
            .await
            .unwrap()
            .reason,
        CloseReason::Fenced
    );
    let late = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 0), echo_handler).await;
    assert_eq!(late.err(), Some(TunnelAdmissionError::Stale));
    assert_eq!(
        registry.group(test_group_id()).unwrap().members[&test_agent_id(1)].serving_tunnels(),
        2
    );
    assert_eq!(
        (
            new.agent_end.stats().liveness,
            other.agent_end.stats().liveness
        ),
        (Liveness::Alive, Liveness::Alive)
    );
}

#[tokio::test]
async fn running_version_overrides_the_recorded_one_at_every_gateway() {
    let mut group = group_at(1, &[1], &[]);
    group.member_mut(1).version = "2.0.0".into();
    let report = group.snapshot.self_report.update.get_or_insert_default();
    report.version = "1.0.0".into();
    let peer = Registry::default();
    peer.set_routing_inputs(test_group_id(), group.inputs());
    let local = Registry::default();
    let agent = connect_agent(&local, 1, echo_handler).await;
    group.report(&local, &agent.tunnel);
    let published = placement::published_agents(&local);
    peer.set_peer_reports(
        test_group_id(),
        PeerGroupReports {
            agents: published,
            ..Default::default()
        },
    );
    peer.confirm_peer_reports();
    for registry in [local, peer] {
        let observed = registry.observe_group(test_group_id()).unwrap();
        let view = observed.view.as_ref().unwrap();
        assert_eq!(view.members[&test_agent_id(1)].version, "1.0.0");
    }
}

#[tokio::test]
async fn brief_connection_is_reported_once() {
    let registry = Registry::default();
    let agent = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler)
        .await
        .unwrap();
    registry.remove_tunnel(&agent.tunnel);
    assert_eq!(registry.take_arrivals(), BTreeSet::from([test_agent_id(1)]));
    assert_eq!(registry.take_arrivals(), BTreeSet::new());
}

#[tokio::test]
async fn agent_restart_closes_all_old_tunnels() {
    let registry = Registry::default();
    let old = [
        connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler)
            .await
            .unwrap(),
        connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 1), echo_handler)
            .await
            .unwrap(),
    ];
    let _new = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler)
        .await
        .unwrap();
    for old in old {
        assert_eq!(
            timeout(TEST_TIMEOUT, old.agent_end.closed())
                .await
                .unwrap()
                .reason,
            CloseReason::Fenced
        );
        registry.remove_tunnel(&old.tunnel);
    }
    assert_eq!(
        registry.group(test_group_id()).unwrap().members[&test_agent_id(1)]
            .tunnels
            .len(),
        1
    );
}

#[tokio::test]
async fn later_boot_wins_between_processes_with_same_identity() {
    let registry = Registry::default();
    let first = connect_agent_with_hello(&registry, 1, Hello::new(7, 1, 0), echo_handler)
        .await
        .unwrap();
    let second = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler)
        .await
        .unwrap();
    assert_eq!(
        timeout(TEST_TIMEOUT, first.agent_end.closed())
            .await
            .unwrap()
            .reason,
        CloseReason::Fenced
    );
    registry.remove_tunnel(&first.tunnel);
    // The earlier process reconnects. Without an ordering, the two would keep replacing each other.
    let again = connect_agent_with_hello(&registry, 1, Hello::new(7, 2, 0), echo_handler).await;
    assert_eq!(again.err(), Some(TunnelAdmissionError::Stale));
    assert_eq!(second.agent_end.stats().liveness, Liveness::Alive);
    registry.remove_tunnel(&second.tunnel);
    connect_agent_with_hello(&registry, 1, Hello::new(7, 3, 0), echo_handler)
        .await
        .unwrap();
}

#[tokio::test]
async fn revoked_agent_is_disconnected_and_rejected() {
    let registry = Registry::default();
    let cut = connect_agent(&registry, 1, echo_handler).await;
    let _stays = connect_agent(&registry, 2, echo_handler).await;
    assert_eq!(
        registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked),
        1
    );
    assert_eq!(
        timeout(TEST_TIMEOUT, cut.agent_end.closed())
            .await
            .unwrap()
            .reason,
        CloseReason::Revoked
    );
    let back = connect_agent_with_hello(&registry, 1, Hello::new(8, 1, 0), echo_handler).await;
    assert_eq!(back.err(), Some(TunnelAdmissionError::Revoked));
    assert_eq!(registry.group(test_group_id()).unwrap().members.len(), 1);
}

#[tokio::test]
async fn revocation_notifies_only_its_group() {
    let registry = Registry::default();
    let one = registry.get_or_create_group(test_group_id());
    let two = registry.get_or_create_group(GroupId::from_random(2));
    let near = one.watch();
    let far = two.watch();
    registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked);
    assert_eq!((one.revocation_count(), two.revocation_count()), (1, 0));
    assert!(near.has_changed().unwrap() && !far.has_changed().unwrap());
    registry.disconnect_agent(test_group_id(), test_agent_id(1), CloseReason::Revoked);
    assert_eq!(
        one.revocation_count(),
        1,
        "a repeated revocation is not counted"
    );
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
    let group = registry.get_or_create_group(test_group_id());
    let now = Instant::now();
    for number in [1, 2] {
        for _ in 0..20 {
            group.record_open_outcome(test_agent_id(number), OpenOutcome::Failed, now);
        }
    }
    assert_eq!(group.ejected_agents(now), [test_agent_id(1)]);
}

#[tokio::test]
async fn only_routable_members_get_sessions() {
    let registry = Registry::default();
    let member = connect_agent(&registry, 1, echo_handler).await;
    let liar = connect_agent(&registry, 9, echo_handler).await;
    assert!(matches!(route_db(&registry), RouteResult::UnknownGroup));
    let group = group_at(1, &[1], &["db"]);
    group.clone().report(&registry, &member.tunnel);
    registry.apply_snapshot(&liar.tunnel, group_at(9, &[9], &["db"]).snapshot);
    for _ in 0..20 {
        let RouteResult::Agent(chosen) = route_db(&registry) else {
            panic!("the member serves")
        };
        assert_eq!(chosen.plan.choices, [test_agent_id(1)]);
    }
    registry.set_routing_inputs(
        test_group_id(),
        RoutingInputs {
            routable: [(test_agent_id(1), 0), (test_agent_id(9), u64::MAX)].into(),
            ..group.inputs()
        },
    );
    assert!(
        matches!(route_db(&registry), RouteResult::NoAgent(_)),
        "the controller has not checked this connection of the member"
    );
}

#[tokio::test]
async fn old_target_serves_while_a_change_is_pending_unless_access_has_changed() {
    let registry = Registry::default();
    let member = connect_agent(&registry, 1, echo_handler).await;
    let installed = group_at(1, &[1], &["db"]);
    installed.clone().report(&registry, &member.tunnel);
    for (listen, is_served) in [(":0", true), (":5000", false)] {
        let elsewhere =
            GroupDocument::parse("test", "resources: {db: {target: 'other:1', agents: [a7]}}")
                .unwrap()
                .config;
        let moved = Setting::resource(
            name("db"),
            elsewhere.resources[&name("db")].clone(),
            listen.parse().unwrap(),
        );
        let pending = installed.clone().with(vec![moved]);
        // The two changes have the same version.
        registry.set_routing_inputs(test_group_id(), installed.inputs());
        registry.set_routing_inputs(
            test_group_id(),
            RoutingInputs {
                installed_revision: 1,
                ..pending.inputs()
            },
        );
        assert_eq!(
            matches!(route_db(&registry), RouteResult::Agent(chosen) if chosen.min_revision == 1),
            is_served,
            "{listen}"
        );
    }
}

#[tokio::test]
async fn one_voter_cannot_mark_others_down() {
    let registry = Registry::default();
    let connected = [1, 2, 3].map(|number| connect_agent(&registry, number, echo_handler));
    let connected = futures_util::future::join_all(connected).await;
    for connected in &connected {
        group_at(1, &[1, 2, 3], &["db"]).report(&registry, &connected.tunnel);
    }
    // Agent 3 has the same config, but claims that the others are down and that there is no quorum.
    let mut lie = Snapshot {
        quorum: false,
        leader: None,
        ..group_at(3, &[1, 2, 3], &["db"]).snapshot
    };
    let down = || warren_core::group::state::HealthRecord {
        status: HealthState::Down,
        ..Default::default()
    };
    for number in [1, 2] {
        lie.resource_health
            .insert((test_agent_id(number), name("db")), down());
        lie.member_health.insert(test_agent_id(number), down());
    }
    registry.apply_snapshot(&connected[2].tunnel, lie);
    let view = registry
        .group(test_group_id())
        .unwrap()
        .view
        .clone()
        .unwrap();
    assert!(
        view.quorum && view.resource_health.is_empty() && view.leader == Some(test_agent_id(1)),
        "{view:?}"
    );
    assert!(
        view.members
            .values()
            .all(|member| member.health.status == HealthState::Up)
    );
    let RouteResult::Agent(chosen) = route_db(&registry) else {
        panic!("expected an available agent")
    };
    assert_eq!(chosen.plan.choices.len(), 3);
}

#[tokio::test]
async fn routing_picks_healthy_agent_and_counts_session() {
    let registry = Registry::default();
    let one = connect_agent(&registry, 1, echo_handler).await;
    let two = connect_agent(&registry, 2, echo_handler).await;
    let mut view = group_at(1, &[1, 2], &["db"]);
    let down = warren_core::group::state::HealthRecord {
        status: HealthState::Down,
        ..Default::default()
    };
    view.snapshot
        .resource_health
        .insert((test_agent_id(1), name("db")), down);
    view.clone().report(&registry, &one.tunnel);
    registry.apply_snapshot(
        &two.tunnel,
        Snapshot {
            member: test_agent_id(2),
            ..view.snapshot
        },
    );
    let RouteResult::Agent(chosen) = route_db(&registry) else {
        panic!("expected an available agent")
    };
    assert_eq!(
        (chosen.session.agent, chosen.name.as_str()),
        (test_agent_id(2), "a2")
    );
    let sessions = |number| {
        registry
            .own_usage(test_group_id())
            .get(&test_agent_id(number))
            .map_or(0, |usage| usage.sessions)
    };
    assert_eq!(sessions(2), 1);
    drop(chosen);
    assert_eq!(sessions(2), 0);
}

#[tokio::test]
async fn draining_agent_gets_no_sessions() {
    let registry = Registry::default();
    let one = connect_agent(&registry, 1, echo_handler).await;
    let two = connect_agent(&registry, 2, echo_handler).await;
    group_at(1, &[1, 2], &["db"]).report(&registry, &one.tunnel);
    group_at(2, &[1, 2], &["db"]).report(&registry, &two.tunnel);
    let far = one.agent_end.clone();
    tokio::spawn(async move { far.drain(TEST_TIMEOUT, "stops").await });
    wait_until("the drain is seen", || {
        registry.group(test_group_id()).unwrap().members[&test_agent_id(1)].serving_tunnels() == 0
    })
    .await;
    for _ in 0..20 {
        let RouteResult::Agent(chosen) = route_db(&registry) else {
            panic!("the other one is there")
        };
        assert_eq!(chosen.session.agent, test_agent_id(2));
    }
    let evaluation = evaluate_group(
        &registry.group(test_group_id()).unwrap(),
        &Default::default(),
    );
    assert_eq!(
        evaluation.members[&test_agent_id(1)].status.as_str(),
        "Draining"
    );
    assert_eq!(evaluation.group.state(), ServiceState::AtRisk);
}
