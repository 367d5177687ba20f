//! Target faults: targets that refuse connections, do not respond, or are wrongly reported as down.

use std::time::{Duration, Instant};

use warren_testkit::{Site, caller, eventually, load::connect_load::ConnectLoad, target};

use super::{
    Recorder,
    members::{count_failures, max_open_latency},
    support::WAIT_TIMEOUT,
};

/// The agent's timeout for connecting to a target.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_INTERVAL: Duration = Duration::from_millis(20);

/// Fault 29: a target refuses connections.
pub(super) fn target_refuses_connections(recorder: &mut Recorder) {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let refusing = site.create_resource("refusing", target::refusing());
    // A member that has not applied the config yet would reject a retry for another reason.
    eventually("both members have the config", WAIT_TIMEOUT, || {
        let status = site.status();
        let members = status["members"].as_array()?;
        members
            .iter()
            .all(|member| member["revision"] == status["revision"])
            .then_some(())
    });
    let mut slowest = Duration::ZERO;
    for _ in 0..20 {
        let start = Instant::now();
        assert!(
            caller::closes_without_data(refusing),
            "expected a close without data"
        );
        slowest = slowest.max(start.elapsed());
    }
    recorder.check_duration(
        "error returned to the caller",
        slowest,
        Duration::from_millis(100),
        DIAL_TIMEOUT,
    );
    let records = site.sessions("refusing");
    assert!(
        records.iter().all(|record| record["outcome"] == "refused"),
        "{records:?}"
    );
    let (_, _) = eventually(
        "both members carry sessions to another target",
        WAIT_TIMEOUT,
        || {
            caller::open_echo(echo).expect("session to the healthy target");
            (site.sessions_per_member("echo").len() == 2).then_some(())
        },
    );
}

/// Fault 30: a target never completes the TCP handshake.
pub(super) fn target_does_not_respond(recorder: &mut Recorder) {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let hole = site.create_resource("hole", target::black_hole());
    let opens = ConnectLoad::start(echo, 2, OPEN_INTERVAL);
    let start = Instant::now();
    assert!(
        caller::closes_without_data(hole),
        "expected a close without data"
    );
    let elapsed = start.elapsed();
    let record = &site.sessions("hole")[0];
    assert_eq!(record["outcome"], "timeout", "{record}");
    assert!(
        elapsed > DIAL_TIMEOUT / 2,
        "failed before the dial timeout: {elapsed:?}"
    );
    recorder.check_duration(
        "error returned to the caller",
        elapsed,
        DIAL_TIMEOUT * 2 + Duration::from_millis(500),
        DIAL_TIMEOUT * 4,
    );
    let results = opens.finish();
    recorder.check_duration(
        "slowest open to another target",
        max_open_latency(&results),
        Duration::from_millis(100),
        DIAL_TIMEOUT,
    );
    recorder.check_count(
        "failed opens to another target",
        count_failures(&results),
        0,
    );
}

/// Fault 33: a target has recovered, but every agent still reports it as down.
pub(super) fn all_agents_report_target_down(recorder: &mut Recorder) {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    // The interval is long enough that no health check runs between the target's recovery and the
    // opens.
    std::fs::write(&file, "health_check: {interval: 5s}\n")
        .expect("the site's directory can be written");
    let file = file.to_str().expect("a temporary path is text");
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent(name, &["--config", file]);
    }
    site.wait_for_members(3);
    let echo = target::DeferredEcho::new();
    let port = site.create_resource("echo", echo.address);
    eventually("all agents report the target down", WAIT_TIMEOUT, || {
        (site.status()["message"]
            .to_string()
            .contains("resource is unavailable"))
        .then_some(())
    });
    echo.start();
    let opens = ConnectLoad::start(port, 2, OPEN_INTERVAL);
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 40).then_some(())
    });
    let results = opens.finish();
    let rules: Vec<_> = site
        .sessions("echo")
        .iter()
        .filter_map(|session| Some(session["attempts"][0]["rule"].as_str()?.to_owned()))
        .collect();
    assert!(
        rules.iter().any(|rule| rule == "panic"),
        "panic mode was not used: {rules:?}"
    );
    recorder.check_count("failed opens", count_failures(&results), 0);
    recorder.check_duration(
        "slowest open",
        max_open_latency(&results),
        Duration::from_millis(100),
        DIAL_TIMEOUT,
    );
    assert!(
        site.sessions_per_member("echo").len() > 1,
        "spread over {:?}",
        site.sessions_per_member("echo")
    );
    let (_, elapsed) = eventually("the group is healthy again", WAIT_TIMEOUT, || {
        (site.status()["state"] == "healthy").then_some(())
    });
    recorder.record_duration("healthy again", elapsed);
}
