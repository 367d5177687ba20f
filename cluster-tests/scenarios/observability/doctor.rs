//! `warren doctor` identifies the failing check and does not disturb a running agent.

use std::{
    fs,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::Path,
    process::Command,
    time::Duration,
};

use serde_json::Value;
use warren_testkit::{
    CliOutput, Site, caller, eventually,
    requirements::{Requirement, require},
    target, warren,
};

use crate::recovery::config_restore::wait_for_port_in_agents_file;

/// Runs `warren doctor` with the first agent's data directory and the given gateway URLs, CA and
/// extra flags.
fn run_doctor(site: &mut Site, gateways: &[&str], ca: &str, extra: &[&str]) -> CliOutput {
    let metrics = site.agents[0].process.address("metrics").to_string();
    let data = site.agents[0].data_dir();
    let mut command = warren();
    command.args([
        "doctor",
        "--data-dir",
        data.to_str().unwrap(),
        "--ca",
        ca,
        "--metrics",
        &metrics,
    ]);
    for url in gateways {
        command.args(["--gateway", url]);
    }
    CliOutput::from(
        command
            .args(extra)
            .env("HOME", site.path("home"))
            .output()
            .unwrap(),
    )
}

fn parse_report(answer: &CliOutput) -> Value {
    answer
        .try_json()
        .unwrap_or_else(|| panic!("no JSON: {answer:?}"))
}

fn find_check<'a>(report: &'a Value, name: &str) -> &'a Value {
    let found = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["name"] == name);
    found.unwrap_or_else(|| panic!("no {name}: {report}"))
}

fn list_files(folder: &Path) -> Vec<String> {
    let files = fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut files: Vec<_> = files.collect();
    files.sort();
    files
}

#[test(quick)]
fn doctor_passes_without_disturbing_running_agent() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    let open = caller::open_echo(echo).unwrap();
    // Saving the config changes the list of files.
    wait_for_port_in_agents_file(&site, 0, echo);
    let url = site.url();
    let ca = site.ca_path();
    let before = list_files(&site.agents[0].data_dir());
    let log = site.agents[0].process.log();
    // The target is in the report only after the agent has probed the resource.
    let (report, _) = eventually(
        "the report includes the target",
        Duration::from_secs(20),
        || {
            let report = parse_report(&run_doctor(&mut site, &[&url], &ca, &["--output", "json"]));
            let has_target = report["checks"]
                .as_array()?
                .iter()
                .any(|check| check["name"] == "target");
            has_target.then_some(report)
        },
    );
    assert_eq!(report["ok"], true, "{report}");
    for name in [
        "config", "data-dir", "identity", "ca", "proxy", "tcp", "tls", "auth", "mtu", "agent",
        "peers",
    ] {
        assert_eq!(find_check(&report, name)["status"], "ok", "{report}");
    }
    assert_eq!(find_check(&report, "egress")["status"], "ok", "{report}");
    let target_check = find_check(&report, "target");
    assert_eq!(
        (&target_check["subject"], &target_check["status"]),
        (&"echo".into(), &"ok".into()),
        "{report}"
    );
    assert!(
        find_check(&report, "identity")["message"]
            .as_str()
            .unwrap()
            .contains(&site.agents[0].id),
        "{report}"
    );
    assert!(
        find_check(&report, "tls")["duration_ms"].as_f64() > Some(0.0),
        "{report}"
    );

    let text_output = run_doctor(&mut site, &[&url], &ca, &[]).assert_success();
    let answer = "ok       auth           the gateway accepted this agent's certificate";
    assert!(
        text_output.stdout.contains(answer)
            && text_output.stdout.contains(&format!("Gateway {url}\n")),
        "{text_output:?}"
    );
    // The command created no files in the data directory, and did not open or replace a tunnel.
    assert_eq!(list_files(&site.agents[0].data_dir()), before);
    let new_log = site.agents[0].process.log().split_off(log.len());
    // Other tests may keep the host's CPU busy.
    let has_warning = new_log
        .lines()
        .any(|line| line.contains("WARN") && !line.contains("high CPU usage"));
    assert!(
        !new_log.contains("tunnel closed") && !has_warning,
        "{new_log}"
    );
    assert_eq!(site.member(&site.agents[0].id)["tunnels"], 2);
    drop(open);
}

#[test]
#[ignore = "needs root and curl"]
fn doctor_reaches_an_agent_without_a_metrics_address_but_other_users_cannot() {
    require(&[Requirement::Root, Requirement::Program("curl")]);
    let site = Site::builder().start();
    let data = site.path("agent-1/data");
    let flags = [
        "--data-dir",
        data.to_str().unwrap(),
        "--gateway",
        &site.url(),
        "--token",
        &site.create_token(&[]),
        "--peer-listen=127.0.0.1:0",
    ]
    .map(String::from);
    let args = [&["agent".to_owned()], &flags[..]].concat();
    let mut agent = site.launch_agent("agent-1", args, &[]);
    agent.process.wait_ready();
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    let run = || {
        let output = warren()
            .args(["doctor", "--output=json"])
            .args(&flags)
            .output();
        parse_report(&CliOutput::from(output.unwrap()))
    };
    let wait_for_target = |name: &str| {
        eventually(
            "doctor checks the peers and the target",
            Duration::from_secs(30),
            || {
                let report = run();
                let checks = report["checks"].as_array()?;
                checks.iter().find(|check| check["subject"] == name)?;
                (find_check(&report, "peers")["status"] == "ok").then_some(())
            },
        )
    };
    wait_for_target("echo");

    // The old process lingers for this session, and never learns of the new resource.
    let _open = caller::open_echo(echo).unwrap();
    agent.process.upgrade().unwrap();
    site.wait_for_members(1);
    site.create_resource("later", target::echo());
    wait_for_target("later");

    let dir = data.metadata().unwrap();
    let suffix = format!("/{}/{}", dir.dev(), dir.ino());
    let (socket, _) = eventually("the socket is listed", Duration::from_secs(30), || {
        let table = fs::read("/proc/net/unix").unwrap();
        let table = String::from_utf8_lossy(&table);
        let line = table.lines().find(|line| line.ends_with(&suffix))?;
        Some(line.split_once('@')?.1.to_owned())
    });
    for (uid, is_served) in [(0, true), (65_534, false)] {
        let mut curl = Command::new("curl");
        curl.args([
            "--noproxy",
            "*",
            "--abstract-unix-socket",
            &socket,
            "http://localhost/log",
        ]);
        let output = curl.uid(uid).output().unwrap();
        assert_eq!(!output.stdout.is_empty(), is_served, "{output:?}");
    }

    agent.process.kill();
    assert_ne!(find_check(&run(), "agent")["status"], "ok");
}

#[test]
fn doctor_reports_wrong_ca_certificate() {
    let mut site = Site::with_agents(1);
    let other = Site::builder().start();
    let url = site.url();
    let ca = other.ca_path();
    // An enrolled agent also trusts the CA that it received at enrollment. A new agent has only
    // `--ca`.
    let data = site.path("new");
    let new = [
        "--data-dir",
        data.to_str().unwrap(),
        "--token",
        &site.create_token(&[]),
        "--output",
        "json",
    ]
    .map(String::from);
    let mut command = warren();
    let answer = CliOutput::from(
        command
            .args(["doctor", "--gateway", &url, "--ca", &ca])
            .args(new)
            .output()
            .unwrap(),
    );
    assert_eq!(answer.code, 4, "{answer:?}");
    let report = parse_report(&answer);
    let tls = find_check(&report, "tls");
    assert_eq!(tls["status"], "failed", "{report}");
    assert!(
        tls["message"]
            .as_str()
            .unwrap()
            .contains("Warren gateway CA"),
        "{report}"
    );
    assert!(tls["hint"].as_str().unwrap().contains("--ca"), "{report}");
    assert!(
        !data.exists() && !answer.stdout.contains("eyJ"),
        "{answer:?}"
    );

    let enrolled = run_doctor(&mut site, &[&url], &ca, &["--output", "json"]).assert_success();
    assert!(
        parse_report(&enrolled)["ok"] == true,
        "the CA from enrollment is trusted: {enrolled:?}"
    );
}

#[test]
fn doctor_reports_unreachable_gateway_at_tcp_check() {
    let mut site = Site::with_agents(1);
    let url = site.url();
    let ca = site.ca_path();
    site.kill_gateway();
    let answer = run_doctor(&mut site, &[&url], &ca, &[]);
    assert_eq!(answer.code, 4, "{answer:?}");
    assert!(answer.stdout.contains("failed   tcp  "), "{answer:?}");
    assert!(
        answer
            .stdout
            .contains("hint: check that the gateway is running"),
        "{answer:?}"
    );
    assert!(
        answer.stderr.starts_with("error: ")
            && answer.stderr.contains(&format!(" failed: tcp ({url})")),
        "{answer:?}"
    );
}

#[test]
fn doctor_reports_revoked_agent_and_refusing_target() {
    let mut site = Site::with_agents(1);
    let url = site.url();
    let ca = site.ca_path();
    site.create_resource("refusing", target::refusing());
    let (answer, _) = eventually("the target is down", Duration::from_secs(40), || {
        let answer = run_doctor(&mut site, &[&url], &ca, &["--output", "json"]);
        let report = parse_report(&answer);
        let down = |check: &Value| check["name"] == "target" && check["status"] == "failed";
        report["checks"]
            .as_array()?
            .iter()
            .any(down)
            .then_some(answer)
    });
    assert_eq!(answer.code, 1, "{answer:?}");
    assert_eq!(
        find_check(&parse_report(&answer), "target")["subject"],
        "refusing"
    );

    // Check a target that is given only by the quick start flags.
    let quick = target::refusing();
    let host = quick.ip().to_string();
    let port = quick.port().to_string();
    let answer = run_doctor(
        &mut site,
        &[&url],
        &ca,
        &["--app-host", &host, "--app-port", &port],
    );
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(
        answer
            .stdout
            .contains(&format!("failed   target         {quick} refused")),
        "{answer:?}"
    );

    let id = site.agents[0].id.clone();
    site.run(&["agents", "revoke", &id, "--force"])
        .assert_success();
    let (answer, _) = eventually(
        "the gateway rejects the agent",
        Duration::from_secs(10),
        || {
            let answer = run_doctor(&mut site, &[&url], &ca, &[]);
            answer.stdout.contains("failed   auth").then_some(answer)
        },
    );
    assert!(
        answer.code == 1 && answer.stdout.contains("403"),
        "{answer:?}"
    );
    assert!(answer.stdout.contains("new install command"), "{answer:?}");
}

#[test]
fn doctor_reports_config_errors() {
    let mut command = warren();
    let answer = command.args(["doctor", "--gateway", "http://x", "-o", "json"]);
    let answer = CliOutput::from(answer.output().unwrap());
    assert_eq!(answer.code, 2, "{answer:?}");
    let report = parse_report(&answer);
    let message = find_check(&report, "config")["message"].as_str().unwrap();
    assert!(message.contains("http://x"), "{report}");

    let (reader, closed_pipe) = std::io::pipe().unwrap();
    drop(reader);
    let unread = warren()
        .args(["doctor", "--gateway", "http://x"])
        .stdout(closed_pipe)
        .output()
        .unwrap();
    assert_eq!(
        unread.status.code(),
        Some(2),
        "a closed stdout keeps the exit code: {unread:?}"
    );
}
