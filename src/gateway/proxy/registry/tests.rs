//! Tests for tunnel admission, group views, routing and drills.

use std::time::Duration;

use tokio::time::timeout;
use warren_core::{
    balance::Opened,
    state::{Intent, Verdict},
    status::GroupHealth,
};
use warren_tunnel::Liveness;

use super::*;
use crate::testing::*;

const SOON: Duration = Duration::from_secs(5);

fn plan(registry: &Registry) -> Planned {
    let asked = Asked { resource: &name("db"), tried: &[], caller: 0 };
    registry.entry(group()).plan(asked, rand::random(), Instant::now())
}

#[tokio::test]
async fn a_newer_connection_of_the_same_slot_fences_the_older() {
    let registry = Registry::default();
    let old = connect_as(&registry, 1, Hello::new(7, 1, 0), echoing).await.unwrap();
    let other = connect_as(&registry, 1, Hello::new(7, 2, 1), echoing).await.unwrap();
    let new = connect_as(&registry, 1, Hello::new(7, 3, 0), echoing).await.unwrap();
    assert_eq!(timeout(SOON, old.far.closed()).await.unwrap().reason, CloseReason::Fenced);
    let late = connect_as(&registry, 1, Hello::new(7, 2, 0), echoing).await;
    assert_eq!(late.err(), Some(NotAdmitted::Stale));
    assert_eq!(registry.group(group()).unwrap().members[&agent(1)].serving_tunnels(), 2);
    assert_eq!((new.far.stats().liveness, other.far.stats().liveness), (Liveness::Alive, Liveness::Alive));
}

#[tokio::test]
async fn a_restarted_agent_fences_all_that_it_left() {
    let registry = Registry::default();
    let old = [
        connect_as(&registry, 1, Hello::new(7, 1, 0), echoing).await.unwrap(),
        connect_as(&registry, 1, Hello::new(7, 2, 1), echoing).await.unwrap(),
    ];
    let _new = connect_as(&registry, 1, Hello::new(8, 1, 0), echoing).await.unwrap();
    for old in old {
        assert_eq!(timeout(SOON, old.far.closed()).await.unwrap().reason, CloseReason::Fenced);
        registry.remove(&old.tunnel);
    }
    assert_eq!(registry.group(group()).unwrap().members[&agent(1)].tunnels.len(), 1);
}

#[tokio::test]
async fn of_two_processes_with_one_identity_the_later_start_keeps_its_place() {
    let registry = Registry::default();
    let first = connect_as(&registry, 1, Hello::new(7, 1, 0), echoing).await.unwrap();
    let second = connect_as(&registry, 1, Hello::new(8, 1, 0), echoing).await.unwrap();
    assert_eq!(timeout(SOON, first.far.closed()).await.unwrap().reason, CloseReason::Fenced);
    registry.remove(&first.tunnel);
    // The earlier process reconnects. Without an ordering, the two would keep replacing each other.
    let again = connect_as(&registry, 1, Hello::new(7, 2, 0), echoing).await;
    assert_eq!(again.err(), Some(NotAdmitted::Stale));
    assert_eq!(second.far.stats().liveness, Liveness::Alive);
    registry.remove(&second.tunnel);
    connect_as(&registry, 1, Hello::new(7, 3, 0), echoing).await.unwrap();
}

#[tokio::test]
async fn a_revoked_agent_is_cut_and_does_not_come_back() {
    let registry = Registry::default();
    let cut = connect(&registry, 1, echoing).await;
    let _stays = connect(&registry, 2, echoing).await;
    assert_eq!(registry.cut_agent(group(), agent(1), CloseReason::Revoked), 1);
    assert_eq!(timeout(SOON, cut.far.closed()).await.unwrap().reason, CloseReason::Revoked);
    let back = connect_as(&registry, 1, Hello::new(8, 1, 0), echoing).await;
    assert_eq!(back.err(), Some(NotAdmitted::Revoked));
    assert_eq!(registry.group(group()).unwrap().members.len(), 1);
}

#[tokio::test]
async fn a_revocation_is_news_to_one_group() {
    let registry = Registry::default();
    let (one, two) = (registry.entry(group()), registry.entry(GroupId::from_random(2)));
    let (near, far) = (one.changes(), two.changes());
    registry.cut_agent(group(), agent(1), CloseReason::Revoked);
    assert_eq!((one.revocations(), two.revocations()), (1, 0));
    assert!(near.has_changed().unwrap() && !far.has_changed().unwrap());
    registry.cut_agent(group(), agent(1), CloseReason::Revoked);
    assert_eq!(one.revocations(), 1, "a repeated revocation is not counted");
}

/// At most half of a group is ejected, and a revoked agent does not count as part of the group.
#[tokio::test]
async fn a_revoked_agent_does_not_count_as_one_that_could_serve() {
    let registry = Registry::default();
    let mut members = Vec::new();
    for number in 1..=4 {
        members.push(connect(&registry, number, echoing).await);
    }
    registry.cut_agent(group(), agent(4), CloseReason::Revoked);
    let (group, now) = (registry.entry(group()), Instant::now());
    for number in [1, 2] {
        for _ in 0..20 {
            group.opened(agent(number), Opened::Failed, now);
        }
    }
    assert_eq!(group.ejected(now), [agent(1)]);
}

#[tokio::test]
async fn a_change_counts_once_most_voters_report_it() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    assert!(matches!(plan(&registry), Planned::UnknownGroup));
    registry.observe(&two.tunnel, snapshot(2, &[2], &["db"]));
    assert!(matches!(plan(&registry), Planned::UnknownGroup), "only the bootstrap agent is trusted at first");
    registry.observe(&one.tunnel, Snapshot { applied: 9, ..snapshot(1, &[1, 2], &["db"]) });
    registry.observe(&two.tunnel, snapshot(2, &[1, 2], &[]));
    assert!(matches!(plan(&registry), Planned::Chosen(_)), "the one that lags changes nothing");
    registry.observe(&two.tunnel, Snapshot { applied: 99, epoch: 7, ..snapshot(2, &[2], &[]) });
    assert!(matches!(plan(&registry), Planned::Chosen(_)), "nor does one that contradicts the other");
    for tunnel in [&one.tunnel, &two.tunnel] {
        registry.observe(tunnel, Snapshot { applied: 10, ..snapshot(1, &[1, 2], &[]) });
    }
    assert!(matches!(plan(&registry), Planned::UnknownResource));
}

#[tokio::test]
async fn an_agent_that_names_itself_gets_no_session() {
    let registry = Registry::default();
    let (one, liar) = (connect(&registry, 1, echoing).await, connect(&registry, 9, echoing).await);
    registry.observe(&one.tunnel, snapshot(1, &[1], &["db"]));
    let lie = Snapshot { applied: u64::MAX, epoch: u64::MAX, ..snapshot(9, &[9], &["db", "more"]) };
    registry.observe(&liar.tunnel, lie);
    for _ in 0..20 {
        let Planned::Chosen(chosen) = plan(&registry) else { panic!("the member serves") };
        assert_eq!(chosen.plan.choices, [agent(1)]);
    }
    registry.remove(&one.tunnel);
    assert!(matches!(plan(&registry), Planned::Nobody(_)), "nor when it is the only one here");
    assert!(!registry.group(group()).unwrap().view.as_ref().unwrap().resources.contains_key(&name("more")));
}

#[tokio::test]
async fn a_voter_speaks_for_itself_alone() {
    let registry = Registry::default();
    let connected = [1, 2, 3].map(|number| connect(&registry, number, echoing));
    let connected = futures_util::future::join_all(connected).await;
    for connected in &connected {
        registry.observe(&connected.tunnel, snapshot(1, &[1, 2, 3], &["db"]));
    }
    // Agent 3 has the same config, but claims that the others are down and that there is no quorum.
    let mut lie = Snapshot { quorum: false, leader: None, ..snapshot(3, &[1, 2, 3], &["db"]) };
    let down = || warren_core::state::Judged { verdict: Verdict::Down, ..Default::default() };
    for number in [1, 2] {
        lie.verdicts.insert((agent(number), name("db")), down());
        lie.members.get_mut(&agent(number)).unwrap().verdict = down();
    }
    registry.observe(&connected[2].tunnel, lie);
    let view = registry.group(group()).unwrap().view.clone().unwrap();
    assert!(view.quorum && view.verdicts.is_empty() && view.leader == Some(agent(1)), "{view:?}");
    assert!(view.members.values().all(|member| member.verdict.verdict == Verdict::Up));
    let Planned::Chosen(chosen) = plan(&registry) else { panic!("expected an available agent") };
    assert_eq!(chosen.plan.choices.len(), 3);
}

#[tokio::test]
async fn who_was_recovered_alone_needs_the_others_to_be_revoked() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    for tunnel in [&one.tunnel, &two.tunnel] {
        registry.observe(tunnel, Snapshot { applied: 90, ..snapshot(1, &[1, 2], &["db"]) });
    }
    registry.remove(&two.tunnel);
    let recovered = || Snapshot { epoch: 2, applied: 9, ..snapshot(1, &[1], &["db", "new"]) };
    registry.observe(&one.tunnel, recovered());
    let resources = || registry.group(group()).unwrap().view.as_ref().unwrap().resources.len();
    let choices = || match plan(&registry) {
        Planned::Chosen(chosen) => chosen.plan.choices,
        _ => Vec::new(),
    };
    assert_eq!((choices(), resources()), (vec![agent(1)], 2));
    let two = connect_as(&registry, 2, Hello::new(8, 1, 0), echoing).await.unwrap();
    registry.observe(&two.tunnel, Snapshot { applied: 90, quorum: false, ..snapshot(2, &[1, 2], &["db"]) });
    assert_eq!((choices().len(), resources()), (2, 2), "two voters disagree");
    registry.cut_agent(group(), agent(2), CloseReason::Revoked);
    assert_eq!((choices(), resources()), (vec![agent(1)], 2));
    assert!(registry.is_settled(group()));
}

#[tokio::test]
async fn what_people_took_out_does_not_come_back_with_who_has_not_heard() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    let mut view = Snapshot { applied: 9, ..snapshot(1, &[1, 2], &["db"]) };
    view.members.get_mut(&agent(2)).unwrap().intent = Intent::Draining;
    registry.observe(&two.tunnel, Snapshot { quorum: false, ..snapshot(2, &[1, 2], &["db"]) });
    registry.observe(&one.tunnel, view);
    registry.remove(&one.tunnel);
    registry.observe(&two.tunnel, Snapshot { quorum: false, ..snapshot(2, &[1, 2], &["db"]) });
    assert!(matches!(plan(&registry), Planned::Nobody(_)), "member 2 drains");
    let observed = registry.group(group()).unwrap();
    assert!(!observed.view.as_ref().unwrap().quorum, "the quorum flag is still current");
}

#[tokio::test]
async fn a_session_goes_to_a_member_that_fits_and_is_counted_at_once() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    let mut view = snapshot(1, &[1, 2], &["db"]);
    let down = warren_core::state::Judged { verdict: Verdict::Down, ..Default::default() };
    view.verdicts.insert((agent(1), name("db")), down);
    registry.observe(&one.tunnel, view.clone());
    registry.observe(&two.tunnel, Snapshot { member: agent(2), ..view });
    let Planned::Chosen(chosen) = plan(&registry) else { panic!("expected an available agent") };
    assert_eq!((chosen.lease.tunnel.agent, chosen.name.as_str()), (agent(2), "a2"));
    let sessions = |number| registry.group(group()).unwrap().members[&agent(number)].sessions;
    assert_eq!(sessions(2), 1);
    drop(chosen);
    assert_eq!(sessions(2), 0);
}

#[tokio::test]
async fn a_member_that_drains_is_passed_over() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    registry.observe(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.observe(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    let far = one.far.clone();
    tokio::spawn(async move { far.drain(SOON, "stops").await });
    until("the drain is seen", || registry.group(group()).unwrap().members[&agent(1)].serving_tunnels() == 0)
        .await;
    for _ in 0..20 {
        let Planned::Chosen(chosen) = plan(&registry) else { panic!("the other one is there") };
        assert_eq!(chosen.lease.tunnel.agent, agent(2));
    }
    let judgement = judge(registry.group(group()).as_deref(), &[]);
    assert_eq!(judgement.members[&agent(1)].status.as_str(), "Draining");
    assert_eq!(judgement.group.status, GroupHealth::AtRisk);
}

#[tokio::test]
async fn a_member_that_is_cut_for_a_drill_gets_no_tunnel_until_its_time_is_over() {
    let registry = Registry::default();
    let (cut, _stays) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    registry.begin_drill(group(), agent(1), Out::Cut, SOON).unwrap();
    assert_eq!(timeout(SOON, cut.far.closed()).await.unwrap().reason, CloseReason::NotAlive);
    registry.remove(&cut.tunnel);
    let early = connect_as(&registry, 1, Hello::new(1, 2, 0), echoing).await;
    assert_eq!(early.err(), Some(NotAdmitted::Drill));
    assert_eq!(registry.begin_drill(group(), agent(2), Out::Cut, SOON), Err(agent(1)), "one at a time");
    registry.begin_drill(group(), agent(1), Out::Cut, Duration::ZERO).unwrap();
    connect_as(&registry, 1, Hello::new(1, 3, 0), echoing).await.unwrap();
}

#[tokio::test]
async fn a_member_that_is_drained_for_a_drill_gets_nothing_new() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    registry.observe(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.observe(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    let takers = || {
        let taker = |_| match plan(&registry) {
            Planned::Chosen(chosen) => chosen.lease.tunnel.agent,
            _ => panic!("the other one is there"),
        };
        (0..50).map(taker).collect::<BTreeSet<_>>()
    };
    registry.begin_drill(group(), agent(1), Out::Drained, SOON).unwrap();
    assert_eq!(takers(), [agent(2)].into());
    let judgement = judge(registry.group(group()).as_deref(), &[]);
    assert_eq!(judgement.members[&agent(1)].reason, "out of service for a drill");
    registry.end_drill(group(), agent(1));
    assert_eq!(takers().len(), 2);
}

#[tokio::test]
async fn a_drill_ends_when_the_last_other_member_goes() {
    let registry = Registry::default();
    let (one, two) = (connect(&registry, 1, echoing).await, connect(&registry, 2, echoing).await);
    registry.observe(&one.tunnel, snapshot(1, &[1, 2], &["db"]));
    registry.observe(&two.tunnel, snapshot(2, &[1, 2], &["db"]));
    registry.begin_drill(group(), agent(1), Out::Drained, SOON).unwrap();
    registry.remove(&two.tunnel);
    let Planned::Chosen(chosen) = plan(&registry) else { panic!("the member is back") };
    assert_eq!(chosen.lease.tunnel.agent, agent(1));

    let two = connect_as(&registry, 2, Hello::new(2, 2, 0), echoing).await.unwrap();
    registry.begin_drill(group(), agent(1), Out::Cut, SOON).unwrap();
    registry.remove(&one.tunnel);
    registry.remove(&two.tunnel);
    connect_as(&registry, 1, Hello::new(1, 2, 0), echoing).await.unwrap();
}

#[tokio::test]
async fn a_member_is_cut_where_its_group_has_no_tunnel_yet() {
    let registry = Registry::default();
    registry.begin_drill(group(), agent(1), Out::Cut, SOON).unwrap();
    assert_eq!(connect_as(&registry, 1, Hello::new(1, 1, 0), echoing).await.err(), Some(NotAdmitted::Drill));
    let other = connect(&registry, 2, echoing).await;
    registry.remove(&other.tunnel);
    connect_as(&registry, 1, Hello::new(1, 2, 0), echoing).await.unwrap();
}

#[tokio::test]
async fn without_a_member_nobody_can_be_asked() {
    let registry = Registry::default();
    let asked = registry.propose(group(), Default::default(), Duration::from_secs(1)).await;
    assert_eq!(asked.err(), Some(ProposeError::NoMember));
}
