//! Tests of the checks derived from a running agent's metrics.

use super::*;
use crate::CheckStatus;

const AGENT_ID: u64 = 7;

fn check_statuses(readyz_status: u16, metrics: &str) -> Vec<(CheckKind, CheckStatus)> {
    let id = AgentId::from_random(AGENT_ID);
    let info = format!(
        "warren_agent_info{{group=\"a/site\",agent=\"an \\\"odd\\\" one\",id=\"{id}\"}} 1\n"
    );
    let responses = AgentResponses {
        readyz_status,
        readyz_body: "not ready: draining\n".into(),
        metrics: info + metrics,
        status: None,
    };
    evaluate_responses(&responses, id)
        .into_iter()
        .map(|check| (check.name, check.status))
        .collect()
}

const HEALTHY_METRICS: &str = "\
# TYPE warren_agent_tunnels gauge
warren_agent_tunnels 2
warren_agent_tunnels_of_another_name 0
warren_group_members{health=\"up\"} 3
warren_group_members{health=\"down\"} 0
warren_group_has_quorum 1
warren_agent_resource_health{resource=\"db\"} 1
warren_agent_resource_health{resource=\"gone\"} NaN
";

#[test]
fn healthy_agent_passes_agent_peer_and_target_checks() {
    let expected = [
        (CheckKind::Agent, CheckStatus::Ok),
        (CheckKind::Peers, CheckStatus::Ok),
        (CheckKind::Target, CheckStatus::Ok),
    ];
    assert_eq!(check_statuses(200, HEALTHY_METRICS), expected);
}

#[test]
fn each_problem_affects_its_own_check() {
    let with_replaced = |line: &str, other: &str| {
        assert!(HEALTHY_METRICS.contains(line), "{line}");
        check_statuses(200, &HEALTHY_METRICS.replace(line, other))
    };
    assert_eq!(
        check_statuses(503, HEALTHY_METRICS)[0],
        (CheckKind::Agent, CheckStatus::Failed)
    );
    assert_eq!(
        with_replaced("health=\"down\"} 0", "health=\"down\"} 1")[1],
        (CheckKind::Peers, CheckStatus::Warn)
    );
    assert_eq!(
        with_replaced("quorum 1", "quorum 0")[1],
        (CheckKind::Peers, CheckStatus::Failed)
    );
    assert_eq!(
        with_replaced("\"db\"} 1", "\"db\"} 0.5")[2],
        (CheckKind::Target, CheckStatus::Warn)
    );
    assert_eq!(
        with_replaced("\"db\"} 1", "\"db\"} 0")[2],
        (CheckKind::Target, CheckStatus::Failed)
    );
}

#[test]
fn stopped_raft_fails_the_peer_check() {
    let conditions = ConditionSet::from_iter([Condition::new(ConditionKind::RaftStopped, "")]);
    let check = evaluate_peers(MetricsText(HEALTHY_METRICS), &conditions);
    assert_eq!(check.status, CheckStatus::Failed);
}

#[test]
fn conditions_become_checks_with_their_advice() {
    let id = AgentId::from_random(AGENT_ID);
    let kinds = [ConditionKind::NotJoined, ConditionKind::DiskUnwritable];
    let conditions: ConditionSet = kinds
        .into_iter()
        .map(|kind| Condition::new(kind, ""))
        .collect();
    let metrics = format!(
        "warren_agent_info{{id=\"{id}\"}} 1\n{}\
         warren_agent_resource_condition{{resource=\"db\",condition=\"egress_denied\"}} 1\n",
        HEALTHY_METRICS.replace("\"db\"} 1", "\"db\"} 0")
    );
    let responses = AgentResponses {
        readyz_status: 503,
        readyz_body: conditions.to_readiness_text(),
        metrics,
        status: None,
    };
    let checks = evaluate_responses(&responses, id);
    let expected = [
        (0, CheckStatus::Failed, ConditionKind::NotJoined),
        (1, CheckStatus::Warn, ConditionKind::DiskUnwritable),
        (3, CheckStatus::Failed, ConditionKind::EgressDenied),
    ];
    for (index, status, kind) in expected {
        let check = &checks[index];
        assert!(
            check.status == status && check.hint.as_ref().unwrap().contains(kind.advice()),
            "{check:?}"
        );
    }
}

#[test]
fn foreign_process_at_metrics_address_is_a_warning() {
    let evaluate = |metrics: &str| {
        let evaluate = AgentResponses {
            readyz_status: 200,
            metrics: metrics.into(),
            ..AgentResponses::default()
        };
        evaluate_responses(&evaluate, AgentId::from_random(AGENT_ID))
    };
    let other = AgentId::from_random(8);
    let another = evaluate(&format!(
        "warren_agent_info{{id=\"{other}\"}} 1\n{HEALTHY_METRICS}"
    ));
    assert!(
        another.len() == 1 && another[0].message.contains(&other.to_string()),
        "{another:?}"
    );
    for text in [
        "",
        "<html>",
        HEALTHY_METRICS,
        "warren_agent_info{group=\"x\"} 1\n",
    ] {
        let checks = evaluate(text);
        assert!(
            checks.len() == 1 && checks[0].status == CheckStatus::Warn,
            "{checks:?}"
        );
    }
}

#[test]
fn tunnel_check_warns_about_loss_that_limits_throughput() {
    for (algorithm, rtt, sent, retransmitted, expected) in [
        ("cubic", "0.05", 100_000, 4_000, Some(CheckStatus::Ok)),
        ("cubic", "0.05", 100_000, 15_000, Some(CheckStatus::Warn)),
        ("cubic", "0.05", 100, 50, Some(CheckStatus::Ok)),
        ("bbr", "0.05", 100_000, 15_000, Some(CheckStatus::Ok)),
        ("bbr", "0.05", 100_000, 30_000, Some(CheckStatus::Warn)),
        ("bbr", "NaN", 100_000, 30_000, None),
    ] {
        let labels = format!("{{tunnel=\"0\",congestion_control=\"{algorithm}\"}}");
        let metrics = format!(
            "warren_tunnel_tcp_rtt_seconds{labels} {rtt}\nwarren_tunnel_tcp_segments_total{labels} {sent}\n\
             warren_tunnel_tcp_retransmits_total{labels} {retransmitted}\n"
        );
        let check = check_statuses(200, &metrics)
            .into_iter()
            .find(|(kind, _)| *kind == CheckKind::Tunnel);
        assert_eq!(check.map(|(_, status)| status), expected, "{metrics}");
    }
}
