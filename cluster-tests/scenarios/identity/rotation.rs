//! CA rotation with open sessions, and manual approval of new agents.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::Value;
use warren_testkit::{Site, caller, eventually, target};

/// The shortest lifetime that the gateway accepts with short timers.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(20);

#[test]
fn ca_rotation_does_not_interrupt_sessions() {
    let mut site = Site::builder()
        .gateway_config("certificate_lifetime: 20s\n")
        .start();
    for name in ["agent-1", "agent-2"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(2);
    let echo = site.create_resource("echo", target::echo());
    let mut sessions: Vec<_> = (0..4).map(|_| caller::open_echo(echo).unwrap().0).collect();
    let mut all_sessions_work = || {
        sessions
            .iter_mut()
            .all(|session| caller::round_trip(session, b"without a break").is_ok())
    };

    let data = site.path("gateway").join("data");
    let rotate = |step: &str| {
        site.run(&[
            "gateway",
            "--data-dir",
            data.to_str().unwrap(),
            "--rotate-ca",
            step,
        ])
    };
    let roots = || {
        fs::read_to_string(site.ca_path())
            .unwrap()
            .matches("BEGIN CERTIFICATE")
            .count()
    };
    let pending_agents = |status: &Value| status["pending_agents"].as_array().map(Vec::len);
    let begin_status = rotate("begin").assert_success().try_json().unwrap();
    assert_eq!(
        (
            begin_status["stage"].as_str(),
            pending_agents(&begin_status)
        ),
        (Some("distributing"), Some(2)),
        "{begin_status}"
    );
    let early = rotate("finish");
    assert_eq!(early.code, 3, "{early:?}");
    eventually(
        "the CA bundle has both certificates",
        Duration::from_secs(20),
        || (roots() == 2).then_some(()),
    );
    let started = Instant::now();
    eventually(
        "all agents have new certificates",
        2 * CERTIFICATE_LIFETIME,
        || {
            assert!(
                all_sessions_work(),
                "a session broke after {:?}",
                started.elapsed()
            );
            let status = rotate("status").assert_success().try_json()?;
            (status["stage"] == "signing" && pending_agents(&status) == Some(0)).then_some(())
        },
    );
    rotate("finish").assert_success();
    eventually("only the new CA remains", Duration::from_secs(20), || {
        (roots() == 1 && site.run(&["groups", "list"]).code == 0).then_some(())
    });
    assert!(all_sessions_work());

    // After a restart, the agent and the gateway authenticate each other with the new CA.
    site.agents[0].restart();
    site.agents[0].process.wait_ready();
    site.wait_for_members(2);
    site.kill_gateway();
    site.restart_gateway();
    site.wait_for_members(2);
    eventually("sessions are opened", Duration::from_secs(10), || {
        caller::open_echo(echo).ok()
    });
}

#[test]
fn agent_waits_for_approval_before_joining() {
    let mut site = Site::with_agents(1);
    let token = site.create_token(&["--require-approval"]);
    let mut newcomer = site.start_agent("agent-2", &token, &[]);
    let (id, _) = eventually("it is listed as waiting", Duration::from_secs(30), || {
        let agents = site.api.list("agents");
        let pending = agents
            .as_array()?
            .iter()
            .find(|agent| agent["status"] == "awaiting_approval")?;
        Some(pending["id"].as_str()?.to_owned())
    });
    let command = format!("warren agents approve {id}");
    eventually(
        "the agent logs the approval command",
        Duration::from_secs(10),
        || newcomer.process.log().contains(&command).then_some(()),
    );
    assert_eq!(site.member(&id)["tunnels"], 0);
    site.run(&["agents", "approve", &id]).assert_success();
    assert_eq!(newcomer.process.wait_ready()["id"], *id);
    newcomer.id = id;
    site.agents.push(newcomer);
    site.wait_for_members(2);
}
