//! Reading an agent's log remotely through its tunnel.

use std::{fs, time::Duration};

use warren_testkit::{Site, caller, eventually, target};

#[test]
fn agent_log_is_readable_remotely_only_while_enabled() {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    fs::write(&file, "remote_logs: true\n").unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let log = site.run_json(&["agents", "logs", "agent-1"]);
    let lines = log["lines"].as_array().unwrap();
    assert!(
        lines
            .iter()
            .any(|line| line.as_str().unwrap().contains("joined the group")),
        "{log}"
    );
    assert!(log["last_line"].as_u64() > Some(lines.len() as u64));
    assert_eq!(
        site.run_json(&["agents", "logs", "agent-1", "--lines", "1"])["lines"]
            .as_array()
            .unwrap()
            .len(),
        1
    );

    // Debug lines are enabled for the remote reader without changing the agent's local log.
    let detailed = || {
        site.run_json(&[
            "agents", "logs", "agent-1", "--lines", "1000", "--level", "debug",
        ])["lines"]
            .to_string()
    };
    let echo = site.create_resource("echo", target::echo());
    eventually("debug lines are returned", Duration::from_secs(15), || {
        caller::verify_echo(echo, 1).ok()?;
        detailed().contains("session closed").then_some(())
    });
    assert!(!site.agents[0].process.log().contains("session closed"));
    let short = site
        .run(&[
            "agents", "logs", "agent-1", "--lines", "1000", "--level", "info",
        ])
        .assert_success()
        .stdout;
    assert!(
        short.contains(" INFO ") && !short.contains(" DEBUG "),
        "{short}"
    );

    fs::write(&file, "remote_logs: false\n").unwrap();
    site.agents[0].process.send_sighup();
    let (refused, _) = eventually("remote access is disabled", Duration::from_secs(15), || {
        let refused = site.run(&["agents", "logs", "agent-1"]);
        (refused.code != 0).then_some(refused)
    });
    assert!(
        refused.code == 3 && refused.stderr.contains("remote log access is disabled"),
        "{refused:?}"
    );
}
