//! `warren drill`, which takes agents out of service temporarily to test failover.

use std::{
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use warren_testkit::{GROUP, LaunchEnv, Site, caller, eventually, target, warren_in};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a drill of the first agent and waits until that agent is out of service.
fn start_drill(site: &Site, extra: &[&str]) -> Child {
    let member = &site.agents[0];
    let mut drill = warren_in(&LaunchEnv::interruptible());
    drill
        .args(["drill", GROUP, "--agent", &member.name])
        .args(extra);
    drill.args([
        "--api",
        &site.url(),
        "--ca",
        &site.ca_path(),
        "--token",
        &site.admin_token(),
    ]);
    let drill = drill
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    eventually("the agent is out of service", TIMEOUT, || {
        (site.member(&member.id)["message"] == "out of service for a drill").then_some(())
    });
    drill
}

fn wait_until_agent_active(site: &Site) {
    eventually("the agent is active again", TIMEOUT, || {
        (site.member_status(&site.agents[0].id) == "active").then_some(())
    });
}

#[test]
fn disconnect_drill_causes_no_failed_or_interrupted_sessions() {
    let site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut open_sessions: Vec<_> = (0..9).map(|_| caller::open_echo(echo).unwrap().0).collect();
    let report = site.run_json(&[
        "drill",
        GROUP,
        "--disconnect",
        "--duration",
        "2s",
        "--rate",
        "20",
    ]);
    let members = report["agents"].as_array().unwrap();
    assert_eq!(members.len(), 3, "{report}");
    for member in members {
        let counts = ["failed", "interrupted"].map(|count| member[count].as_u64());
        assert_eq!(
            (counts, &member["ok"]),
            ([Some(0); 2], &Value::Bool(true)),
            "{report}"
        );
        assert!(
            member["opened"].as_u64() > Some(0) && member["failover_ms"].is_u64(),
            "{report}"
        );
    }
    open_sessions
        .iter_mut()
        .for_each(|session| caller::round_trip(session, b"still here").unwrap());
    let audit = site.run_list(&["audit", "list", "--action", "agents.drill"]);
    assert_eq!(audit.as_array().map(Vec::len), Some(3), "{audit}");
}

#[test]
fn disconnect_drill_names_the_sessions_it_stalls() {
    let site = Site::with_agents(2);
    site.create_resource("tested", target::echo());
    let (mut session, _) = caller::open_echo(site.create_resource("plc", target::echo())).unwrap();
    let record = site.sessions("plc").remove(0);
    let id = record["id"].as_str().unwrap();
    let agent = record["agent_id"].as_str().unwrap();
    let drill = [
        "drill",
        GROUP,
        "--agent",
        agent,
        "--resource",
        "tested",
        "--disconnect",
        "--duration",
        "1s",
    ];
    let output = site.run(&drill);
    let report = output.try_json().unwrap_or_else(|| panic!("{output:?}"));
    let stalled = &report["stalled_sessions"];
    assert_eq!(stalled.as_array().map(Vec::len), Some(1), "{report}");
    assert!(
        stalled[0]["id"] == id && stalled[0]["resource"] == "plc",
        "{report}"
    );
    let (before, _) = output.stderr.split_once("Disconnecting").unwrap();
    assert!(
        before.contains(&format!("session {id} to plc")),
        "{output:?}"
    );
    caller::round_trip(&mut session, b"still here").unwrap();
}

#[test]
fn agent_returns_to_service_after_drill_command_is_killed_or_interrupted() {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let mut killed = start_drill(&site, &["--duration", "15s"]);
    killed.kill().unwrap();
    killed.wait().unwrap();
    let before = site
        .sessions_per_member("echo")
        .get(&site.agents[0].id)
        .copied();
    for _ in 0..20 {
        caller::open_echo(echo).unwrap();
    }
    assert_eq!(
        site.sessions_per_member("echo")
            .get(&site.agents[0].id)
            .copied(),
        before,
        "the drill continues after the command is killed"
    );
    let other = site.run(&["drill", GROUP, "--agent", &site.agents[1].name]);
    assert!(
        other.code == 3 && other.stderr.contains("no_failover_agent"),
        "{other:?}"
    );
    wait_until_agent_active(&site);

    let stopped = start_drill(&site, &["--duration", "5m"]);
    kill_process(Pid::from_child(&stopped), Signal::INT).unwrap();
    let stopped = stopped.wait_with_output().unwrap();
    assert_eq!(stopped.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&stopped.stdout).contains(&site.agents[0].name),
        "partial results are printed"
    );
    wait_until_agent_active(&site);

    let too_long = site.run(&["drill", GROUP, "--disconnect", "--duration", "1m"]);
    assert!(
        too_long.code == 3 && too_long.stderr.contains("active_sessions"),
        "{too_long:?}"
    );
    assert_eq!(site.run(&["drill", GROUP, "--resource", "nothing"]).code, 1);
}
