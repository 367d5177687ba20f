//! Measures the traffic history of 1,000 busy groups after a simulated day.
//!
//! `cargo test --release -p warren-admin -- --ignored --nocapture traffic::manual`

use std::time::{Duration, Instant};

use axum::body::{Body, to_bytes};
use warren_core::id::{AgentId, GroupId, Name};
use warren_fleet::registry::GroupStateSample;
use warren_records::traffic::{
    EdgeKey, FailureSource, RecentFailure, TrafficCounts, TrafficSample,
};
use warren_store::clock::{now_ms, now_s};

use super::{create_group, get};
use crate::tests::gateway::TestGateway;

const GROUPS: usize = 1_000;
const AGENTS_PER_GROUP: usize = 3;
const RESOURCES_PER_GROUP: usize = 5;
const MAX_HISTORY_BYTES: u64 = 50 << 20;
const CALLS: usize = 60;
/// The first is the baseline. The console's overview page makes the second request.
const PATHS: [&str; 4] = [
    "groups?page_size=50",
    "overview?page_size=10",
    "overview?page_size=50",
    "groups?page_size=20&unhealthy=true",
];

#[tokio::test]
#[ignore = "benchmark; needs Linux"]
async fn history_of_1000_busy_groups_fits_in_50_mib() {
    let gateway = TestGateway::new().await;
    for number in 0..GROUPS {
        let group = format!("site-{number}");
        create_group(&gateway, &group).await;
        for agent in 0..AGENTS_PER_GROUP {
            gateway.enroll(&group, &format!("agent-{agent}")).await;
        }
    }
    let records = gateway.context.store.agents().list().await.unwrap();
    let agents: Vec<_> = records
        .iter()
        .map(|agent| (agent.group, agent.id))
        .collect();
    let before = resident_bytes();
    fill_history(&gateway, &agents);
    let used = resident_bytes().saturating_sub(before);
    println!("history: {:.1} MiB", used as f64 / f64::from(1 << 20));
    let overview = get(&gateway, "overview?range=day&page_size=1").await;
    let steps = overview["total"]["opened_per_second"].as_array().unwrap();
    assert!(
        steps.iter().all(|rate| rate.as_f64().unwrap() > 0.0),
        "the history is full"
    );
    assert!(used <= MAX_HISTORY_BYTES);

    let mut latencies = PATHS.map(|_| Vec::new());
    for _ in 0..CALLS {
        for (path, latencies) in PATHS.iter().zip(&mut latencies) {
            latencies.push(time_request(&gateway, path).await);
        }
    }
    latencies.iter_mut().for_each(|all| all.sort());
    for (path, all) in PATHS.iter().zip(&latencies) {
        let ratio = all[CALLS / 2].div_duration_f64(latencies[0][CALLS / 2]);
        println!(
            "{path}: p50 {:.1?}, p90 {:.1?}, ratio of p50 {ratio:.2}",
            all[CALLS / 2],
            all[CALLS * 9 / 10]
        );
    }
}

/// Puts traffic in every step of every series, and fills each group's markers and failures.
fn fill_history(gateway: &TestGateway, agents: &[(GroupId, AgentId)]) {
    let names = |count: usize| -> Vec<Name> {
        (0..count)
            .map(|n| format!("resource-{n}").parse().unwrap())
            .collect()
    };
    let resources = names(RESOURCES_PER_GROUP);
    let failing = names(16);
    let end_s = now_s();
    let mut history = gateway.context.sessions.traffic().write();
    let is_sampled = |ago_s: &u64| {
        let steps = [(86_400, 900), (3_600, 60), (600, 10), (10, 2)];
        steps
            .iter()
            .any(|(range_s, step_s)| ago_s <= range_s && ago_s.is_multiple_of(*step_s))
    };
    for ago_s in (0..=86_400_u64).rev().filter(is_sampled) {
        let mut sample = TrafficSample::default();
        for &(group, agent) in agents {
            for resource in &resources {
                let edge = sample.edge(
                    group,
                    EdgeKey {
                        agent: Some(agent),
                        resource: resource.clone(),
                    },
                );
                edge.sessions = 7;
                edge.counts = TrafficCounts {
                    opened: 3,
                    bytes_to_caller: 123_457,
                    ..Default::default()
                };
            }
        }
        history.record(sample, end_s - ago_s, |_| true);
    }
    for &(group, _) in agents {
        for revision in 0..=64 {
            let state = GroupStateSample {
                revision: Some(revision),
                ..Default::default()
            };
            history.observe_group(group, &state, now_ms());
        }
    }
    let mut sample = TrafficSample::default();
    for &(group, _) in agents {
        for resource in &failing {
            let failure = RecentFailure {
                source: FailureSource::Session,
                resource: Some(resource.clone()),
                reason: "refused".into(),
                message: "x".repeat(300),
                count: 1,
                last_ms: now_ms(),
                session: Some(1),
                actor: None,
            };
            sample.add_failure(group, failure);
        }
    }
    history.record(sample, end_s, |_| true);
}

/// Returns how long a REST request takes, without parsing its response.
async fn time_request(gateway: &TestGateway, path: &str) -> Duration {
    let request = hyper::Request::builder().uri(format!("/v1/{path}"));
    let request = request.header("authorization", format!("Bearer {}", gateway.admin_token()));
    let started = Instant::now();
    let response = gateway
        .handle_http(request.body(Body::empty()).unwrap())
        .await;
    assert_eq!(response.status().as_u16(), 200);
    to_bytes(response.into_body(), usize::MAX).await.unwrap();
    started.elapsed()
}

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}
