//! Changing an agent's admin state and weight, and graceful agent shutdown.

use std::time::Duration;

use warren_testkit::{Site, caller, eventually, target};

#[test]
fn draining_agent_gets_no_new_sessions_and_last_agent_cannot_be_disabled() {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let first = site.agents[0].id.clone();
    let second = site.agents[1].id.clone();
    let mut open_sessions: Vec<_> = (0..8).map(|_| caller::open_echo(echo).unwrap().0).collect();

    site.run(&["agents", "drain", &first]).assert_success();
    eventually("it drains", Duration::from_secs(5), || {
        (site.member_status(&first) == "draining").then_some(())
    });
    open_sessions
        .iter_mut()
        .for_each(|session| caller::round_trip(session, b"still here").unwrap());
    let fresh: Vec<_> = (0..10).map(|_| caller::open_echo(echo).unwrap()).collect();
    let newest = &site.sessions("echo")[..fresh.len()];
    assert!(
        newest
            .iter()
            .all(|session| session["agent_id"] == second.as_str()),
        "all on the other: {newest:?}"
    );

    let guarded = site.run(&["agents", "disable", &second]);
    assert_eq!(guarded.code, 3, "{guarded:?}");
    assert!(guarded.stderr.contains("last_healthy_agent"), "{guarded:?}");
    site.run(&["agents", "enable", &first]).assert_success();
    site.run(&["agents", "weight", &first, "10"])
        .assert_success();
    site.run(&["agents", "disable", &second]).assert_success();
    eventually("it is disabled", Duration::from_secs(5), || {
        (site.member_status(&second) == "disabled").then_some(())
    });
}

#[test(quick)]
fn terminated_agent_finishes_sessions_before_exit() {
    let mut site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let mut open_sessions: Vec<_> = (0..10)
        .map(|_| caller::open_echo(echo).unwrap().0)
        .collect();
    site.agents[0].process.terminate();
    eventually("new sessions go elsewhere", Duration::from_secs(10), || {
        (site.member_status(&site.agents[0].id) != "active").then_some(())
    });
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
    }
    open_sessions
        .iter_mut()
        .for_each(|session| caller::round_trip(session, b"to the end").unwrap());
    drop(open_sessions);
    let status = site.agents[0].process.wait(Duration::from_secs(20));
    assert_eq!(status.code(), Some(0), "{}", site.agents[0].process.log());
}

#[test]
fn terminated_leader_transfers_leadership() {
    // Use long Raft timeouts, so that a busy machine does not cause a competing election.
    let mut site = Site::builder().start();
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent(name, &["--raft-profile", "wan"]);
    }
    site.wait_for_members(3);
    let leader = site.leader_index();
    site.agents[leader].process.terminate();
    site.create_resource("db", target::echo());
    let status = site.agents[leader].process.wait(Duration::from_secs(40));
    let log = site.agents[leader].process.log();
    assert!(status.success(), "{log}");
    assert!(
        log.lines()
            .any(|line| line.contains("leadership transfer finished")
                && line.contains("elected=true")),
        "{log}"
    );
    assert_ne!(site.leader_index(), leader);
}
