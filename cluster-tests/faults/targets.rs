//! Target faults: targets that refuse connections, do not respond, or are wrongly reported as down.

use std::time::{Duration, Instant};

use warren_testkit::{LaunchEnv, Site, caller, load::SessionLoad, target};

use super::{Recorder, support::wait_until};
use crate::{cluster::Cluster, oracle::gateway_log::fetch_records};

/// The agent's timeout for connecting to a target.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_INTERVAL: Duration = Duration::from_millis(20);

/// Fault 29: a target refuses connections.
pub(super) fn target_refuses_connections(recorder: &mut Recorder) {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let refusing = site.create_resource("refusing", target::refusing());
    // A member that has not applied the config yet would reject a retry for another reason.
    site.wait_for_members(2);
    let mut slowest = Duration::ZERO;
    for _ in 0..20 {
        let start = Instant::now();
        assert!(
            caller::closes_without_data(refusing),
            "expected a close without data"
        );
        slowest = slowest.max(start.elapsed());
    }
    recorder.check_duration_below(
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
    wait_until("both members carry sessions to another target", || {
        caller::open_echo(echo).expect("session to the healthy target");
        site.sessions_per_member("echo").len() == 2
    });
    recorder.prolong_outage(refusing);
}

/// Fault 30: a target never completes the TCP handshake.
pub(super) fn target_does_not_respond(recorder: &mut Recorder) {
    let site = Site::with_agents(2);
    let echo = site.create_resource("echo", target::echo());
    let hole = site.create_resource("hole", target::black_hole());
    let opens = SessionLoad::opens(echo, 2, OPEN_INTERVAL);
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
    recorder.check_duration_below(
        "error returned to the caller",
        elapsed,
        DIAL_TIMEOUT * 2 + Duration::from_millis(500),
        DIAL_TIMEOUT * 4,
    );
    let results = opens.finish();
    recorder.check_duration_below(
        "slowest open to another target",
        results.latencies().max(),
        Duration::from_millis(100),
        DIAL_TIMEOUT,
    );
    let cluster = Cluster::new(site);
    recorder.check_sessions(&cluster, &results);
    recorder.prolong_outage(hole);
}

/// Fault 33: a target has recovered, but every agent still reports it as down.
pub(super) fn all_agents_report_target_down(recorder: &mut Recorder) {
    let mut site = Site::builder().start();

    // The interval is long enough that no health check runs between the target's recovery and the
    // opens.
    let file = site.write_file("agent.yaml", "health_check: {interval: 5s}\n");
    site.grow_to(3, &LaunchEnv::default(), &["--config", &file]);
    let echo = target::DeferredEcho::new();
    // By default, the port would close while the target is down.
    let port = site.create_resource_with("echo", echo.address, &["--when-down", "accept"]);
    wait_until("all agents report the target down", || {
        site.resource("echo")["state"] == "down"
    });
    echo.start();
    let opens = SessionLoad::opens(port, 2, OPEN_INTERVAL);
    opens.wait_for_opens(40);
    let results = opens.finish();
    let rules: Vec<_> = fetch_records(&site)
        .into_iter()
        .filter_map(|record| Some(record.attempts.first()?.rule.clone()))
        .collect();
    assert!(
        rules.iter().any(|rule| rule == "panic"),
        "panic mode was not used: {rules:?}"
    );

    recorder.check_duration_below(
        "slowest open",
        results.latencies().max(),
        Duration::from_millis(100),
        DIAL_TIMEOUT,
    );
    let spread = site.sessions_per_member("echo");
    assert!(spread.len() > 1, "spread over {spread:?}");
    let elapsed = wait_until("the group is healthy again", || {
        site.status()["state"] == "healthy"
    });
    recorder.record_duration("healthy again", elapsed);
    recorder.check_sessions(&Cluster::new(site), &results);
}
