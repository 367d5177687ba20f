//! Containers without a volume replace their predecessors by themselves.

use std::{fs, time::Duration};

use warren_testkit::{
    AgentProcess, GROUP, Site, assert_holds, caller, eventually, poll_until, target,
};

const TIMEOUT: Duration = Duration::from_secs(45);

#[test]
fn only_container_is_replaced_by_its_namesake() {
    let (mut site, token) = ephemeral_site(1, "5m");
    let echo = site.create_resource("echo", target::echo());
    site.agents[0].process.kill();
    fs::remove_dir_all(site.agents[0].data_dir()).unwrap();
    site.agents = vec![site.start_agent("agent-0", &token, &[])];
    wait_until_only_members(&mut site);
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
fn all_containers_are_replaced_at_once_under_new_names() {
    let (mut site, token) = ephemeral_site(2, "5m");
    let echo = site.create_resource("echo", target::echo());
    site.agents.clear();
    site.agents = ["f3a9", "77c1"]
        .map(|name| site.start_agent(name, &token, &[]))
        .into();
    wait_until_only_members(&mut site);
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    site.create_resource("after", target::echo());
}

#[test]
fn only_a_holder_of_the_site_key_replaces_the_group() {
    let mut site = Site::builder()
        .gateway_config("ephemeral_timeout: 10s\n")
        .start();
    let token = site.create_token(&["--ephemeral"]);
    let key = site.site_key();
    site.agents = vec![site.start_agent("agent", &token, &["--site-key", &key])];
    wait_until_only_members(&mut site);
    let echo = site.create_resource("echo", target::echo());
    let original = site.agents.remove(0).id;

    let thief = site.start_agent(
        "thief",
        &token,
        &["--site-key", &warren_identity::SiteKey::generate()],
    );
    assert_holds(
        "the token alone removes nobody",
        Duration::from_secs(14),
        || !site.gateway.log().contains("swept"),
    );
    site.run(&["agents", "revoke", &original, "--force"])
        .assert_success();
    eventually(
        "the token alone does not inherit the group",
        TIMEOUT,
        || {
            thief
                .process
                .log()
                .contains("an admin must approve")
                .then_some(())
        },
    );
    assert!(caller::open_echo(echo).is_err());
    drop(thief);

    let _successor = site.start_agent("successor", &token, &["--site-key", &key]);
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

#[test]
fn swept_agent_enrolls_again_but_revoked_one_does_not() {
    let (mut site, _) = ephemeral_site(3, "10s");
    let swept = site.agents[1].id.clone();
    let revoked = site.agents[2].id.clone();
    site.run(&["agents", "revoke", &revoked]).assert_success();
    site.agents[1].process.kill();
    eventually("the offline agent is removed", TIMEOUT, || {
        site.member(&swept).is_null().then_some(())
    });
    site.agents[1].restart();
    eventually("it has a new ID", TIMEOUT, || {
        (site.agents[1].process.wait_ready()["id"] != *swept).then_some(())
    });
    let revoked_agent = site.agents.remove(2);
    wait_until_only_members(&mut site);
    eventually("the revoked agent has asked to renew", TIMEOUT, || {
        revoked_agent
            .process
            .log()
            .contains("gateway refused to renew")
            .then_some(())
    });
    assert_eq!(site.api.list("agents").as_array().unwrap().len(), 4);
}

#[test]
fn outage_of_the_whole_site_removes_nobody() {
    let (mut site, _) = ephemeral_site(2, "10s");
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    assert_holds("nobody is removed", Duration::from_secs(13), || {
        !site.gateway.log().contains("swept")
    });
    site.agents.iter_mut().for_each(AgentProcess::restart);
    wait_until_only_members(&mut site);
    assert_eq!(site.api.list("agents").as_array().unwrap().len(), 2);
}

/// Starts `count` ephemeral agents, and returns their token too.
fn ephemeral_site(count: usize, timeout: &str) -> (Site, String) {
    let mut site = Site::builder()
        .gateway_config(&format!("ephemeral_timeout: {timeout}\n"))
        .start();
    let token = site.create_token(&["--ephemeral"]);
    site.agents = (0..count)
        .map(|number| site.start_agent(&format!("agent-{number}"), &token, &[]))
        .collect();
    wait_until_only_members(&mut site);
    // The gateway looks once a second, and is quicker to remove an agent that it saw leave.
    assert_holds("the agents stay", Duration::from_millis(1_500), || {
        !site.gateway.log().contains("swept")
    });
    (site, token)
}

/// Waits until the site's agents are active, and the group has no others.
fn wait_until_only_members(site: &mut Site) {
    for agent in &mut site.agents {
        // A replacement waits longer if the gateway was too busy to see its predecessor leave.
        eventually("the agent is ready or has exited", 2 * TIMEOUT, || {
            (agent.process.is_ready() || agent.process.exit_status().is_some()).then_some(())
        });
        agent.id = agent.process.wait_ready()["id"]
            .as_str()
            .unwrap()
            .to_owned();
    }
    site.wait_for_members(site.agents.len());
    let is_clean =
        || (site.status()["members"].as_array()?.len() == site.agents.len()).then_some(());
    let cleaned = poll_until(TIMEOUT, is_clean);
    assert!(
        cleaned.is_some(),
        "{}",
        site.run_text(&["groups", "status", GROUP]).stdout
    );
}
