//! The audit log that each agent keeps for its site.

use std::{collections::BTreeSet, fs, thread, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    GROUP, Site, caller, eventually, faults::disk::SmallDisk, servers::http_app, target,
};

use crate::resources::http_resources::curl;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `warren agent audit` for the first agent.
pub(crate) fn search(site: &Site, flags: &[&str]) -> Vec<Value> {
    let dir = site.agents[0].data_dir();
    let output = site.run(
        &[
            &["agent", "audit", "--data-dir", dir.to_str().unwrap()],
            flags,
        ]
        .concat(),
    );
    output
        .assert_success()
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn wait_for_entries(site: &Site, flags: &[&str], count: usize) -> Vec<Value> {
    eventually(&format!("{count} entries match {flags:?}"), TIMEOUT, || {
        Some(search(site, flags)).filter(|entries| entries.len() >= count)
    })
    .0
}

#[test]
fn log_accounts_for_every_session() {
    const SESSIONS: usize = 1_000;
    const CALLERS: usize = 8;
    let site = Site::with_agents(1);
    let target = target::echo();
    let echo = site.create_resource("echo", target);
    thread::scope(|scope| {
        for _ in 0..CALLERS {
            scope.spawn(|| {
                (0..SESSIONS / CALLERS).for_each(|_| caller::verify_echo(echo, 7).unwrap())
            });
        }
    });
    let closed = wait_for_entries(&site, &["--event", "session_closed"], SESSIONS);
    let ids: BTreeSet<_> = closed
        .iter()
        .map(|entry| entry["gateway_claims"]["session_id"].to_string())
        .collect();
    assert_eq!((closed.len(), ids.len()), (SESSIONS, SESSIONS));
    for entry in &closed {
        let fields =
            ["resource", "target", "bytes_to_target", "bytes_to_caller"].map(|key| &entry[key]);
        assert_eq!(json!(fields), json!(["echo", target, 7, 7]), "{entry}");
    }
}

#[test]
fn health_checks_are_logged_and_stop_under_a_lock() {
    let mut site = Site::with_agents(1);
    let check = ["--health-check", "1s,send=ping,expect=ping"];
    site.create_resource_with("echo", target::echo(), &check);
    let connections = ["--event", "connection_attempted"];
    assert_eq!(
        wait_for_entries(&site, &connections, 1)[0]["purpose"],
        "health_check"
    );
    let user = site.run_json(&[
        "users", "create", "ann", "--role", "operator", "--group", GROUP,
    ]);
    let env = [("WARREN_TOKEN", user["token"].as_str().unwrap())];

    site.run(&["lock", "group", GROUP]).assert_success();
    for command in [
        &["resources", "test", "echo"][..],
        &["resources", "update", "echo", "--target", "127.0.0.1:1"],
    ] {
        let error = site.run_with_env(command, &env).stderr;
        assert!(error.contains("this group is locked"), "{error}");
    }
    site.run_with_env(&["resources", "list"], &env)
        .assert_success();
    site.run_with_env(&["lock", "resource", "site/echo"], &env)
        .assert_success();
    eventually("the agent saves the lock", TIMEOUT, || {
        fs::read(site.agents[0].data_dir().join("agent.locks")).ok()
    });
    site.agents[0].process.kill();
    let before = search(&site, &connections).len();
    site.agents[0].restart();
    site.run(&["unlock", "group", GROUP]).assert_success();
    eventually("the agent refuses a test", TIMEOUT, || {
        let output = site.run(&["resources", "test", "echo"]);
        output.stdout.contains("has locked").then_some(())
    });
    assert_eq!(search(&site, &connections).len(), before);

    site.run(&["unlock", "resource", "site/echo"])
        .assert_success();
    wait_for_entries(&site, &connections, before + 1);
}

#[test]
#[ignore = "needs curl"]
fn log_has_each_callers_requests_and_every_change_and_use_of_a_secret() {
    let mut site = Site::builder().start();
    let key = site.site_key();
    site.add_agent("agent", &["--site-key", &key]);
    site.wait_for_members(1);
    let app = http_app::mirror().to_string();
    site.set_secret("key", "hunter2", &["--for", &app, "--min-tls", "none"])
        .assert_success();
    let web = site.create_resource_with("web", &app, &["--http", "bearer=secret:key"]);
    let tokens = ["ann", "bob"].map(|name| {
        site.run_json(&["callers", "create", name, "--allow", "site/web"])["token"].take()
    });
    // These follow each other closely enough to share a pooled session.
    for (token, path) in tokens
        .iter()
        .zip(["/ann?key=hunter2", "/bob"])
        .cycle()
        .take(6)
    {
        let response = curl(
            &site,
            &[
                "--oauth2-bearer",
                token.as_str().unwrap(),
                &format!("https://{web}{path}"),
            ],
        );
        assert!(response.contains("Bearer hunter2"), "{response}");
    }
    site.run_json(&["resources", "delete", "web", "--group", GROUP]);

    wait_for_entries(&site, &["--event", "http_request"], 6);
    let requests = search(
        &site,
        &[
            "--event",
            "http_request",
            "--caller",
            "ann",
            "--resource",
            "web",
        ],
    );
    assert_eq!(
        json!(
            requests
                .iter()
                .map(|entry| &entry["path"])
                .collect::<Vec<_>>()
        ),
        json!(["/ann", "/ann", "/ann"])
    );
    let uses = wait_for_entries(&site, &["--event", "secret_used"], 6);
    assert_eq!(
        (&uses[0]["secret"], &uses[0]["recipient"]),
        (&json!("key"), &json!(app))
    );
    let changes = wait_for_entries(&site, &["--event", "config_changed"], 3);
    assert!(
        changes
            .iter()
            .all(|change| change["gateway_claims"]["author"] == "admin"),
        "{changes:?}"
    );
    assert!(
        changes[1]["changes"].to_string().contains(&app),
        "{changes:?}"
    );
    assert!(search(&site, &["--search", "hunter2"]).is_empty());
    assert!(search(&site, &["--until", "1h"]).is_empty());
}

#[test]
#[ignore = "needs root and iproute2"]
fn full_disk_stops_no_session_and_leaves_a_marker() {
    const SESSIONS: u64 = 100;
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    site.agents[0].process.kill();
    let disk = SmallDisk::mount_copy(&site.agents[0].data_dir(), 16_384);
    site.agents[0].restart_in(disk.launch_env());
    site.wait_for_members(1);
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    let has_condition = || {
        site.status()["members"][0]
            .to_string()
            .contains("audit_log_incomplete")
    };

    disk.fill();
    let payload = 1_234;
    (0..SESSIONS).for_each(|_| caller::verify_echo(echo, payload).unwrap());
    let mut sessions = SESSIONS;
    eventually("the gateway shows the condition", TIMEOUT, || {
        // The Raft log shares the disk. If it frees a page, one gap ends and another must begin.
        disk.fill();
        caller::verify_echo(echo, payload).unwrap();
        sessions += 1;
        has_condition().then_some(())
    });
    disk.free_space();
    eventually("the condition ends", TIMEOUT, || {
        (!has_condition()).then_some(())
    });

    let dir = format!(
        "/proc/{}/root{}",
        site.agents[0].process.pid(),
        site.agents[0].data_dir().display()
    );
    let log = fs::read_to_string(format!("{dir}/audit.sessions.jsonl")).unwrap();
    let entries: Vec<Value> = log
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    let gaps = entries.iter().filter(|entry| entry["event"] == "gap");
    let mut lost = 0;
    for gap in gaps {
        assert!(
            gap["cause"].as_str().unwrap().contains("No space left"),
            "{gap}"
        );
        lost += gap["lost_entries"].as_u64().unwrap();
    }
    assert!(lost > 0, "the log has no gap marker");
    let recorded = entries
        .iter()
        .filter(|entry| entry["event"].as_str().unwrap().starts_with("session"))
        .count();
    assert!(
        recorded as u64 + lost >= 2 * sessions,
        "{recorded} entries recorded, {lost} lost"
    );
}
