//! One agent is cloned or loses its Raft log, and the group heals by itself.

use std::{fs, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, poll_until, target};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn group_of_two_heals_after_a_clone_is_gone() {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let follower = 1 - site.leader_index();
    // While the original is unreachable, the clone takes over its address in the group and
    // acknowledges entries.
    site.agents[follower].process.freeze();
    let mut clone = site.copy_agent(follower, "clone");
    let leader = &site.agents[1 - follower].process;
    eventually("the clone moves the member's address", TIMEOUT, || {
        // The clone may win an election, and then commits the change itself.
        [leader.log(), clone.process.log()]
            .concat()
            .contains("updating member address")
            .then_some(())
    });
    // The gateway flags the identity only if it has seen the clone.
    clone.process.wait_ready();
    write_config(&site, "with-clone");
    clone.process.kill();
    site.agents[follower].process.thaw();

    write_config(&site, "after-clone");
    let id = &site.agents[follower].id;
    eventually("the gateway flags the identity", TIMEOUT, || {
        let agent = site.api.try_get(&format!("agents/{id}"))?;
        (!agent["clone_detect_time"].is_null()).then_some(())
    });
    site.run(&["agents", "clear-clone", id]).assert_success();
    site.wait_for_members(2);
    caller::open_echo(echo).unwrap();
    assert_no_panic(&site);
}

#[test]
fn agent_of_two_rejoins_with_the_same_id_after_losing_its_log() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let agent = &mut site.agents[0];
    agent.process.kill();
    fs::remove_file(agent.data_dir().join("group.redb")).unwrap();
    agent.restart();

    write_config(&site, "after");
    site.wait_for_members(2);
    assert_eq!(site.member_status(&site.agents[0].id), "active");
    caller::open_echo(echo).unwrap();
    assert_no_panic(&site);
}

/// Changes the config, retrying while the group has no quorum.
fn write_config(site: &Site, description: &str) {
    let update = [
        "resources",
        "update",
        "echo",
        "--group",
        GROUP,
        "--description",
        description,
    ];
    let written = poll_until(TIMEOUT, || (site.run(&update).code == 0).then_some(()));
    assert!(
        written.is_some(),
        "failed to write `{description}`: {}",
        site.status()
    );
}

fn assert_no_panic(site: &Site) {
    for agent in &site.agents {
        let log = agent.process.log();
        assert!(
            !log.contains("panicked") && !log.contains("Raft stopped"),
            "{log}"
        );
    }
}
