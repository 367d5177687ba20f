//! The gateway restores a group's config after the group's only agent loses its disk.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target};

const SOON: Duration = Duration::from_secs(60);

#[test]
fn a_group_whose_only_agent_was_wiped_comes_back_with_its_config_and_ports() {
    let mut site = Site::with_agents(1);
    let echo = site.resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    let old = site.agents[0].id.clone();
    site.agents[0].process.kill();
    fs::remove_dir_all(site.agents[0].data()).unwrap();
    // Only an operator can confirm that the old agent will not return, by revoking it.
    let token = site.token(&[]);
    let mut new = site.start_agent("agent-2", &token, &[]);
    eventually("the old agent is reported as unresponsive", SOON, || {
        (site.member_status(&old) == "no_response").then_some(())
    });
    site.run(&["agents", "revoke", &old]).ok();
    new.process.ready();
    eventually("the port serves again", SOON, || caller::open_echo(echo).ok());
    let status = site.json(&["groups", "status", GROUP]);
    assert_eq!(status["members"].as_array().unwrap().len(), 1, "{status}");
    let history = site.json(&["audit", "list"]).to_string();
    assert!(history.contains("config.restore"), "{history}");
}
