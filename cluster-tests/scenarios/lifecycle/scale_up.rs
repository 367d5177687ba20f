//! A single-agent group works, and can grow without a restart.

use std::time::Duration;

use warren_testkit::{GROUP, Site, caller, eventually, target};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn group_grows_to_three_and_restarted_agent_catches_up() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    caller::open_echo(echo).unwrap();
    for name in ["agent-2", "agent-3"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(3);
    site.agents[2].process.kill();
    let late = target::echo();
    for number in 0..20 {
        site.create_resource(&format!("late-{number}"), late);
    }
    site.agents[2].restart();
    site.agents[2].process.wait_ready();
    site.wait_for_members(3);
    let status = site.status();
    assert_eq!(status["revision"], 21, "{status}");
    eventually("the group is healthy", TIMEOUT, || {
        (site.status()["state"] == "healthy").then_some(())
    });
}

#[test]
fn single_agent_restarts_into_same_group() {
    let mut site = Site::with_agents(1);
    let echo = site.create_resource("echo", target::echo());
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    site.wait_for_members(1);
    // After a slow restart, the port reopens a moment after the agent has connected.
    eventually("the resource serves again", TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    assert_eq!(
        site.run_list(&["config", "history", "--group", GROUP])
            .as_array()
            .map(Vec::len),
        Some(1)
    );
}
