//! An agent that freezes like a suspended machine: its connections stay open, but it does not
//! respond.

use std::{thread, time::Duration};

use warren_testkit::{LaunchEnv, Site, caller, eventually, target, wait};

/// An agent becomes suspect after 4 s of silence plus one check interval. Its tunnels are closed
/// after 8 s.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(7);

/// Freezes the first agent and waits until the gateway reports it as unresponsive.
///
/// Its peers notice sooner, but that only marks it `Degraded`, which does not stop new sessions.
fn freeze_agent_until_detected(site: &Site) {
    site.agents[0].process.freeze();
    eventually(
        "the agent is reported as unresponsive",
        DETECTION_TIMEOUT,
        || (site.member_status(&site.agents[0].id) == "no_response").then_some(()),
    );
}

#[test]
fn frozen_agent_gets_no_new_sessions_and_recovers_after_thaw() {
    let mut site = Site::builder().start();
    // The short freeze could leave a peer's link on the relay, which cannot confirm a loss.
    let config = site.write_file("agent.yaml", "peer_relay: false");
    site.grow_to(3, &LaunchEnv::default(), &["--config", &config]);
    let echo = site.create_resource("echo", target::echo());
    let id = site.agents[0].id.clone();
    let mut open_sessions: Vec<_> = (0..12)
        .map(|_| caller::open_echo(echo).unwrap().0)
        .collect();
    assert!(
        site.sessions_per_member("echo").contains_key(&id),
        "the agent has sessions"
    );

    // After a short freeze, the agent is suspect but keeps its tunnels, so its sessions continue.
    // Waiting for its status instead could take until they close.
    site.agents[0].process.freeze();
    wait::sleep(Duration::from_millis(4_200));
    site.agents[0].process.thaw();
    open_sessions
        .iter_mut()
        .for_each(|session| caller::round_trip(session, b"after the thaw").unwrap());
    eventually("the agent is active again", Duration::from_secs(10), || {
        (site.member_status(&id) == "active").then_some(())
    });

    // A long freeze. A PostgreSQL `SSLRequest` that reaches the frozen agent is retried on another.
    site.agents[0].process.freeze();
    thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| {
                let mut socket = caller::connect(echo).unwrap();
                socket
                    .set_read_timeout(Some(3 * DETECTION_TIMEOUT))
                    .unwrap();
                caller::round_trip(&mut socket, b"\0\0\0\x08\x04\xd2\x16\x2f").unwrap();
            });
        }
        freeze_agent_until_detected(&site);
    });
    let before = site.sessions_per_member("echo").get(&id).copied();
    let attempts_on_agent = || {
        let sessions = site.sessions("echo");
        let attempts = sessions
            .iter()
            .flat_map(|session| session["attempts"].as_array().unwrap());
        attempts
            .filter(|attempt| attempt["agent_id"] == id.as_str())
            .count()
    };
    let attempts_before = attempts_on_agent();
    for _ in 0..40 {
        caller::open_echo(echo).unwrap();
    }
    assert_eq!(
        attempts_on_agent(),
        attempts_before,
        "a session waited for the frozen agent"
    );
    eventually(
        "the agent's tunnels are closed",
        Duration::from_secs(15),
        || (site.member(&id)["tunnels"] == 0).then_some(()),
    );
    caller::open_echo(echo).unwrap();
    assert_eq!(
        site.sessions_per_member("echo").get(&id).copied(),
        before,
        "no session went to it"
    );
    eventually("its peers confirm the loss", DETECTION_TIMEOUT, || {
        let mut sessions = site.sessions("echo").into_iter();
        sessions.find(|one| one.to_string().contains("confirmed by its peers"))
    });
    open_sessions.retain_mut(|session| caller::round_trip(session, b"elsewhere").is_ok());
    assert!(
        !open_sessions.is_empty(),
        "sessions on other agents survive"
    );

    site.agents[0].process.thaw();
    site.wait_for_members(3);
    eventually(
        "the agent gets sessions again",
        Duration::from_secs(30),
        || {
            caller::open_echo(echo).unwrap();
            (site.sessions_per_member("echo").get(&id).copied() > before).then_some(())
        },
    );
}
