//! Core behavior: callers reach a private target through a group, and new sessions fail over when
//! an agent dies.

use std::{io::Read, time::Duration};

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test(quick)]
fn sessions_are_balanced_and_fail_over_when_agent_is_killed() {
    let mut site = Site::with_agents(3);
    let banner = site.create_resource("banner", target::greeter("hello"));
    let echo = site.create_resource("echo", target::echo());
    for _ in 0..60 {
        caller::open_echo(echo).unwrap();
    }
    // A member gets no sessions until it has applied the new config.
    eventually("all members carry sessions", TIMEOUT, || {
        caller::open_echo(echo).unwrap();
        (site.sessions_per_member("echo").len() == 3).then_some(())
    });

    let open_sessions: Vec<_> = (0..12)
        .map(|_| caller::open_echo(echo).unwrap().0)
        .collect();
    site.agents[0].process.kill();
    // A session that has sent nothing can be retried, even if the gateway has not noticed the crash
    // yet.
    for attempt in 0..30 {
        let greeting =
            caller::connect(banner).and_then(|mut socket| socket.read_exact(&mut [0; 5]));
        greeting.unwrap_or_else(|error| panic!("greeting {attempt} after the kill: {error}"));
    }
    wait_until_disconnected(&site, 0);
    for attempt in 0..30 {
        caller::open_echo(echo)
            .unwrap_or_else(|error| panic!("open {attempt} after the kill: {error}"));
    }
    let survivors = open_sessions
        .into_iter()
        .filter_map(|mut session| caller::round_trip(&mut session, b"still?").ok())
        .count();
    assert!(survivors > 0, "sessions on other agents survive");

    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    site.wait_for_members(3);
    let returned = site.agents[0].id.clone();
    let sessions_before = site
        .sessions_per_member("echo")
        .get(&returned)
        .copied()
        .unwrap_or(0);
    eventually(
        "the member that returned takes sessions again",
        TIMEOUT,
        || {
            caller::open_echo(echo).unwrap();
            (site
                .sessions_per_member("echo")
                .get(&returned)
                .copied()
                .unwrap_or(0)
                > sessions_before)
                .then_some(())
        },
    );
}

#[test(quick)]
fn data_and_half_close_are_relayed_in_both_directions() {
    let site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    for length in [0, 1, 16_384, 65_537, 3 << 20] {
        caller::verify_echo(echo, length).unwrap_or_else(|error| panic!("{length} bytes: {error}"));
    }
}

#[test(quick)]
fn quorum_loss_blocks_config_changes_but_not_traffic() {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());

    let leader = site.leader_index();
    site.agents[leader].process.kill();
    wait_until_disconnected(&site, leader);
    eventually("another member leads", TIMEOUT, || {
        (site.leader_index() != leader).then_some(())
    });
    let second = site.create_resource("second", target::echo());
    caller::open_echo(second).unwrap();

    let next = site.leader_index();
    site.agents[next].process.kill();
    wait_until_disconnected(&site, next);
    // Until then, the outcome of a write can be unknown.
    eventually("quorum is lost", TIMEOUT, || {
        (site.status()["quorum"] == false).then_some(())
    });
    let third = target::echo().to_string();
    let refused = site.run(&[
        "resources",
        "create",
        "third",
        "--group",
        GROUP,
        "--target",
        &third,
    ]);
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(refused.stderr.contains("quorum"), "{refused:?}");
    for _ in 0..10 {
        caller::open_echo(echo).unwrap();
        caller::open_echo(second).unwrap();
    }

    for down in [leader, next] {
        site.agents[down].restart();
        site.agents[down].process.wait_ready();
    }
    site.wait_for_members(3);
    let third = site.create_resource("third", third);
    caller::open_echo(third).unwrap();
    let resources = site.api.list(&format!("resources?group={GROUP}"));
    assert_eq!(
        resources.as_array().map(Vec::len),
        Some(3),
        "exactly the accepted resources exist: {resources:?}"
    );
}

#[test]
fn config_survives_crash_of_all_agents() {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let before = site.run_json(&["config", "get", "--group", GROUP]);
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    for agent in &mut site.agents {
        agent.restart();
    }
    for agent in &mut site.agents {
        agent.process.wait_ready();
    }
    site.wait_for_members(3);
    assert_eq!(site.run_json(&["config", "get", "--group", GROUP]), before);
    // After a long outage, the port reopens a moment after the agents are back.
    eventually("the port serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
}

/// Waits until the gateway has noticed a crash. Before that, a session can fail without a retry,
/// because its first bytes may have reached the target.
fn wait_until_disconnected(site: &Site, index: usize) {
    eventually("the agent's tunnels are closed", TIMEOUT, || {
        (site.member(&site.agents[index].id)["tunnels"] == 0).then_some(())
    });
}
