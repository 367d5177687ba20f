//! Status, metrics and `warren doctor` describe the link between an agent and its gateway.

use std::time::Duration;

use serde_json::Value;
use warren_testkit::{
    CliOutput, GROUP, Site, eventually,
    faults::netns::{Bbr, Wan, run_isolated},
    http,
    load::{BulkLoad, BulkSession, BulkTarget, TransferSizes},
    requirements::{Requirement, require},
    warren_in,
};

const TIMEOUT: Duration = Duration::from_secs(30);

fn run_doctor(site: &Site, wan: &Wan, args: &[&str]) -> Value {
    let mut command = warren_in(&wan.launch_env());
    command
        .args([
            "doctor",
            "--gateway",
            &site.url(),
            "--ca",
            &site.ca_path(),
            "--output",
            "json",
        ])
        .args(args);
    let output = CliOutput::from(command.output().unwrap());
    output
        .try_json()
        .unwrap_or_else(|| panic!("no JSON: {output:?}"))
}

#[track_caller]
fn assert_check(report: &Value, name: &str, status: &str, text: &str) {
    let matches = |check: &Value| {
        check["name"] == name
            && check["status"] == status
            && check["message"].as_str().unwrap().contains(text)
    };
    assert!(
        report["checks"].as_array().unwrap().iter().any(matches),
        "no {status} {name} with `{text}`: {report:#}"
    );
}

/// Starts a site whose agent is behind the link. Returns `doctor`'s flags for that agent.
fn start_site(wan: &Wan) -> (Site, [String; 2]) {
    let mut site = Site::builder().start();
    let agent = site.add_agent_in(&wan.launch_env(), "agent-1", &[]);
    let flags = [
        format!("--data-dir={}", agent.data_dir().display()),
        format!("--metrics={}", agent.process.address("metrics")),
    ];
    site.wait_for_members(1);
    (site, flags)
}

#[test]
#[ignore = "needs root and network namespaces"]
fn status_metrics_and_doctor_describe_a_lossy_link() {
    require(&[Requirement::Namespaces]);
    run_isolated(|| {
        let wan = Wan::new("100/10/2".parse().unwrap(), Bbr::Unavailable);
        let (mut site, [data_dir, metrics]) = start_site(&wan);
        let target = wan.run_remotely(|| BulkTarget::start(u64::MAX));
        let session = BulkSession {
            seed: 1,
            sizes: TransferSizes {
                up: 1 << 20,
                down: 1 << 20,
            },
            rate: u64::MAX,
        };
        let errors = BulkLoad::start(site.create_resource("bulk", target.address), [session])
            .finish(&target);
        assert!(errors.is_empty(), "{errors:?}");

        // A config change makes the agent report at once.
        site.create_resource("other", target.address);
        eventually("both directions show retransmissions", TIMEOUT, || {
            let member = site.member(&site.agents[0].id);
            let has_loss = |direction: &str| {
                let all = member[direction].as_array().unwrap().iter();
                all.filter(|stats| {
                    stats["congestion_control"] == "cubic" && seconds(&stats["rtt"]) >= Some(0.01)
                })
                .any(|stats| stats["segments_retransmitted"].as_u64() > Some(0))
            };
            (has_loss("outbound_tcp") && has_loss("inbound_tcp")).then_some(())
        });
        let text = site.run_text(&["groups", "status", GROUP]).stdout;
        assert!(
            text.contains("RETRANSMITTED") && text.contains("cubic ("),
            "{text}"
        );
        for process in [&mut site.gateway, &mut site.agents[0].process] {
            let (_, text) = http::get(process.address("metrics"), "/metrics").unwrap();
            assert!(
                http::sum_samples(&text, "warren_tunnel_tcp_retransmits_total", "") > 0.0,
                "{text}"
            );
        }
        let report = run_doctor(&site, &wan, &[&data_dir, &metrics]);
        assert_check(&report, "tunnel", "ok", "cubic");
        assert_check(&report, "mtu", "ok", "full-size");
    });
}

#[test]
#[ignore = "needs root and network namespaces"]
fn doctor_measures_throughput_and_finds_an_mtu_black_hole() {
    require(&[Requirement::Namespaces]);
    run_isolated(|| {
        let wan = Wan::new("20/10/0".parse().unwrap(), Bbr::Available);
        let (site, [data_dir, _]) = start_site(&wan);
        let not_enrolled = format!("--data-dir={}", site.path("new").display());
        assert_check(
            &run_doctor(&site, &wan, &[&data_dir, "--throughput"]),
            "throughput",
            "ok",
            "Mbit/s",
        );
        let report = run_doctor(&site, &wan, &[&not_enrolled, "--throughput"]);
        assert_check(&report, "mtu", "ok", "full-size");
        assert_check(&report, "throughput", "skipped", "not enrolled");

        for (limit, flag, found) in [
            (1492, &data_dir, "1492 bytes"),
            (1400, &not_enrolled, "1360 bytes"),
        ] {
            wan.drop_packets_larger_than(limit);
            assert_check(&run_doctor(&site, &wan, &[flag]), "mtu", "failed", found);
        }
    });
}

/// Reads a duration such as `0.012s`.
fn seconds(duration: &Value) -> Option<f64> {
    duration.as_str()?.strip_suffix('s')?.parse().ok()
}
