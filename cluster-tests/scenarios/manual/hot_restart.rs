//! Hot restarts that take minutes: many in a row, and `kill -9` at every step.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Process, Site, caller, load::SessionLoad, target};

use crate::lifecycle::hot_restart::{
    STEPS, assert_no_failure, assert_no_identity_event, assert_working, kill_during_upgrade,
    open_sessions, upgrade, wait_for_one_process, write_config,
};

/// Returns the open file descriptors and the anonymous memory, in bytes, of the only process.
fn measure(process: &Process) -> (usize, u64) {
    wait_for_one_process(process);
    (
        fs::read_dir(format!("/proc/{}/fd", process.pid()))
            .unwrap()
            .count(),
        process.anonymous_rss_bytes(),
    )
}

#[test]
#[ignore = "takes minutes"]
fn fifty_upgrades_in_a_row_leak_nothing() {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    for process in [&site.agents[0].process, &site.gateway] {
        upgrade(process);
        let before = measure(process);
        let mut sessions = open_sessions(echo, 8);
        let load = SessionLoad::opens(echo, 1, Duration::from_millis(100));
        for _ in 0..50 {
            upgrade(process);
        }
        assert_no_failure(load);
        assert_working(&mut sessions);
        drop(sessions);
        let after = measure(process);
        println!("(descriptors, bytes) before {before:?}, after {after:?}");
        assert!(after.0 <= before.0 + 3 && after.1 < before.1 * 2);
    }
    assert_no_identity_event(&site);
}

#[test]
#[ignore = "takes minutes"]
fn ninth_upgrade_drains_the_oldest_process() {
    let mut site = Site::builder().start();
    let config = site.path("agent.yaml");
    fs::write(&config, "drain_timeout: 1s").unwrap();
    site.add_agent("agent-1", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let mut sessions = Vec::new();
    for _ in 0..9 {
        assert_working(&mut sessions);
        sessions.extend(open_sessions(echo, 1));
        upgrade(&site.agents[0].process);
    }
    caller::expect_reset(sessions.remove(0), Duration::from_secs(30));
    assert_working(&mut sessions);
}

#[test]
#[ignore = "takes minutes"]
fn kill_at_every_step_leaves_one_owner() {
    for (agents, is_gateway) in [(1, false), (2, false), (3, false), (1, true)] {
        let mut site = Site::with_agents(agents);
        let echo = site.create_resource("echo", target::echo());
        let cases = STEPS
            .into_iter()
            .flat_map(|step| [(step, false), (step, true)]);
        for (number, (step, kill_old)) in cases.enumerate() {
            kill_during_upgrade(&mut site, is_gateway, kill_old, step);
            write_config(&site, &format!("case-{number}"));
            site.wait_for_members(agents);
            caller::open_echo(echo).unwrap();
            let config = site
                .run_json(&["config", "get", "--group", GROUP])
                .to_string();
            assert!(
                (0..=number).all(|number| config.contains(&format!("case-{number}"))),
                "{config}"
            );
        }
        assert_no_identity_event(&site);
    }
}

#[test]
#[ignore = "takes minutes"]
fn successor_that_cannot_connect_starts_no_recovery() {
    let (site, _relay) = Site::builder().start_behind_relay(1, "");
    fs::write(
        site.path("agent.yaml"),
        "proxy: {url: 'http://127.0.0.1:9'}",
    )
    .unwrap();
    assert!(
        site.agents[0]
            .process
            .upgrade()
            .unwrap_err()
            .contains("no_tunnel")
    );
    write_config(&site, "later");
    let audit = site.api.list("audit").to_string();
    assert!(!audit.contains("start-epoch"), "{audit}");
}
