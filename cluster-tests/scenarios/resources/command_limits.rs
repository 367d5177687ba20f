//! Output limits, queuing, user switching and session records for commands.

use std::{fs, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};
use warren_testkit::{CliOutput, eventually, http, warren};

use super::commands::{CommandFixture, is_alive};
use crate::lifecycle::hot_restart::upgrade;

const TIMEOUT: Duration = Duration::from_secs(20);

fn mcp_tool_call(tool: &str) -> Value {
    json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": tool } })
}

#[test]
#[ignore = "needs curl"]
fn response_links_to_session_record_with_command_and_exit_code() {
    let fixture = CommandFixture::new(&[
        "commands: {tools: {fails: {user: inherit, run: [/bin/sh, -c, 'echo no; exit 3']}}}",
    ]);
    for (path, extra, status) in [
        ("fails", &[][..], 500),
        (
            "fails",
            &["--http1.1", "-H", "Accept: application/x-ndjson"],
            200,
        ),
        (
            "fails",
            &["--http2", "-H", "Accept: application/x-ndjson"],
            200,
        ),
        ("mcp", &["-d", &mcp_tool_call("fails").to_string()], 200),
    ] {
        let response = fixture.curl(path).arg("-i").args(extra).output().unwrap();
        let response = String::from_utf8_lossy(&response.stdout).to_lowercase();
        let session = response
            .lines()
            .find_map(|line| line.strip_prefix("warren-session: "))
            .expect(&response);
        let (record, _) = eventually("the session has ended", TIMEOUT, || {
            Some(fixture.site.api.get(&format!("sessions/{session}")))
                .filter(|record| record["outcome"] == "closed")
        });
        assert_eq!(
            record["message"],
            format!("POST /{path} {status}: fails, exit code 3")
        );
    }
}

#[test]
#[ignore = "needs curl"]
fn output_limit_kills_command_but_background_child_survives_normal_exit() {
    let file = "
commands:
  tools:
    floods: {user: inherit, run: [/bin/sh, -c, 'sleep 60 & echo $!; yes; wait'], max_output: 1KiB}
    fits: {user: inherit, run: [/bin/echo, abc], max_output: 4B}
    leaves: {user: inherit, run: [/bin/sh, -c, 'sleep 60 & echo $!']}";
    let fixture = CommandFixture::new(&[file]);
    let child = |output: &Value| {
        output
            .as_str()
            .unwrap()
            .lines()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    };
    let (status, response) = fixture.post("floods", &Value::Null);
    assert_eq!(
        (
            status,
            response["stdout"].as_str().unwrap().len(),
            &response["truncated"]
        ),
        (500, 1_024, &true.into())
    );
    eventually("the child process exits", TIMEOUT, || {
        (!is_alive(child(&response["stdout"]))).then_some(())
    });
    assert!(
        fixture
            .post("mcp", &mcp_tool_call("floods"))
            .1
            .to_string()
            .contains("output limit exceeded")
    );
    assert_eq!(fixture.post("fits", &Value::Null).0, 200);

    let result = &fixture.post("mcp", &mcp_tool_call("leaves")).1["result"];
    let child_pid = child(&result["content"][0]["text"]);
    assert!(
        result["isError"] == false && is_alive(child_pid),
        "{result}"
    );
    kill_process(Pid::from_raw(child_pid).unwrap(), Signal::KILL).unwrap();
}

#[test]
#[ignore = "needs curl"]
fn command_runs_as_configured_user_or_fails() {
    let file = "commands: {tools: {who: {run: [/usr/bin/id], user: nobody}}}";
    let fixture = CommandFixture::new(&[file]);
    let (status, response) = fixture.post("who", &Value::Null);
    let output = response["stdout"].as_str().unwrap_or_default();
    match geteuid().is_root() {
        true => assert!(
            output.contains("(nobody)") && !output.contains("root"),
            "{response}"
        ),
        false => assert!(matches!(status, 502 | 503), "{status} {response}"),
    }
}

#[test]
fn doctor_reports_missing_folders_and_executables() {
    let home = tempfile::tempdir().unwrap();
    let text = "folders: {good: {path: /usr/share}, lost: {path: /no/folder}}\ncommands: {tools: {a: {user: inherit, run: [/no/program]}}}";
    fs::write(home.path().join("agent.yaml"), text).unwrap();
    let mut doctor = warren();
    doctor.args([
        "doctor",
        "--config",
        "agent.yaml",
        "--data-dir",
        "data",
        "--output",
        "json",
    ]);
    doctor
        .args(["--gateway", "https://127.0.0.1:1"])
        .current_dir(home.path());
    let report = CliOutput::from(doctor.output().unwrap())
        .try_json()
        .unwrap();
    let offers = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|check| check["name"] == "folder" || check["name"] == "commands");
    let found: Value = offers
        .map(|check| json!([check["name"], check["subject"], check["status"]]))
        .collect();
    assert_eq!(
        found,
        json!([
            ["folder", "good", "ok"],
            ["folder", "lost", "failed"],
            ["commands", "tools", "failed"],
            ["commands", "tools", "warn"]
        ])
    );
}

#[test]
#[ignore = "needs curl"]
fn calls_over_the_limit_wait_in_order_until_they_time_out_or_leave() {
    let dir = tempfile::tempdir().unwrap();
    let command = format!(
        "user: inherit, run: [/bin/sh, -c, 'echo $0 >> log; until [ -e gate ]; do sleep 0.05; done', '{{tag}}'], \
         parameters: {{tag: '[a-z]+'}}, working_dir: '{}', timeout: 60s, max_concurrency: 1",
        dir.path().display()
    );
    let file = format!(
        "commands: {{tools: {{queued: {{{command}, max_queued: 3}}, brief: {{{command}, queue_timeout: 100ms}}}}}}"
    );
    let mut fixture = CommandFixture::new(&[&file]);
    let metrics = fixture.site.agents[0].process.address("metrics");
    let sample = |name: &str, labels: &str| {
        http::sum_samples(
            &http::metrics(metrics),
            &format!("warren_agent_command_queue_{name}"),
            labels,
        )
    };
    let wait_for_length = |length: f64| {
        eventually(&format!("{length} calls wait"), TIMEOUT, || {
            (sample("length", "") == length).then_some(())
        });
    };
    let log = || fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    let start = |path: &str, tag: &str| {
        let body = json!({ "tag": tag }).to_string();
        fixture
            .curl(path)
            .args(["--fail", "-d", &body])
            .stdout(Stdio::null())
            .spawn()
            .unwrap()
    };
    let mut calls = Vec::new();
    for path in ["queued", "brief"] {
        calls.push(start(path, path));
        eventually("the first call runs", TIMEOUT, || {
            log().contains(path).then_some(())
        });
    }
    for (tag, length) in [("first", 1.0), ("leaves", 2.0), ("second", 3.0)] {
        calls.push(start("queued", tag));
        wait_for_length(length);
    }
    for (path, expected) in [
        ("queued", "its queue is full"),
        ("brief", "queue timeout (100ms)"),
    ] {
        let (status, response) = fixture.post(path, &json!({ "tag": "refused" }));
        assert!(
            status == 429 && response.to_string().contains(expected),
            "{status} {response}"
        );
    }
    let mut leaves = calls.remove(3);
    leaves.kill().unwrap();
    leaves.wait().unwrap();
    wait_for_length(2.0);
    calls.push(start("queued", "third"));
    wait_for_length(3.0);

    fs::write(dir.path().join("gate"), "").unwrap();
    assert!(calls.iter_mut().all(|call| call.wait().unwrap().success()));
    assert_eq!(log(), "queued\nbrief\nfirst\nsecond\nthird\n");
    let results =
        ["started", "full", "timeout", "canceled"].map(|result| sample("calls_total", result));
    assert_eq!(results, [3.0, 1.0, 1.0, 1.0]);
}

#[test]
#[ignore = "needs curl"]
fn call_in_an_old_process_counts_toward_the_limit_after_a_hot_restart() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = CommandFixture::new(&[&format!(
        "commands: {{tools: {{once: {{user: inherit, run: [/bin/sh, -c, 'mkdir started || exit 0; until [ -e gate ]; do sleep 0.05; done'], \
         working_dir: '{}', timeout: 60s, max_concurrency: 1, queue_timeout: 100ms}}}}}}",
        dir.path().display()
    )]);
    let mut first = fixture
        .curl("once")
        .arg("--fail")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    eventually("the first call runs", TIMEOUT, || {
        dir.path().join("started").exists().then_some(())
    });
    upgrade(&fixture.site.agents[0].process);
    let wait_for_status = |status| {
        eventually("the limit is up to date", TIMEOUT, || {
            (fixture.post("once", &Value::Null).0 == status).then_some(())
        });
    };
    wait_for_status(429);
    fs::write(dir.path().join("gate"), "").unwrap();
    assert!(first.wait().unwrap().success());
    wait_for_status(200);
}

#[test]
#[ignore = "needs curl"]
fn result_names_the_signal_that_killed_the_command() {
    let fixture = CommandFixture::new(&[
        "commands: {tools: {dies: {user: inherit, run: [/bin/sh, -c, 'kill -KILL $$']}}}",
    ]);
    let (status, response) = fixture.post("dies", &Value::Null);
    assert_eq!(
        (status, response.get("exit_code"), &response["signal"]),
        (500, Some(&Value::Null), &9.into())
    );
    let streamed = fixture
        .curl("dies")
        .args(["-H", "Accept: application/x-ndjson"])
        .output()
        .unwrap();
    assert_eq!(
        serde_json::from_slice::<Value>(&streamed.stdout).unwrap()["signal"],
        9
    );
    assert!(
        fixture
            .post("mcp", &mcp_tool_call("dies"))
            .1
            .to_string()
            .contains("terminated by signal 9")
    );
}
