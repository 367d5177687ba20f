//! The console in a real browser.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use warren_testkit::{
    Site,
    requirements::{Requirement, require},
    target,
};

#[test]
#[ignore = "needs Node.js and Chromium"]
fn console_works_while_agent_dies_and_restarts() {
    let mut browser = browser_test_command("workflows.mjs");
    let mut site = Site::builder().start();
    let key = site.site_key();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &["--site-key", &key]);
    }
    site.wait_for_members(2);
    site.set_secret("orders-db", "hush", &["--for", "db.corp:5432"]).assert_success();
    let unreachable = site.create_resource_with("gone", target::refusing(), &["--when-down", "accept"]);
    let token = site.path("gateway/data/admin.token");
    let mut script = browser
        .args([&site.url(), token.to_str().unwrap(), &target::echo().to_string(), &unreachable.to_string()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        match line.unwrap().as_str() {
            "kill agent-2" => site.agents[1].process.kill(),
            "start agent-2" => site.agents[1].restart(),
            "renew the token" => drop(site.run(&["users", "renew", "admin"]).assert_success()),
            // Run the install command that the console shows, but as a child process instead of a service.
            other => {
                let install_args = other.strip_prefix("warren agent install ").expect(other);
                let own = "agent --name by-the-page --peer-listen 127.0.0.1:0 --metrics 127.0.0.1:0";
                let word = |word| if word == "ca.pem" { site.ca_path() } else { String::from(word) };
                let mut args: Vec<_> = own.split(' ').chain(install_args.split(' ')).map(word).collect();
                args.push(format!("--data-dir={}", site.path("by-the-page/data").display()));
                site.agents.push(site.launch_agent("by-the-page", args, &[]));
            }
        }
    }
    let output = script.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs Node.js and Chromium"]
fn console_supports_twelve_tabs_and_rejects_unauthenticated_users() {
    let mut browser = browser_test_command("edge_cases.mjs");
    let site = Site::with_agents(1);
    let output = browser.args([site.url(), site.admin_token()]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns a command that runs `script`, a browser test in `console/`.
pub(super) fn browser_test_command(script: &str) -> Command {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    require(&[Requirement::Program("node"), Requirement::Program("chromium")]);
    assert!(folder.join("node_modules").exists(), "`npm install` has not been run in cluster-tests/console");
    let mut node = Command::new("node");
    node.arg(folder.join(script));
    node
}
