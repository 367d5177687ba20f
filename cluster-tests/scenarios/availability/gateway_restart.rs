//! A gateway that is killed and restarted recovers without manual steps.

use std::time::Duration;

use warren_testkit::{GROUP, Site, caller, eventually, target};

#[test(quick)]
fn restarted_gateway_restores_ports_and_agents() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    let config = site.run_json(&["config", "get", "--group", GROUP]);

    site.kill_gateway();
    assert!(caller::open_echo(echo).is_err());
    site.restart_gateway();
    site.wait_for_members(2);
    eventually(
        "the same port serves again",
        Duration::from_secs(20),
        || caller::open_echo(echo).ok(),
    );
    assert_eq!(site.run_json(&["config", "get", "--group", GROUP]), config);
    let second = site.create_resource("second", target::echo());
    caller::open_echo(second).unwrap();
}

#[test]
fn resource_is_reachable_immediately_after_creation() {
    let site = Site::with_agents(3);
    for number in 0..5 {
        let echo = site.create_resource(&format!("echo-{number}"), target::echo());
        for _ in 0..6 {
            caller::open_echo(echo).unwrap();
        }
    }
}
