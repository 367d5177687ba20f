//! When an agent or a gateway is killed, its connections are reset. Callers and targets that read until EOF
//! must not mistake truncation for a clean close.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use warren_testkit::{Site, caller, target};

const SOON: Duration = Duration::from_secs(40);
/// How long a session waits for a new tunnel from an agent that may still be running.
const RESUME_WITHIN: Duration = Duration::from_secs(30);

/// Opens a session, sends one byte in each direction, and returns the caller's and the target's sockets.
fn session(site: &Site, name: &str) -> (TcpStream, TcpStream) {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let resource = site.resource(name, target.local_addr().unwrap());
    let mut caller = caller::connect(resource).unwrap();
    caller.write_all(b"x").unwrap();
    let mut at_target = target::first_to_speak(&target).unwrap();
    at_target.write_all(b"y").unwrap();
    caller.set_read_timeout(Some(SOON)).unwrap();
    caller.read_exact(&mut [0]).unwrap();
    (caller, at_target)
}

#[test]
fn a_killed_gateway_resets_its_callers() {
    let mut site = Site::with_agents(1);
    let (caller, _target) = session(&site, "first");
    let (has_said_all, mut target) = session(&site, "second");
    has_said_all.shutdown(Shutdown::Write).unwrap();
    assert_eq!(target.read(&mut [0]).unwrap(), 0);
    let waits = caller::connect(site.resource("third", target::black_hole())).unwrap();
    site.kill_gateway();
    for socket in [caller, has_said_all, waits] {
        caller::expect_reset(socket, SOON);
    }
}

/// The host is still up and refuses connections to the agent's port. The agent's peers report this, so the
/// gateway does not wait for the sessions to resume.
#[test]
fn callers_of_a_killed_agent_are_told_within_seconds() {
    let mut site = Site::with_agents(3);
    let (caller, _target) = session(&site, "watched");
    let carrier = site.sessions("watched")[0]["agent_id"].as_str().unwrap().to_owned();
    let killed = site.agents.iter_mut().find(|agent| agent.id == carrier).unwrap();
    killed.process.kill();
    let begun = Instant::now();
    caller::expect_reset(caller, SOON);
    println!("reset {:?} after the agent was killed", begun.elapsed());
    assert!(begun.elapsed() < RESUME_WITHIN, "the sessions waited for a tunnel");
}

#[test]
fn a_killed_agent_resets_its_targets() {
    // This is how long the gateway waits for the agent's return.
    let mut site = Site::builder().gateway_file("tunnel: {resume_timeout: 2s}\n").start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let (caller, target) = session(&site, "watched");
    site.agents[0].process.kill();
    caller::expect_reset(target, SOON);
    caller::expect_reset(caller, SOON);
}
