//! What a site's admin sees and does on the agent's host, without a login at the gateway.

use std::{fs, time::Duration};

use warren_testkit::{AgentProcess, CliOutput, Site, caller, eventually, target, warren};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `warren ARGS… --data-dir DIR` with no credentials.
fn run_on_host(agent: &AgentProcess, args: &[&str]) -> CliOutput {
    let mut command = warren();
    command.args(args).arg("--data-dir").arg(agent.data_dir());
    command.output().unwrap().into()
}

/// Waits until `warren agent status` prints `text`.
fn wait_for_status(agent: &AgentProcess, text: &str) -> CliOutput {
    let (status, _) = eventually(&format!("the status has `{text}`"), TIMEOUT, || {
        let status = run_on_host(agent, &["agent", "status"]);
        status.stdout.contains(text).then_some(status)
    });
    status
}

/// Runs the `warren agent allow` command that `status` suggests.
fn run_suggested_command(status: &CliOutput) -> CliOutput {
    let (_, command) = status
        .stdout
        .split_once("`sudo warren agent allow")
        .unwrap();
    let (args, _) = command.split_once('`').unwrap();

    let mut allow = warren();
    allow.args(["agent", "allow"]).args(args.split_whitespace());
    CliOutput::from(allow.output().unwrap()).assert_success()
}

#[test]
fn status_follows_the_agent_from_healthy_to_revoked() {
    let mut site = Site::with_agents(2);
    site.create_resource("echo", target::echo());
    let healthy = wait_for_status(&site.agents[0], "Healthy\n").assert_success();
    let first_line = format!("Connected to {}\n", site.url());
    assert!(healthy.stdout.starts_with(&first_line), "{healthy:?}");
    assert!(
        healthy.stdout.contains("agent-1 (this host)"),
        "{healthy:?}"
    );
    assert!(healthy.stdout.contains("agent-2"), "{healthy:?}");

    site.create_resource("gone", target::refusing());
    let degraded = wait_for_status(&site.agents[0], "Problem: resource `gone`");
    assert_eq!(degraded.code, 1, "{degraded:?}");
    assert!(
        degraded.stdout.contains("Fix: start the target"),
        "{degraded:?}"
    );

    site.kill_gateway();
    let offline = wait_for_status(&site.agents[0], "Not connected: ");
    assert_eq!(offline.code, 4, "{offline:?}");

    site.restart_gateway();
    site.wait_for_members(2);
    site.run_json(&["agents", "revoke", "agent-2"]);
    wait_for_status(&site.agents[1], "new install command");
}

#[test]
fn agent_that_cannot_enroll_is_explained_by_status_and_doctor() {
    let site = Site::builder().start();
    let proxy = format!("http://{}", target::refusing());
    let agent = site.start_agent("stuck", &site.create_token(&[]), &["--proxy", &proxy]);

    let status = wait_for_status(&agent, "must be running");
    assert!(status.stdout.starts_with("Not connected: "), "{status:?}");

    // This shell has no proxy, and does reach the gateway.
    let url = site.url();
    let ca = site.ca_path();
    let doctor = run_on_host(&agent, &["doctor", "--gateway", &url, "--ca", &ca]);
    assert_ne!(doctor.code, 0, "{doctor:?}");
    assert!(
        doctor.stdout.contains(&proxy["http://".len()..]),
        "{doctor:?}"
    );
}

#[test]
fn suggested_command_allows_a_target_in_the_config_file_without_a_restart() {
    let mut site = Site::builder().start();
    let data_dir = site.path("agent-1/data");
    let config = format!(
        "data_dir: {}\negress:\n  allow:\n    - db.corp:5432 # Orders\n",
        data_dir.display()
    );
    let file = site.write_file("agent.yaml", &config);
    site.add_agent("agent-1", &["--config", &file]);
    site.wait_for_members(1);

    let echo = target::echo();
    let endpoint = site.create_resource("echo", echo);
    let other = site.create_resource("other", target::echo());
    let command = format!("sudo warren agent allow {echo}");
    let test = site.run(&["resources", "test", "echo"]);
    assert!(test.stdout.contains(&command), "{test:?}");

    run_suggested_command(&wait_for_status(&site.agents[0], &command));
    eventually("the target is reachable", TIMEOUT, || {
        caller::verify_echo(endpoint, 1).ok()
    });
    assert!(caller::verify_echo(other, 1).is_err());
    assert!(fs::read_to_string(&file).unwrap().starts_with(&config));
    assert_eq!(site.agents[0].process.generations().len(), 1);
}

#[test]
fn target_allowed_beside_a_flag_survives_a_restart() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--egress-allow", "db.corp:5432"]);
    site.wait_for_members(1);
    let endpoint = site.create_resource("echo", target::echo());
    let is_reachable = || caller::verify_echo(endpoint, 1).ok();

    run_suggested_command(&wait_for_status(&site.agents[0], "agent allow"));
    eventually("the target is reachable", TIMEOUT, is_reachable);

    site.agents[0].process.kill();
    site.agents[0].restart();
    eventually("it is reachable after a restart", TIMEOUT, is_reachable);
}

#[test]
fn only_the_site_learns_whether_a_rule_or_dns_denied_a_target() {
    let mut site = Site::builder().start();
    let config = "remote_logs: true\negress: {allow: [192.0.2.0/24]}\n";
    let file = site.write_file("agent.yaml", config);
    site.add_agent("agent-1", &["--config", &file]);
    site.wait_for_members(1);
    site.create_resource("unlisted", "localhost:1");
    site.create_resource("unknown", "nowhere.invalid:1");

    let reasons = ["matches no allow rule", "DNS lookup failed"];
    eventually("the site's log has both reasons", TIMEOUT, || {
        let log = site.agents[0].process.log();
        reasons.iter().all(|it| log.contains(it)).then_some(())
    });

    let logs = [
        "agents", "logs", "agent-1", "--lines", "1000", "--level", "debug",
    ];
    let seen_remotely = [
        site.run(&logs).assert_success().stdout,
        site.run(&["resources", "test", "unlisted"]).stdout,
        site.run(&["resources", "test", "unknown"]).stdout,
    ];
    for text in seen_remotely {
        assert!(!reasons.iter().any(|it| text.contains(it)), "{text}");
    }
}
