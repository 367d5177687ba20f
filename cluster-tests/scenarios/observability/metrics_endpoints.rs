//! The endpoints for Prometheus and Kubernetes: /metrics, /livez, /readyz.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use warren_testkit::{Site, caller, eventually, http, ports, target};

/// Returns the metric names that `docs/reference/metrics.md` lists.
fn documented_metrics() -> BTreeSet<String> {
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let readme = fs::read_to_string(readme).unwrap();
    let rows = readme
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    rows.filter(|(_, rest)| {
        ["gauge", "counter", "histogram"]
            .iter()
            .any(|kind| rest.starts_with(kind))
    })
    .map(|(name, _)| name.to_owned())
    .collect()
}

#[test(quick)]
fn exported_metrics_match_documentation() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    let idle = http::metrics(site.gateway.address("metrics"));
    let series = idle.matches("group=\"site\"").count();
    assert!((1..=10).contains(&series), "{idle}");
    caller::open_echo(echo).unwrap();
    let refusing =
        site.create_resource_with("refusing", target::refusing(), &["--when-down", "accept"]);
    assert!(caller::closes_without_data(refusing));
    let gateway = site.gateway.address("metrics");
    let agent = site.agents[0].process.address("metrics");
    eventually("the metrics are updated", Duration::from_secs(30), || {
        let text = http::metrics(gateway);
        let ended = |result| http::sum_samples(&text, "warren_gateway_sessions_total", result);
        let revision = http::sum_samples(&text, "warren_gateway_config_revision", "site");
        let has_ended =
            ended("closed") + ended("caller_disconnected") >= 1.0 && ended("refused") >= 1.0;
        let is_connected = http::sum_samples(&text, "warren_gateway_tunnels", "site") == 2.0
            && http::metric_names(&text).contains(&"warren_tunnel_rtt_seconds");
        (has_ended && is_connected && revision == 2.0).then_some(())
    });

    let documented = documented_metrics();
    let scrapes = [http::metrics(gateway), http::metrics(agent)];
    for text in &scrapes {
        for name in http::metric_names(text) {
            assert!(
                documented.contains(name),
                "{name} is exported but missing from docs/reference/metrics.md"
            );
        }
        assert!(
            http::sum_samples(text, "process_resident_memory_bytes", "") > 1e6,
            "{text}"
        );
        assert_eq!(
            http::sum_samples(text, "warren_build_info", "version"),
            1.0,
            "{text}"
        );
        assert!(
            http::sum_samples(text, "warren_data_dir_available_bytes", "") > 0.0,
            "{text}"
        );
        assert!(
            http::sum_samples(text, "warren_tunnel_frames_total", "in") > 0.0,
            "{text}"
        );
    }
    for name in [
        "warren_gateway_tunnels",
        "warren_gateway_agent_status",
        "warren_gateway_sessions",
        "warren_gateway_sessions_total",
        "warren_gateway_session_open_duration_seconds",
        "warren_gateway_session_bytes_total",
        "warren_gateway_config_revision",
        "warren_gateway_certificate_expiry_timestamp_seconds",
        "warren_tunnel_bytes_total",
        "warren_tunnel_opens_total",
        "warren_tunnel_rtt_seconds",
    ] {
        assert!(
            http::metric_names(&scrapes[0]).contains(&name),
            "{name} of the gateway"
        );
    }
    for name in [
        "warren_agent_info",
        "warren_agent_tunnels",
        "warren_agent_sessions",
        "warren_agent_sessions_total",
        "warren_agent_dial_duration_seconds",
        "warren_agent_resource_health",
        "warren_agent_certificate_expiry_timestamp_seconds",
        "warren_raft_term",
        "warren_raft_is_leader",
        "warren_raft_committed_index",
        "warren_raft_applied_index",
        "warren_group_config_revision",
        "warren_group_voters",
        "warren_group_has_quorum",
    ] {
        assert!(
            http::metric_names(&scrapes[1]).contains(&name),
            "{name} of the agent"
        );
    }
    assert_eq!(
        http::sum_samples(&scrapes[0], "warren_gateway_tunnels", "site"),
        2.0
    );
    assert_eq!(
        http::sum_samples(
            &scrapes[0],
            "warren_gateway_agent_status",
            "status=\"active\""
        ),
        1.0,
        "{}",
        scrapes[0]
    );
    assert_eq!(
        http::sum_samples(&scrapes[1], "warren_agent_tunnels", ""),
        2.0
    );
    assert_eq!(
        http::sum_samples(
            &scrapes[1],
            "warren_agent_info",
            "group=\"site\",agent=\"agent-1\""
        ),
        1.0,
        "{}",
        scrapes[1]
    );
    assert_eq!(
        http::sum_samples(&scrapes[1], "warren_raft_is_leader", ""),
        1.0
    );
    assert_eq!(
        http::sum_samples(&scrapes[1], "warren_group_config_revision", ""),
        2.0
    );
    for address in [gateway, agent] {
        for path in ["/livez", "/readyz"] {
            assert_eq!(http::get(address, path).unwrap().0, 200, "{path}");
        }
        assert_eq!(http::get(address, "/").unwrap().0, 404);
    }
}

#[test]
fn series_do_not_grow_with_groups_if_their_labels_are_dropped() {
    let mut site = Site::builder()
        .gateway_config("metrics_group_labels: false")
        .start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    caller::open_echo(site.create_resource("echo", target::echo())).unwrap();
    for name in ["second", "third"] {
        site.run_json(&["groups", "create", name]);
    }
    let gateway = site.gateway.address("metrics");
    let (text, _) = eventually("the sums are updated", Duration::from_secs(30), || {
        let text = http::metrics(gateway);
        let sum = |name| http::sum_samples(&text, name, "");
        let sums = [
            "warren_gateway_tunnels",
            "warren_gateway_sessions_total",
            "warren_gateway_group_state",
        ]
        .map(sum);
        (sums == [2.0, 1.0, 3.0]).then_some(text)
    });
    for name in ["site", "second", "third"] {
        assert!(!text.contains(&format!("=\"{name}\"")), "{text}");
    }
}

#[test]
fn agent_is_ready_only_while_it_can_serve() {
    let mut site = Site::builder().start();
    let metrics = ports::reserve();
    let path = |name: &str| site.path(name).to_str().unwrap().to_owned();
    let token = site.create_token(&[]);
    let args: Vec<String> = [
        [
            "agent",
            "--peer-listen",
            "127.0.0.1:0",
            "--metrics",
            &metrics.to_string(),
        ],
        [
            "--data-dir",
            &path("late/data"),
            "--token",
            &token,
            "--name=late",
        ],
    ]
    .concat()
    .into_iter()
    .map(String::from)
    .chain([
        "--gateway".into(),
        site.url(),
        "--ca".into(),
        site.ca_path(),
    ])
    .collect();
    let status = |path| http::get(metrics, path).map_or(0, |(status, _)| status);

    site.kill_gateway();
    let mut agent = site.launch_agent("late", args, &[]);
    eventually("the agent is live", Duration::from_secs(20), || {
        (status("/livez") == 200).then_some(())
    });
    let (_, body) = http::get(metrics, "/readyz").unwrap();
    assert_eq!(status("/readyz"), 503, "not enrolled, no gateway: {body}");
    assert!(body.starts_with("not ready: "), "{body}");

    site.restart_gateway();
    agent.process.wait_ready();
    eventually("it is ready", Duration::from_secs(5), || {
        (status("/readyz") == 200).then_some(())
    });

    site.kill_gateway();
    agent.restart();
    eventually(
        "a member without a tunnel says so",
        Duration::from_secs(20),
        || {
            let (status, body) = http::get(metrics, "/readyz").ok()?;
            (status == 503 && body.contains("[no_tunnel]") && !body.contains("[not_joined]"))
                .then_some(())
        },
    );
    assert!(
        !agent.process.is_ready(),
        "the ready file also requires a tunnel"
    );
    site.restart_gateway();
    agent.process.wait_ready();
}
