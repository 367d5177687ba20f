//! The console in a real browser.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
    target, warren_binary,
};

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn console_pages_are_accessible_escape_hostile_text_and_show_a_failover() {
    let mut browser = browser_test_command("pages.mjs");
    let mut site = Site::with_agents(2);
    let mut script = browser
        .args([
            site.url(),
            site.admin_token(),
            target::echo().to_string(),
            target::refusing().to_string(),
        ])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        assert_eq!(line.unwrap(), "kill agent-2");
        site.agents[1].process.kill();
    }
    let output = script.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn console_updates_other_tabs_and_rejects_unauthenticated_users() {
    let mut browser = browser_test_command("edge_cases.mjs");
    let site = Site::with_agents(1);
    let output = browser
        .args([site.url(), site.admin_token()])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn console_shares_sign_in_between_tabs_and_explains_sessions() {
    let mut browser = browser_test_command("sessions.mjs");
    let site = Site::with_agents(1);
    let output = browser
        .args([site.url(), site.admin_token()])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn console_finds_locks_and_unlocks_one_of_a_thousand_customers() {
    const GROUP: &str = "northwind-traders/plant";
    let mut browser = browser_test_command("incident.mjs");
    let site = Site::builder().start();
    site.run_json(&["customers", "create", "northwind-traders"]);
    site.run_json(&[
        "groups",
        "create",
        "plant",
        "--customer",
        "northwind-traders",
    ]);
    let mut agent = site.start_agent("plant-1", &site.create_token_for(GROUP, &[]), &[]);
    agent.process.wait_ready();
    for (name, target) in [("orders", target::echo()), ("gone", target::refusing())] {
        let target = target.to_string();
        site.run(&[
            "resources",
            "create",
            name,
            "--group",
            GROUP,
            "--target",
            &target,
        ]);
    }

    let mut script = browser
        .args([site.url(), site.admin_token()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        assert_eq!(line.unwrap(), "kill the agent");
        agent.process.kill();
    }
    assert!(script.wait().unwrap().success());
}

/// Returns a command that runs `script`, a browser test in `console/`.
pub(crate) fn browser_test_command(script: &str) -> Command {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    require(&[
        Requirement::Program("node"),
        Requirement::Program("chromium-headless-shell"),
    ]);
    assert!(
        folder.join("node_modules").exists(),
        "`npm install` has not been run in cluster-tests/console"
    );
    // As root, Chromium raises its threads to priority -8, which starves the gateways and agents of
    // every test.
    let mut node = Command::new("node");
    if rustix::process::geteuid().is_root() {
        node = Command::new("setpriv");
        node.args(["--bounding-set=-sys_nice", "--inh-caps=-sys_nice", "node"]);
    }
    node.arg(folder.join(script));
    node
}

#[test(heavy)]
#[ignore = "needs Node.js, Chromium and PostgreSQL"]
fn console_names_the_cause_of_each_staged_incident() {
    let mut stage = browser_test_command("stage.mjs");
    let output = stage
        .arg("--check")
        .env("WARREN", warren_binary())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
