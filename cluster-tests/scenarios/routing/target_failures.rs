//! What callers and operators see when a target is unreachable.

use std::time::Duration;

use serde_json::Value;
use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits for a closed session of `resource`, and returns the newest one.
fn last_closed_session(site: &Site, resource: &str) -> Value {
    let (session, _) = eventually("the session is in the records", TIMEOUT, || {
        site.sessions(resource)
            .into_iter()
            .find(|session| session["outcome"] != "open")
    });
    session
}

#[test(quick)]
fn each_target_failure_has_distinct_outcome() {
    let mut site = Site::builder().start();
    let config_file = site.path("veto.yaml");
    std::fs::write(
        &config_file,
        "dial_timeout: 1s\negress:\n  allow: ['*']\n  deny: ['127.0.0.66:80', '*.forbidden.example']\n",
    )
    .unwrap();
    site.add_agent("agent-1", &["--config", config_file.to_str().unwrap()]);
    site.wait_for_members(1);

    let cases = [
        ("refusing", target::refusing().to_string(), "refused"),
        ("hole", target::black_hole().to_string(), "timeout"),
        (
            "nowhere",
            "no-such-host.invalid:81".to_owned(),
            "dns_failed",
        ),
        ("vetoed", "127.0.0.66:80".to_owned(), "denied"),
        // Had it resolved, this name might have been denied, so the result must not differ.
        ("hidden", "no-such-host.invalid:80".to_owned(), "denied"),
    ];
    let cases_count = cases.len();
    for (name, target, result) in cases {
        // Without this flag, the port would refuse connections once every member reports the target
        // as down.
        let port = site.create_resource_with(name, target, &["--when-down", "accept"]);
        assert!(
            caller::closes_without_data(port),
            "{name}: the connection is closed"
        );
        let session = last_closed_session(&site, name);
        assert_eq!(session["outcome"], result, "{name}: {session}");
        let tested = site.run(&["resources", "test", name]);
        let probe = &tested.try_list().unwrap()[0];
        assert_eq!(
            (
                tested.code,
                probe["agent_name"].as_str(),
                probe["result"].as_str()
            ),
            (1, Some("agent-1"), Some(result))
        );
    }
    let failed = site.run_list(&["sessions", "list", "--failed"]);
    assert_eq!(failed.as_array().map(Vec::len), Some(cases_count));
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    assert_eq!(
        site.run_list(&["resources", "test", "echo"])[0]["result"],
        "ok"
    );
}

#[test]
fn agent_egress_policy_is_reloaded_on_sighup() {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    std::fs::write(&file, "egress: {}\n").unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();

    std::fs::write(&file, "egress:\n  deny: [127.0.0.0/8]\n").unwrap();
    site.agents[0].process.send_sighup();
    eventually("the egress policy applies", TIMEOUT, || {
        caller::open_echo(echo).is_err().then_some(())
    });
    std::fs::write(&file, "egress:\n  deny: [nonsense/99]\n").unwrap();
    site.agents[0].process.send_sighup();
    eventually("the config error is logged", TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("egress.deny[0]")
            .then_some(())
    });
    assert!(
        caller::open_echo(echo).is_err(),
        "a broken file changes nothing"
    );
    eventually("the gateway shows the rejected file", TIMEOUT, || {
        site.status()["members"][0]
            .to_string()
            .contains("config_file_rejected")
            .then_some(())
    });
    std::fs::write(&file, "egress:\n  allow: []\n").unwrap();
    site.agents[0].process.send_sighup();
    eventually("the empty allow list is rejected", TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("egress.allow: must not be empty")
            .then_some(())
    });
    assert!(
        caller::open_echo(echo).is_err(),
        "an empty allow list does not lift the policy"
    );
    std::fs::write(&file, "egress: {}\n").unwrap();
    site.agents[0].process.send_sighup();
    eventually("the egress policy is lifted", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
fn group_destination_rules_deny_sessions() {
    let site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    let mut config = site.run_json(&["config", "get", "--group", GROUP])["config"].clone();
    config["destinations"] = serde_json::json!({"deny": ["127.0.0.0/8"]});
    let file = site.path("config.json");
    std::fs::write(&file, config.to_string()).unwrap();
    site.run(&[
        "config",
        "set",
        "--group",
        GROUP,
        "--file",
        file.to_str().unwrap(),
    ])
    .assert_success();
    eventually("the rule applies", TIMEOUT, || {
        caller::open_echo(echo).is_err().then_some(())
    });
    site.run(&["config", "rollback", "--group", GROUP, "1"])
        .assert_success();
    eventually("it is rolled back", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}
