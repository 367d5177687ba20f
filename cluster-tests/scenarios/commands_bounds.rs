//! Output limits, user switching and session records for commands.

use std::{fs, time::Duration};

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::{Value, json};
use warren_testkit::{Answer, eventually, warren};

use super::commands::{World, is_alive};

const SOON: Duration = Duration::from_secs(20);

fn call(tool: &str) -> Value {
    json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": tool } })
}

#[test]
#[ignore = "needs curl"]
fn the_answer_names_its_session_whose_record_has_command_and_exit_code() {
    let world = World::new(&["commands: {tools: {fails: {run: [/bin/sh, -c, 'echo no; exit 3']}}}"]);
    for (path, more, status) in [
        ("fails", &[][..], 500),
        ("fails", &["--http1.1", "-H", "Accept: application/x-ndjson"], 200),
        ("fails", &["--http2", "-H", "Accept: application/x-ndjson"], 200),
        ("mcp", &["-d", &call("fails").to_string()], 200),
    ] {
        let got = world.curl(path).arg("-i").args(more).output().unwrap();
        let got = String::from_utf8_lossy(&got.stdout).to_lowercase();
        let session = got.lines().find_map(|line| line.strip_prefix("warren-session: ")).expect(&got);
        let (record, _) = eventually("the session has ended", SOON, || {
            Some(world.site.json(&["sessions", "show", session]))
                .filter(|record| record["outcome"] == "closed")
        });
        assert_eq!(record["message"], format!("POST /{path} {status}: fails, exit code 3"));
    }
}

#[test]
#[ignore = "needs curl"]
fn a_flood_is_ended_and_a_server_in_the_background_is_not() {
    let file = "
commands:
  tools:
    floods: {run: [/bin/sh, -c, 'sleep 60 & echo $!; yes; wait'], max_output: 1KiB}
    fits: {run: [/bin/echo, abc], max_output: 4B}
    leaves: {run: [/bin/sh, -c, 'sleep 60 & echo $!']}";
    let world = World::new(&[file]);
    let child = |said: &Value| said.as_str().unwrap().lines().next().unwrap().parse().unwrap();
    let (status, answer) = world.post("floods", &Value::Null);
    assert_eq!(
        (status, answer["stdout"].as_str().unwrap().len(), &answer["truncated"]),
        (500, 1_024, &true.into())
    );
    eventually("the child process exits", SOON, || (!is_alive(child(&answer["stdout"]))).then_some(()));
    assert!(world.post("mcp", &call("floods")).1.to_string().contains("output limit exceeded"));
    assert_eq!(world.post("fits", &Value::Null).0, 200);

    let result = &world.post("mcp", &call("leaves")).1["result"];
    let left = child(&result["content"][0]["text"]);
    assert!(result["isError"] == false && is_alive(left), "{result}");
    kill_process(Pid::from_raw(left).unwrap(), Signal::KILL).unwrap();
}

#[test]
#[ignore = "needs curl"]
fn a_program_runs_as_its_user_or_not_at_all() {
    let file = "commands: {tools: {who: {run: [/usr/bin/id], user: nobody}}}";
    let world = World::new(&[file]);
    let (status, answer) = world.post("who", &Value::Null);
    let said = answer["stdout"].as_str().unwrap_or_default();
    match geteuid().is_root() {
        true => assert!(said.contains("(nobody)") && !said.contains("root"), "{answer}"),
        false => assert!(matches!(status, 502 | 503), "{status} {answer}"),
    }
}

#[test]
fn the_doctor_names_what_is_offered_and_is_not_there() {
    let home = tempfile::tempdir().unwrap();
    let text = "folders: {good: {path: /usr/share}, lost: {path: /no/folder}}\ncommands: {tools: {a: {run: [/no/program]}}}";
    fs::write(home.path().join("agent.yaml"), text).unwrap();
    let mut doctor = warren();
    doctor.args(["doctor", "--config", "agent.yaml", "--data-dir", "data", "--output", "json"]);
    doctor.args(["--gateway", "https://127.0.0.1:1"]).current_dir(home.path());
    let report = Answer::from(doctor.output().unwrap()).try_json().unwrap();
    let offers = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|check| check["name"] == "folder" || check["name"] == "commands");
    let found: Value =
        offers.map(|check| json!([check["name"], check["subject"], check["status"]])).collect();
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
