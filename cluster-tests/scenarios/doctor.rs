//! `warren doctor` identifies the failing check and does not disturb a running agent.

use std::{fs, path::Path, time::Duration};

use serde_json::Value;
use warren_testkit::{Answer, Site, caller, eventually, target, warren};

/// Runs `warren doctor` with the first agent's data directory and the given gateway URLs, CA and extra flags.
fn doctor(site: &mut Site, gateways: &[&str], ca: &str, more: &[&str]) -> Answer {
    let metrics = site.agents[0].process.address("metrics").to_string();
    let data = site.agents[0].data();
    let mut command = warren();
    command.args(["doctor", "--data-dir", data.to_str().unwrap(), "--ca", ca, "--metrics", &metrics]);
    for url in gateways {
        command.args(["--gateway", url]);
    }
    Answer::from(command.args(more).env("HOME", site.path("home")).output().unwrap())
}

fn json(answer: &Answer) -> Value {
    answer.try_json().unwrap_or_else(|| panic!("no JSON: {answer:?}"))
}

fn check<'a>(report: &'a Value, name: &str) -> &'a Value {
    let found = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == name);
    found.unwrap_or_else(|| panic!("no {name}: {report}"))
}

fn listed(folder: &Path) -> Vec<String> {
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut files: Vec<_> = files.collect();
    files.sort();
    files
}

#[test]
fn all_is_well_beside_a_running_agent_which_feels_nothing() {
    let mut site = Site::with_agents(1);
    let echo = site.resource("echo", target::echo());
    let open = caller::open_echo(echo).unwrap();
    let (url, ca) = (site.url(), site.ca());
    let (before, log) = (listed(&site.agents[0].data()), site.agents[0].process.log());
    // The target is in the report only after the agent has probed the resource.
    let (report, _) = eventually("the report includes the target", Duration::from_secs(20), || {
        let report = json(&doctor(&mut site, &[&url], &ca, &["--output", "json"]));
        let told = report["checks"].as_array()?.iter().any(|check| check["name"] == "target");
        told.then_some(report)
    });
    assert_eq!(report["ok"], true, "{report}");
    for name in ["config", "data-dir", "identity", "ca", "proxy", "tcp", "tls", "auth", "agent", "peers"] {
        assert_eq!(check(&report, name)["status"], "ok", "{report}");
    }
    assert_eq!(check(&report, "egress")["status"], "warn", "{report}");
    let of = check(&report, "target");
    assert_eq!((&of["subject"], &of["status"]), (&"echo".into(), &"ok".into()), "{report}");
    assert!(check(&report, "identity")["message"].as_str().unwrap().contains(&site.agents[0].id), "{report}");
    assert!(check(&report, "tls")["duration_ms"].as_f64() > Some(0.0), "{report}");

    let people = doctor(&mut site, &[&url], &ca, &[]).ok();
    let answer = "ok       auth           the gateway accepted this agent's certificate";
    assert!(
        people.stdout.contains(answer) && people.stdout.contains(&format!("Gateway {url}\n")),
        "{people:?}"
    );
    // The command created no files in the data directory, and did not open or replace a tunnel.
    assert_eq!(listed(&site.agents[0].data()), before);
    let said = site.agents[0].process.log().split_off(log.len());
    assert!(!said.contains("tunnel closed") && !said.contains("WARN"), "{said}");
    assert_eq!(site.member(&site.agents[0].id)["tunnels"], 2);
    drop(open);
}

#[test]
fn a_root_of_another_gateway_is_named() {
    let mut site = Site::with_agents(1);
    let other = Site::builder().start();
    let (url, ca) = (site.url(), other.ca());
    // An enrolled agent also trusts the CA that it received at enrollment. A new agent has only `--ca`.
    let data = site.path("new");
    let new = ["--data-dir", data.to_str().unwrap(), "--token", &site.token(&[]), "--output", "json"]
        .map(String::from);
    let mut command = warren();
    let answer =
        Answer::from(command.args(["doctor", "--gateway", &url, "--ca", &ca]).args(new).output().unwrap());
    assert_eq!(answer.code, 4, "{answer:?}");
    let report = json(&answer);
    let tls = check(&report, "tls");
    assert_eq!(tls["status"], "failed", "{report}");
    assert!(tls["message"].as_str().unwrap().contains("Warren gateway CA"), "{report}");
    assert!(tls["hint"].as_str().unwrap().contains("--ca"), "{report}");
    assert!(!data.exists() && !answer.stdout.contains("eyJ"), "{answer:?}");

    let known = doctor(&mut site, &[&url], &ca, &["--output", "json"]).ok();
    assert!(json(&known)["ok"] == true, "the CA from enrollment is trusted: {known:?}");
}

#[test]
fn a_gateway_that_is_away_is_told_by_its_hop_and_the_exit_code() {
    let mut site = Site::with_agents(1);
    let (url, ca) = (site.url(), site.ca());
    site.kill_gateway();
    let answer = doctor(&mut site, &[&url], &ca, &[]);
    assert_eq!(answer.code, 4, "{answer:?}");
    assert!(answer.stdout.contains("failed   tcp  "), "{answer:?}");
    assert!(answer.stdout.contains("hint: check that the gateway is running"), "{answer:?}");
    assert!(
        answer.stderr.starts_with("error: ") && answer.stderr.contains(&format!(" failed: tcp ({url})")),
        "{answer:?}"
    );
}

#[test]
fn a_revoked_agent_and_a_target_that_refuses_are_named() {
    let mut site = Site::with_agents(1);
    let (url, ca) = (site.url(), site.ca());
    site.resource("refusing", target::refusing());
    let (answer, _) = eventually("the target is down", Duration::from_secs(40), || {
        let answer = doctor(&mut site, &[&url], &ca, &["--output", "json"]);
        let report = json(&answer);
        let down = |check: &Value| check["name"] == "target" && check["status"] == "failed";
        report["checks"].as_array()?.iter().any(down).then_some(answer)
    });
    assert_eq!(answer.code, 1, "{answer:?}");
    assert_eq!(check(&json(&answer), "target")["subject"], "refusing");

    // Check a target that is given only by the quick start flags.
    let quick = target::refusing();
    let (host, port) = (quick.ip().to_string(), quick.port().to_string());
    let answer = doctor(&mut site, &[&url], &ca, &["--app-host", &host, "--app-port", &port]);
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(answer.stdout.contains(&format!("failed   target         {quick} refused")), "{answer:?}");

    let id = site.agents[0].id.clone();
    site.run(&["agents", "revoke", &id, "--force"]).ok();
    let (answer, _) = eventually("the gateway rejects the agent", Duration::from_secs(10), || {
        let answer = doctor(&mut site, &[&url], &ca, &[]);
        answer.stdout.contains("failed   auth").then_some(answer)
    });
    assert!(answer.code == 1 && answer.stdout.contains("403"), "{answer:?}");
    assert!(answer.stdout.contains("enroll with a new token"), "{answer:?}");
}

#[test]
fn wrong_settings_are_told_all_at_once() {
    let mut command = warren();
    let answer = command.args(["doctor", "--gateway", "http://x", "--peer-listen", "nope", "-o", "json"]);
    let answer = Answer::from(answer.output().unwrap());
    assert_eq!(answer.code, 2, "{answer:?}");
    let report = json(&answer);
    let seen = check(&report, "config")["message"].as_str().unwrap();
    assert!(seen.contains("http://x") && seen.contains("peer_listen"), "{report}");

    let (reader, nobody) = std::io::pipe().unwrap();
    drop(reader);
    let unread = warren().args(["doctor", "--gateway", "http://x"]).stdout(nobody).output().unwrap();
    assert_eq!(unread.status.code(), Some(2), "a closed stdout keeps the exit code: {unread:?}");
}
