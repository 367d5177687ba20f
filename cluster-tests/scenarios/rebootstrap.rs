//! The gateway restores a group's config after the group's only agent loses its disk.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn config_and_ports_are_restored_after_only_agent_loses_its_disk() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    let old = site.agents[0].id.clone();
    site.agents[0].process.kill();
    fs::remove_dir_all(site.agents[0].data_dir()).unwrap();
    // Only an operator can confirm that the old agent will not return, by revoking it.
    let token = site.create_token(&[]);
    let mut new = site.start_agent("agent-2", &token, &[]);
    eventually("the old agent is reported as unresponsive", TIMEOUT, || {
        (site.member_status(&old) == "no_response").then_some(())
    });
    site.run(&["agents", "revoke", &old]).assert_success();
    new.process.wait_ready();
    eventually("the port serves again", TIMEOUT, || caller::open_echo(echo).ok());
    let status = site.run_json(&["groups", "status", GROUP]);
    assert_eq!(status["members"].as_array().unwrap().len(), 1, "{status}");
    let history = site.run_json(&["audit", "list"]).to_string();
    assert!(history.contains("config.restore"), "{history}");
}
