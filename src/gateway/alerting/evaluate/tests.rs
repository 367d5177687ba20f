use std::{sync::Arc, time::Instant};

use warren_core::group::state::{HealthRecord as Said, HealthState};
use warren_proxy::{
    registry::{
        AgentObservation, GroupFacts, RoutedMember, RoutingTable, TunnelObservation, evaluate_group,
    },
    testing::group_at,
};
use warren_store::testing::{name, test_agent_id, test_group_id};

use super::*;

const AFTER_GRACE_MS: u64 = millis(Timing::DEFAULT.reconnect_grace) * 2;

/// An evaluator and a group of three agents, some of which are connected to this gateway.
struct EvaluatorFixture {
    evaluator: AlertEvaluator,
    view: RoutingTable,
    self_report: warren_api::v1::SelfReport,
    connected: Vec<u64>,
    stopped: Vec<u64>,
}

impl EvaluatorFixture {
    fn new() -> Self {
        let mut fixture = Self {
            evaluator: AlertEvaluator::new(0),
            view: group_at(1, &[1, 2, 3], &["db", "web"]).table(),
            self_report: Default::default(),
            connected: vec![1, 2, 3],
            stopped: Vec::new(),
        };
        assert_eq!(fixture.evaluate(0), GroupEvaluation::Connected(Vec::new()));
        fixture
    }

    fn evaluate(&mut self, now_ms: u64) -> GroupEvaluation {
        let tunnel = || TunnelObservation {
            since: Instant::now(),
            liveness: warren_tunnel::Liveness::Alive,
            rtt: None,
            draining: false,
        };
        let member = |number: u64| {
            let tunnels = if self.connected.contains(&number) {
                vec![tunnel()]
            } else {
                Vec::new()
            };
            let stopped = self.stopped.contains(&number);
            let mut report = group_at(number, &[1, 2, 3], &["db", "web"]).snapshot;
            report
                .resource_health
                .clone_from(&self.view.resource_health);
            report.self_report = self.self_report.clone();
            report.quorum = self.view.quorum;
            let snapshot = Some(Arc::new(report));
            (
                test_agent_id(number),
                AgentObservation {
                    tunnels,
                    snapshot,
                    stopped,
                    ..Default::default()
                },
            )
        };
        let members = if self.connected.is_empty() && self.evaluator.seen_agents.is_empty() {
            BTreeMap::new()
        } else {
            (1..=3).map(member).collect()
        };
        let group = GroupObservation {
            group: test_group_id(),
            label: "site".into(),
            view: Some(Arc::new(self.view.clone())),
            members,
        };
        let facts = GroupFacts {
            renewal_overdue_s: 100,
            now_s: now_ms / 1_000,
            ..Default::default()
        };
        let evaluation = evaluate_group(&group, &facts);
        let standing = GroupHealthReport {
            evaluation,
            since_ms: 0,
            members_since_ms: BTreeMap::new(),
        };
        self.evaluator.evaluate(
            &group,
            &standing,
            &BTreeMap::new(),
            |id| id == test_agent_id(9),
            now_ms,
        )
    }
}

fn describe_alerts(alerts: &[Alert]) -> Vec<String> {
    alerts
        .iter()
        .map(|alert| format!("{} {}", alert.kind, alert.name))
        .collect()
}

fn expect_connected(evaluation: GroupEvaluation) -> Vec<Alert> {
    let GroupEvaluation::Connected(alerts) = evaluation else {
        panic!("{evaluation:?}")
    };
    alerts
}

#[test]
fn disconnected_agent_alerts_unless_drained_disabled_or_revoked() {
    let mut fixture = EvaluatorFixture::new();
    fixture.connected = vec![1, 2];
    assert_eq!(
        describe_alerts(&expect_connected(fixture.evaluate(1))),
        ["agent_not_responding a3"]
    );
    fixture.stopped = vec![3];
    assert!(
        expect_connected(fixture.evaluate(1))[0].expected,
        "the agent shut down gracefully"
    );
    for state in [MemberAdminState::Draining, MemberAdminState::Disabled] {
        fixture
            .view
            .members
            .get_mut(&test_agent_id(3))
            .unwrap()
            .admin_state = state;
        assert_eq!(expect_connected(fixture.evaluate(1)), []);
    }
    // A revoked agent that the group has not removed yet.
    let member = fixture.view.members.remove(&test_agent_id(3)).unwrap();
    fixture.view.members.insert(
        test_agent_id(9),
        Box::new(RoutedMember {
            admin_state: MemberAdminState::Enabled,
            ..*member
        }),
    );
    assert_eq!(expect_connected(fixture.evaluate(1)), []);
}

#[test]
fn group_is_down_when_all_agents_are_disconnected_or_disabled() {
    let mut fixture = EvaluatorFixture::new();
    fixture.connected = Vec::new();
    let GroupEvaluation::Disconnected(alerts) = fixture.evaluate(1) else {
        panic!()
    };
    assert_eq!(
        describe_alerts(&alerts),
        [
            "agent_not_responding a1",
            "agent_not_responding a2",
            "agent_not_responding a3",
            "group_down site"
        ]
    );
    fixture
        .view
        .members
        .values_mut()
        .for_each(|member| member.admin_state = MemberAdminState::Disabled);
    let GroupEvaluation::Disconnected(alerts) = fixture.evaluate(1) else {
        panic!()
    };
    assert_eq!(describe_alerts(&alerts), ["group_down site"]);
    assert_eq!(alerts[0].condition, "all_agents_drained");
}

#[test]
fn resource_down_on_all_agents_alerts_with_sanitized_reason() {
    let mut fixture = EvaluatorFixture::new();
    let down = |detail: &str| Said {
        status: HealthState::Down,
        detail: detail.into(),
        ..Said::default()
    };
    fixture.view.resource_health = [1, 2]
        .map(|number| {
            (
                (test_agent_id(number), name("db")),
                down("refused\r\nBcc: x"),
            )
        })
        .into();
    assert!(
        !describe_alerts(&expect_connected(fixture.evaluate(1)))
            .contains(&"resource_down db".to_owned()),
        "one agent still reaches the target"
    );
    fixture
        .view
        .resource_health
        .insert((test_agent_id(3), name("db")), down("refused\r\nBcc: x"));
    let alerts = expect_connected(fixture.evaluate(1));
    assert_eq!(describe_alerts(&alerts), ["resource_down db"]);
    assert_eq!(
        alerts[0].reason, "refused  Bcc: x",
        "line breaks are replaced"
    );
    fixture.view.quorum = false;
    assert_eq!(
        describe_alerts(&expect_connected(fixture.evaluate(1))),
        ["no_quorum site", "resource_down db"]
    );
}

#[test]
fn no_alerts_during_startup_grace_period() {
    let view = group_at(1, &[1, 2, 3], &[]).table();
    let mut fixture = EvaluatorFixture {
        evaluator: AlertEvaluator::new(0),
        view,
        self_report: Default::default(),
        connected: Vec::new(),
        stopped: Vec::new(),
    };
    assert_eq!(fixture.evaluate(1_000), GroupEvaluation::Unknown);
    fixture.connected = vec![1];
    assert_eq!(fixture.evaluate(2_000), GroupEvaluation::Unknown);
    assert_eq!(
        describe_alerts(&expect_connected(fixture.evaluate(AFTER_GRACE_MS))),
        ["agent_not_responding a2", "agent_not_responding a3"]
    );
    fixture.evaluator = AlertEvaluator::new(0);
    fixture.connected = Vec::new();
    let GroupEvaluation::Disconnected(alerts) = fixture.evaluate(AFTER_GRACE_MS) else {
        panic!("expected a disconnected group")
    };
    assert_eq!(alerts.len(), 4);
}

#[test]
fn overdue_certificate_renewal_alerts() {
    let mut fixture = EvaluatorFixture::new();
    fixture.self_report.certificate_expires_s = 1_101;
    assert_eq!(expect_connected(fixture.evaluate(1_000_000)), []);
    fixture.self_report.certificate_expires_s = 1_099;
    let alerts = expect_connected(fixture.evaluate(1_000_000));
    assert_eq!(describe_alerts(&alerts)[0], "certificate_expiring a1");
    assert_eq!(alerts[0].reason, "valid until 1970-01-01T00:18:19Z");
}

#[test]
fn only_alerts_observed_by_all_gateways_count() {
    let unresponsive = |id: &str, expected| Alert {
        kind: AlertKind::AgentNotResponding,
        id: id.into(),
        name: id.into(),
        reason: String::new(),
        condition: String::new(),
        expected,
    };
    let [one, two] = [
        vec![unresponsive("a", false), unresponsive("b", false)],
        vec![unresponsive("b", true), unresponsive("c", false)],
    ];
    assert_eq!(
        intersect_alerts([&one, &two].into_iter()),
        Some(vec![unresponsive("b", true)])
    );
    assert_eq!(
        intersect_alerts([&one, &Vec::new()].into_iter()),
        Some(Vec::new()),
        "one gateway observes no alerts"
    );
    assert_eq!(intersect_alerts(std::iter::empty()), None);
}

#[test]
fn deleted_resource_is_not_reported_as_recovered() {
    let mut fixture = EvaluatorFixture::new();
    let down = || Said {
        status: HealthState::Down,
        ..Said::default()
    };
    fixture.view.resource_health = [1, 2, 3]
        .map(|number| ((test_agent_id(number), name("db")), down()))
        .into();
    let alert = expect_connected(fixture.evaluate(1)).remove(0);
    assert_eq!(
        determine_resolution(&alert, &fixture.view, |_| false),
        AlertResolution::Recovered
    );
    Arc::make_mut(&mut fixture.view.resources).remove(&name("db"));
    assert_eq!(expect_connected(fixture.evaluate(1)), []);
    let ended = determine_resolution(&alert, &fixture.view, |_| false);
    assert_eq!(alert.describe_resolution(ended), "resource db was deleted");
}

#[test]
fn removed_or_disabled_agent_is_not_reported_as_recovered() {
    let mut fixture = EvaluatorFixture::new();
    fixture.connected = vec![1, 2];
    let alert = expect_connected(fixture.evaluate(1)).remove(0);
    assert_eq!(
        determine_resolution(&alert, &fixture.view, |_| false),
        AlertResolution::Recovered
    );
    assert_eq!(
        determine_resolution(&alert, &fixture.view, |id| id == test_agent_id(3)),
        AlertResolution::Removed
    );
    fixture
        .view
        .members
        .get_mut(&test_agent_id(3))
        .unwrap()
        .admin_state = MemberAdminState::Disabled;
    assert_eq!(
        determine_resolution(&alert, &fixture.view, |_| false),
        AlertResolution::OutOfService
    );
    fixture.view.members.remove(&test_agent_id(3));
    assert_eq!(
        determine_resolution(&alert, &fixture.view, |_| false),
        AlertResolution::Removed
    );
}
