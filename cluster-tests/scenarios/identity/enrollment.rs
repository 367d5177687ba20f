//! Agent enrollment and revocation: invalid tokens, revoked agents and certificates from another
//! CA.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts an agent with `token`, and asserts that it exits with code 3 and logs `reason`.
fn assert_enrollment_rejected(site: &Site, name: &str, token: &str, reason: &str) {
    let mut agent = site.start_agent(name, token, &[]);
    let status = agent.process.wait(TIMEOUT);
    let log = agent.process.log();
    assert_eq!(status.code(), Some(3), "{reason}: {log}");
    assert!(log.contains(reason), "`{reason}` is named: {log}");
    assert!(!log.contains(token), "no token in a log");
}

#[test(quick)]
fn each_invalid_token_is_rejected_with_specific_reason() {
    let mut site = Site::builder().start();
    let good = site.create_token(&[]);
    let mut forged = good;
    let middle = forged.len() - 20;
    let replacement = if forged.as_bytes()[middle] == b'A' {
        "B"
    } else {
        "A"
    };
    forged.replace_range(middle..=middle, replacement);
    assert_enrollment_rejected(&site, "garbage", "not-a-token-at-all", "malformed");
    assert_enrollment_rejected(&site, "forged", &forged, "signature");

    let short = site.create_token(&["--expires", "1s"]);
    eventually("the token expires", TIMEOUT, || {
        let tokens = site
            .run_list(&["tokens", "list", "--group", GROUP])
            .to_string();
        tokens.contains("expired").then_some(())
    });
    assert_enrollment_rejected(&site, "late", &short, "expired");

    let once = site.create_token(&["--max-uses", "1"]);
    let mut first = site.start_agent("first", &once, &[]);
    first.process.wait_ready();
    let line = fs::read_to_string(format!("/proc/{}/cmdline", first.process.pid())).unwrap();
    assert!(
        line.contains("--name") && !line.contains(&once),
        "the token is in the list of processes: {line}"
    );
    assert_enrollment_rejected(&site, "second", &once, "maximum number of uses");

    let old = site.create_token(&[]);
    site.run(&["tokens", "rotate", "--group", GROUP])
        .assert_success();
    assert_enrollment_rejected(&site, "rotated", &old, "rotated");
    site.add_agent("after", &[]);
}

#[test(quick)]
fn revoked_agent_is_disconnected_and_cannot_reconnect() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let revoked = site.agents[1].id.clone();
    site.run(&["agents", "revoke", &revoked]).assert_success();
    eventually("the agent is removed from the group", TIMEOUT, || {
        let status = site.status();
        let members = status["members"].as_array()?;
        members
            .iter()
            .all(|member| member["id"] != revoked.as_str())
            .then_some(())
    });
    site.agents[1].restart();
    eventually("the agent logs its revocation", TIMEOUT, || {
        site.agents[1]
            .process
            .log()
            .contains("revoked")
            .then_some(())
    });
    for _ in 0..10 {
        caller::open_echo(echo).unwrap();
    }
    let agent = site.run_json(&["agents", "show", &revoked]);
    assert_eq!(agent["status"], "revoked", "{agent}");
    assert_eq!(agent["tunnels"], 0, "{agent}");
}

#[test]
fn agent_with_certificate_from_other_ca_is_rejected() {
    let mut original_site = Site::with_agents(1);
    let other_site = Site::builder().start();
    let foreign_agent = original_site.agents.remove(0);
    drop(foreign_agent);
    // Point an agent that enrolled with one gateway at another gateway, whose CA it is configured
    // to trust.
    fs::create_dir(other_site.path("foreign")).unwrap();
    fs::rename(
        original_site.path("agent-1").join("data"),
        other_site.path("foreign").join("data"),
    )
    .unwrap();
    let agent = other_site.start_agent("foreign", "unused", &[]);
    eventually("the gateway refuses its certificate", TIMEOUT, || {
        let log = agent.process.log().to_lowercase();
        (log.contains("certificate") || log.contains("unknown ca") || log.contains("unknownca"))
            .then_some(())
    });
    assert!(!agent.process.is_ready());
    let agents = other_site.api.list("agents").to_string();
    assert!(!agents.contains("agt-"), "{agents}");
}
