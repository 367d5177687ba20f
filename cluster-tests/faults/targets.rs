//! Target faults: targets that refuse connections, do not respond, or are wrongly reported as down.

use std::time::{Duration, Instant};

use warren_testkit::{Site, caller, eventually, opens::Opens, target};

use super::{
    Seen,
    members::{failed, slowest},
    reach::SOON,
};

/// The agent's timeout for connecting to a target.
const DIAL: Duration = Duration::from_secs(5);
const EVERY: Duration = Duration::from_millis(20);

/// Fault 29: a target refuses connections.
pub(super) fn refuses(seen: &mut Seen) {
    let site = Site::with_agents(2);
    let (echo, refusing) =
        (site.resource("echo", target::echo()), site.resource("refusing", target::refusing()));
    let mut slowest = Duration::ZERO;
    for _ in 0..20 {
        let start = Instant::now();
        assert!(caller::ends_silently(refusing), "expected a close without data");
        slowest = slowest.max(start.elapsed());
    }
    seen.time("error returned to the caller", slowest, Duration::from_millis(100), DIAL);
    let records = site.sessions("refusing");
    assert!(records.iter().all(|record| record["outcome"] == "refused"), "{records:?}");
    let (_, _) = eventually("both members carry sessions to another target", SOON, || {
        caller::open_echo(echo).expect("session to the healthy target");
        (site.spread("echo").len() == 2).then_some(())
    });
}

/// Fault 30: a target never completes the TCP handshake.
pub(super) fn silent(seen: &mut Seen) {
    let site = Site::with_agents(2);
    let (echo, hole) = (site.resource("echo", target::echo()), site.resource("hole", target::black_hole()));
    let opens = Opens::start(echo, 2, EVERY);
    let start = Instant::now();
    assert!(caller::ends_silently(hole), "expected a close without data");
    let took = start.elapsed();
    let record = &site.sessions("hole")[0];
    assert_eq!(record["outcome"], "timeout", "{record}");
    assert!(took > DIAL / 2, "failed before the dial timeout: {took:?}");
    seen.time("error returned to the caller", took, DIAL * 2 + Duration::from_millis(500), DIAL * 4);
    let done = opens.finish();
    seen.time("slowest open to another target", slowest(&done), Duration::from_millis(100), DIAL);
    seen.count("failed opens to another target", failed(&done), 0);
}

/// Fault 33: a target has recovered, but every agent still reports it as down.
pub(super) fn looks_dead(seen: &mut Seen) {
    let mut site = Site::builder().start();
    let file = site.path("agent.yaml");
    // The interval is long enough that no health check runs between the target's recovery and the opens.
    std::fs::write(&file, "health_check: {interval: 5s}\n").expect("the site's directory can be written");
    let file = file.to_str().expect("a temporary path is text");
    for name in ["agent-1", "agent-2", "agent-3"] {
        site.add_agent(name, &["--config", file]);
    }
    site.wait_for_members(3);
    let echo = target::SleepingEcho::new();
    let port = site.resource("echo", echo.address);
    eventually("all agents report the target down", SOON, || {
        (site.status()["message"].to_string().contains("unreachable from all agents")).then_some(())
    });
    echo.wake();
    let start = Instant::now();
    let opens = Opens::start(port, 2, EVERY);
    eventually("sessions are opened", SOON, || (opens.count() > 40).then_some(()));
    let done = opens.finish();
    assert!(start.elapsed() < SOON);
    let rules: Vec<_> = site
        .sessions("echo")
        .iter()
        .filter_map(|one| Some(one["attempts"][0]["rule"].as_str()?.to_owned()))
        .collect();
    assert!(rules.iter().any(|rule| rule == "panic"), "panic mode was not used: {rules:?}");
    seen.count("failed opens", failed(&done), 0);
    seen.time("slowest open", slowest(&done), Duration::from_millis(100), DIAL);
    assert!(site.spread("echo").len() > 1, "spread over {:?}", site.spread("echo"));
    let (_, took) = eventually("the group is healthy again", SOON, || {
        (site.status()["state"] == "healthy").then_some(())
    });
    seen.told("healthy again", took);
}
