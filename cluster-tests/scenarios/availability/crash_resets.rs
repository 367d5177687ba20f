//! When an agent or a gateway is killed, its connections are reset. Callers and targets that read
//! until EOF must not mistake truncation for a clean close.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use warren_testkit::{Site, caller, target, uninterrupted};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Opens a session, sends one byte in each direction, and returns the caller's and the target's
/// sockets.
fn open_session(site: &Site, name: &str) -> (TcpStream, TcpStream) {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let resource = site.create_resource(name, target.local_addr().unwrap());
    let mut caller = caller::connect(resource).unwrap();
    caller.write_all(b"x").unwrap();
    let mut at_target = target::accept_first_with_data(&target).unwrap();
    at_target.write_all(b"y").unwrap();
    caller.set_read_timeout(Some(TIMEOUT)).unwrap();
    caller.read_exact(&mut [0]).unwrap();
    (caller, at_target)
}

#[test]
fn gateway_crash_resets_caller_connections() {
    let mut site = Site::with_agents(1);
    let (caller, _target) = open_session(&site, "first");
    let (half_closed, mut target) = open_session(&site, "second");
    half_closed.shutdown(Shutdown::Write).unwrap();
    assert_eq!(uninterrupted(|| target.read(&mut [0])).unwrap(), 0);
    let silent =
        site.create_resource_with("third", target::black_hole(), &["--health-check", "off"]);
    let connecting = caller::connect(silent).unwrap();
    site.kill_gateway();
    for socket in [caller, half_closed, connecting] {
        caller::expect_reset(socket, TIMEOUT);
    }
}

/// The host is still up and refuses connections to the agent's port. The agent's peers report this,
/// so the gateway does not wait for the sessions to resume.
#[test]
fn agent_crash_resets_callers_before_resume_timeout() {
    let mut site = Site::builder()
        .gateway_config("tunnel: {resume_timeout: 5m}\n")
        .start();
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(3);
    let (caller, _target) = open_session(&site, "watched");
    let agent_id = site.sessions("watched")[0]["agent_id"]
        .as_str()
        .unwrap()
        .to_owned();
    let killed = site
        .agents
        .iter_mut()
        .find(|agent| agent.id == agent_id)
        .unwrap();
    killed.process.kill();
    let started = Instant::now();
    caller::expect_reset(caller, TIMEOUT);
    println!("reset {:?} after the agent was killed", started.elapsed());
}

#[test(quick)]
fn agent_crash_resets_target_connections() {
    // This is how long the gateway waits for the agent's return.
    let mut site = Site::builder()
        .gateway_config("tunnel: {resume_timeout: 2s}\n")
        .start();
    site.add_agent("agent-1", &[]);
    site.wait_for_members(1);
    let (caller, target) = open_session(&site, "watched");
    site.agents[0].process.kill();
    caller::expect_reset(target, TIMEOUT);
    caller::expect_reset(caller, TIMEOUT);
}
