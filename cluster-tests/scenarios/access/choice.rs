//! A port without authentication on a non-loopback address takes an explicit choice.

use std::{fs, net::SocketAddr, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn unprotected_port_on_the_network_takes_a_choice() {
    let site = Site::with_agents(1);
    let echo = target::echo().to_string();
    let file = site.path("config.yaml");
    let assert_rejected = |args: &[&str]| {
        let output = site.run(args);
        assert!(
            output.code == 2 && output.stderr.contains("without authentication"),
            "{args:?}: {output:?}"
        );
    };
    assert_rejected(&[
        "resources",
        "create",
        "db",
        "--group",
        GROUP,
        "--target",
        &echo,
        "--listen",
        "0.0.0.0:0",
    ]);
    let config = format!("{{resources: {{db: {{target: '{echo}', listen: '0.0.0.0:0'}}}}}}");
    fs::write(&file, config).unwrap();
    assert_rejected(&[
        "config",
        "set",
        "--group",
        GROUP,
        "-f",
        file.to_str().unwrap(),
    ]);

    let loopback = site.create_resource("db", &echo);
    let without_choice = site.status()["revision"].to_string();
    let update = [
        "resources",
        "update",
        "db",
        "--group",
        GROUP,
        "--listen",
        "0.0.0.0:0",
    ];
    assert_rejected(&update);
    let opened = site.run_json(&[&update[..], &["--callers", "open"]].concat());
    assert_eq!(opened["auth"], "none");
    let listen: SocketAddr = opened["listen"].as_str().unwrap().parse().unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], listen.port()));
    eventually("the port is open", TIMEOUT, || {
        caller::open_echo(address).ok()
    });

    // The address goes back with the access rule.
    site.run(&["config", "rollback", &without_choice, "--group", GROUP])
        .assert_success();
    eventually("the port is closed", TIMEOUT, || {
        caller::connect(address).err()
    });
    let shown = site.resource("db");
    assert_eq!(shown["listen"], loopback.to_string());
}
