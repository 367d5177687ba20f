use std::time::Duration;

use warren_core::status::SessionEvent;
use warren_fleet::{
    registry::{EnrolledAgent, PeerGroupReports, RegistrySettings, RemoteAgent},
    testing::{
        add_offline_group, connect_agent, echo_handler, group_at, name, test_agent_id,
        test_group_id,
    },
};

use super::*;

fn new_metrics() -> GroupMetrics {
    GroupMetrics::new(
        Registry::default(),
        SessionLog::default(),
        "https://warren.example",
    )
}

fn samples(metrics: &GroupMetrics) -> Vec<String> {
    let text = metrics.render();
    let lines = text.lines().filter(|line| line.starts_with("warren_"));
    lines.map(str::to_owned).collect()
}

#[track_caller]
fn assert_has(samples: &[String], expected: &str) {
    assert!(samples.iter().any(|line| line == expected), "{samples:#?}");
}

#[tokio::test]
async fn idle_group_has_at_most_ten_series() {
    let metrics = new_metrics();
    let registry = &metrics.registry;
    add_offline_group(registry, test_group_id());
    registry
        .get_or_create_group(test_group_id())
        .set_expected_agents(1);
    let of_groups = || {
        let mut all = samples(&metrics);
        all.retain(|line| line.contains("group="));
        all
    };
    let offline = of_groups();
    assert!(offline.len() <= 10, "{offline:#?}");

    let agent = connect_agent(registry, 1, echo_handler).await;
    group_at(1, &[1], &["db"]).report(registry, &agent.tunnel);
    let connected = of_groups();
    assert!(connected.len() <= 10, "{connected:#?}");
    let group = test_group_id();
    assert_has(&connected, &format!("{TUNNELS}{{group=\"{group}\"}} 1"));
}

#[test]
fn series_without_group_labels_are_sums() {
    let registry = Registry::new(RegistrySettings {
        drops_group_labels: true,
        ..RegistrySettings::default()
    });
    let metrics = GroupMetrics::new(registry, SessionLog::default(), "https://warren.example");
    let registry = &metrics.registry;
    let groups = [1, 2, 3, 4].map(GroupId::from_random);
    for group in groups {
        add_offline_group(registry, group);
        let meters = registry.session_meters(group);
        meters.record_open_duration(Duration::from_millis(200));
        meters.count_ended("closed");
    }
    let at_peer = [(test_agent_id(1), RemoteAgent::default())].into();
    registry.set_peer_reports(
        groups[0],
        PeerGroupReports {
            agents: at_peer,
            ..Default::default()
        },
    );
    registry.confirm_peer_reports();
    registry.remove_group(groups[1], warren_tunnel::CloseReason::Revoked);

    let all = samples(&metrics);
    assert!(all.iter().all(|line| !line.contains("group=")), "{all:#?}");
    assert_has(
        &all,
        &format!("{AGENT_STATUS}{{status=\"no_response\",role=\"voter\"}} 2"),
    );
    assert_has(&all, &format!("{SESSIONS_TOTAL}{{result=\"closed\"}} 4"));
    assert_has(
        &all,
        &format!("{SESSION_OPEN_DURATION}_bucket{{le=\"0.1\"}} 0"),
    );
    assert_has(
        &all,
        &format!("{SESSION_OPEN_DURATION}_bucket{{le=\"0.25\"}} 4"),
    );
}

#[test]
fn group_at_a_peer_gateway_is_never_reported_as_down() {
    let metrics = new_metrics();
    let registry = &metrics.registry;
    add_offline_group(registry, test_group_id());
    let state = || {
        samples(&metrics)
            .into_iter()
            .find(|line| line.starts_with(GROUP_STATE))
    };
    assert!(state().unwrap().contains("down"));

    let agents = [(test_agent_id(1), RemoteAgent::default())].into();
    registry.set_peer_reports(
        test_group_id(),
        PeerGroupReports {
            agents,
            ..Default::default()
        },
    );
    registry.confirm_peer_reports();
    assert_eq!(state(), None);

    registry.expire_peer_reports(Instant::now() + Duration::from_secs(60));
    assert!(
        state().unwrap().contains("unknown"),
        "the store is unavailable"
    );

    let unreachable_agents = vec![test_agent_id(1)];
    registry.set_peer_reports(
        test_group_id(),
        PeerGroupReports {
            unreachable_agents,
            ..Default::default()
        },
    );
    registry.confirm_peer_reports();
    assert!(state().unwrap().contains("unknown"), "the peer is cut off");
}

#[test]
fn status_gauge_covers_a_limited_number_of_enrolled_agents() {
    let metrics = new_metrics();
    let registry = &metrics.registry;
    let count_serving = || {
        let all = samples(&metrics);
        all.iter()
            .filter(|line| line.starts_with(AGENT_STATUS))
            .count()
    };
    add_offline_group(registry, test_group_id());
    let members: Vec<_> = (1..=300).collect();
    registry.set_routing_inputs(test_group_id(), group_at(1, &members, &[]).inputs());
    assert_eq!(count_serving(), 1, "the store knows only one");

    // All agents have the same name.
    let enrolled = |number| {
        (
            test_agent_id(number),
            EnrolledAgent::named(name("site")).into(),
        )
    };
    registry
        .get_or_create_group(test_group_id())
        .with_health_tracker(|tracker| tracker.facts.enrolled.extend((1..=300).map(enrolled)));
    assert_eq!(count_serving(), MAX_AGENT_SERIES);
}

#[tokio::test]
async fn learners_add_no_series_to_an_idle_group() {
    let metrics = new_metrics();
    let registry = &metrics.registry;
    add_offline_group(registry, test_group_id());
    let members = [1, 2, 3, 4, 5, 6, 7, 8];
    let mut agents = Vec::new();
    for number in members {
        let agent = connect_agent(registry, number, echo_handler).await;
        let mut group = group_at(number, &members, &["db"]);
        for member in Arc::make_mut(&mut group.snapshot.members)
            .values_mut()
            .skip(5)
        {
            member.role = Some(MembershipRole::Learner);
        }
        group.report(registry, &agent.tunnel);
        agents.push(agent);
    }
    let enrolled = members.map(|id| {
        (
            test_agent_id(id),
            Box::new(EnrolledAgent::named(name(&format!("a{id}")))),
        )
    });
    let entry = registry.get_or_create_group(test_group_id());
    entry.with_health_tracker(|tracker| tracker.facts.enrolled = enrolled.into());
    let mut all = samples(&metrics);
    all.retain(|line| line.contains("group="));
    assert_eq!(all.len(), 10, "{all:#?}");
}

#[tokio::test]
async fn resource_is_unknown_without_the_reports_of_its_other_gateways() {
    let registry = &new_metrics().registry;
    let agent = connect_agent(registry, 1, echo_handler).await;
    group_at(1, &[1], &["db"]).report(registry, &agent.tunnel);
    let reports = PeerGroupReports {
        agents: [(test_agent_id(1), RemoteAgent::default())].into(),
        ..Default::default()
    };
    registry.set_peer_reports(test_group_id(), reports);
    let reason = || {
        let report = registry.health().evaluate_health(test_group_id(), now_ms());
        report.evaluation.resources[&name("db")].reason
    };
    assert_eq!(reason(), StateReason::SessionsElsewhere);
    registry.confirm_peer_reports();
    assert_eq!(reason(), StateReason::Ok);
}

#[tokio::test]
async fn only_an_existing_resource_with_callers_has_counters() {
    let metrics = new_metrics();
    let registry = &metrics.registry;
    let group = test_group_id();
    add_offline_group(registry, group);
    let agent = connect_agent(registry, 1, echo_handler).await;
    group_at(1, &[1], &["db", "idle"]).report(registry, &agent.tunnel);
    for resource in ["db", "guessed"] {
        registry.record_session_event(
            group,
            &name(resource),
            SessionEvent::Rejected("token_expired"),
        );
    }

    let mut all = samples(&metrics);
    all.retain(|line| line.contains("resource="));
    assert!(all.iter().all(|line| line.contains("\"db\"")), "{all:#?}");
    let labels = format!("group=\"{group}\",resource=\"db\",reason=\"token_expired\"");
    assert_has(&all, &format!("{RESOURCE_REJECTED_TOTAL}{{{labels}}} 1"));
}

#[test]
fn label_value_cannot_add_labels_or_lines() {
    let mut text = String::new();
    write_labels(
        &mut text,
        &[("detail", &escape("a\\\",b=\"\n")), ("empty", "")],
        LabelSet::All,
    );
    assert_eq!(text, r#"{detail="a\\\",b=\"\n"}"#);
}
