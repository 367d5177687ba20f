//! An agent's local status page in a real browser, while the gateway is down.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
};

use warren_testkit::{Site, caller, target};

use crate::api::console::browser_test_command;

#[test(heavy)]
#[ignore = "needs Node.js and Chromium"]
fn agent_status_page_works_while_gateway_is_down() {
    let mut browser = browser_test_command("status_page.mjs");
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    fs::write(&file, "status_page: local\n").unwrap();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &["--config", file.to_str().unwrap()]);
    }
    site.wait_for_members(2);
    let echo = site.create_resource("echo", target::echo());
    let unreachable =
        site.create_resource_with("gone", target::refusing(), &["--when-down", "accept"]);
    assert!(caller::open_echo(unreachable).is_err());
    let _open_session = caller::open_echo(echo).unwrap();
    let pages =
        [0, 1].map(|number| format!("http://{}/", site.agents[number].process.address("metrics")));
    let mut script = browser
        .args(&pages)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        match line.unwrap().as_str() {
            "kill the gateway" => site.kill_gateway(),
            "kill agent-2" => site.agents[1].process.kill(),
            "start the gateway" => site.restart_gateway(),
            other => panic!("{other}"),
        }
    }
    let output = script.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
