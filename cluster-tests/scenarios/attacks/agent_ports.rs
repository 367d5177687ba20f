//! An agent does not connect callers to its own listeners or to its peers' ports.

use std::{fs, io::Write, time::Duration};

use warren_testkit::{Site, caller, eventually, http, target};

#[test]
fn agent_denies_own_and_peer_ports_as_targets() {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    fs::write(&file, "egress: {allow: [127.0.0.0/8, localhost, '::1']}").unwrap();
    for name in ["first", "second"] {
        site.add_agent(name, &["--config", file.to_str().unwrap()]);
    }
    site.wait_for_members(2);
    let metrics = site.agents[0].process.address("metrics");
    let [own_peer, other_peer] =
        [0, 1].map(|index| site.agents[index].process.address("peer").port());
    let targets = [
        metrics.to_string(),
        format!("localhost:{}", metrics.port()),
        format!("[::ffff:127.0.0.1]:{}", metrics.port()),
        format!("0.0.0.0:{own_peer}"),
        format!("localhost:{other_peer}"),
    ];
    // Only the first agent serves these resources.
    site.run(&["agents", "disable", &site.agents[1].id])
        .assert_success();
    for (index, target) in targets.iter().enumerate() {
        let name = format!("r{index}");
        let port = site.create_resource_with(&name, target, &["--when-down", "accept"]);
        eventually(
            &format!("{target} is denied"),
            Duration::from_secs(20),
            || {
                let _ = caller::connect(port)
                    .ok()?
                    .write_all(b"GET /metrics HTTP/1.0\r\n\r\n");
                site.sessions(&name)
                    .iter()
                    .any(|session| session["outcome"] == "denied")
                    .then_some(())
            },
        );
    }
    let denied = http::sum_samples(
        &http::metrics(metrics),
        "warren_agent_egress_denied_total",
        "listener",
    );
    assert!(denied >= targets.len() as f64, "{denied}");
    caller::open_echo(site.create_resource("echo", target::echo())).unwrap();
}
