//! Identity faults: revoked agents, duplicate identities and expired certificates.

use std::time::{Duration, Instant};

use warren_testkit::{
    GROUP, Site, assert_holds, caller, eventually, faults::relay::CloseMode, http, target,
};

use super::{
    Recorder,
    support::{HeldSessions, WAIT_TIMEOUT, write_until_acknowledged},
};

/// Fault 37: a token is rotated and an agent is revoked while sessions are open.
pub(super) fn agent_revoked(recorder: &mut Recorder) {
    const REVOCATION_LIMIT: Duration = Duration::from_secs(10);
    let site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 60);
    site.run(&["tokens", "rotate", "--group", GROUP])
        .assert_success();
    recorder.check_count("sessions lost to token rotation", held.count_lost(), 0);
    let revoked_id = site.agents[2].id.clone();
    let start = Instant::now();
    site.run(&["agents", "revoke", &revoked_id])
        .assert_success();
    let reset_after = held.wait_for_reset(&revoked_id, WAIT_TIMEOUT) - start;
    recorder.check_duration(
        "revoked agent's sessions reset",
        reset_after,
        REVOCATION_LIMIT,
        WAIT_TIMEOUT,
    );
    eventually("removed from the group", WAIT_TIMEOUT, || {
        site.member(&revoked_id).is_null().then_some(())
    });
    recorder.check_duration(
        "removed from the group",
        start.elapsed(),
        REVOCATION_LIMIT,
        WAIT_TIMEOUT,
    );
    recorder.check_count("sessions lost on other agents", held.count_lost(), 0);
    write_until_acknowledged(&site, "after");
}

/// Fault 39: two processes use the same agent identity.
pub(super) fn duplicate_identity(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let copied = (site.leader_index() + 1) % 3;
    let start = Instant::now();
    let duplicate = site.copy_agent(copied, "twin");
    eventually("the duplicate logs the conflict", WAIT_TIMEOUT, || {
        duplicate
            .process
            .log()
            .contains("another process is using this agent's identity")
            .then_some(())
    });
    recorder.check_duration(
        "startup and conflict report",
        start.elapsed(),
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
    let original_metrics = site.agents[copied].process.address("metrics");
    let reconnects = || {
        http::sum_samples(
            &http::metrics(original_metrics),
            "warren_agent_reconnects_total",
            "",
        ) as usize
    };
    let before = reconnects();
    // The copy keeps trying to reconnect during this time.
    assert_holds("callers are served", Duration::from_secs(7), || {
        caller::open_echo(echo).is_ok()
    });
    recorder.check_count(
        "tunnels lost by the connected process",
        reconnects() - before,
        0,
    );
    write_until_acknowledged(&site, "after");
    drop(duplicate);
    site.run(&["agents", "clear-clone", &site.agents[copied].id])
        .assert_success();
    site.wait_for_members(3);
}

/// Fault 36: a connected agent's certificate expires and cannot be renewed.
pub(super) fn certificate_expires(recorder: &mut Recorder) {
    /// The shortest lifetime that the gateway accepts.
    const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(60);
    let builder = Site::builder().gateway_config("certificate_lifetime: 1m\n");
    let (site, relay) = builder.start_behind_relay(2, "");
    let enrolled = Instant::now();
    let agent = &site.agents[0].process;
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 20);
    // Open tunnels stay up. A renewal needs a new connection, which is refused.
    relay.refuse_connections();
    assert_holds(
        "sessions outlive the certificate",
        (CERTIFICATE_LIFETIME + Duration::from_secs(5)).saturating_sub(enrolled.elapsed()),
        || held.count_lost() == 0,
    );
    for warning in [
        "certificate expires soon and renewal failed",
        "certificate has expired",
    ] {
        eventually(&format!("it warns: {warning}"), WAIT_TIMEOUT, || {
            agent.log().contains(warning).then_some(())
        });
    }
    assert!(
        !agent.log().contains("certificate renewed"),
        "unexpected renewal: {}",
        agent.log()
    );
    relay.heal();
    relay.cut(CloseMode::Reset);
    let healed = Instant::now();
    eventually("the agent reconnects", WAIT_TIMEOUT, || {
        caller::open_echo(echo).ok()
    });
    eventually("the agent renews", WAIT_TIMEOUT, || {
        agent.log().contains("certificate renewed").then_some(())
    });
    recorder.check_duration(
        "recovery once renewal is possible",
        healed.elapsed(),
        Duration::from_secs(10),
        WAIT_TIMEOUT * 3,
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
}
