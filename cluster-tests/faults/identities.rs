//! Identity faults: revoked agents, duplicate identities and expired certificates.

use std::time::{Duration, Instant};

use warren_testkit::{GROUP, Site, assert_holds, caller, faults::relay::CloseMode, target};

use super::{
    Recorder,
    support::{HeldSessions, wait_for_log, wait_until, write_until_acknowledged},
};
use crate::cluster::{Cluster, Fault};

/// Fault 37: a token is rotated and an agent is revoked while sessions are open.
pub(super) fn agent_revoked(recorder: &mut Recorder) {
    const REVOCATION_LIMIT: Duration = Duration::from_secs(10);
    let site = Site::with_agents(3);
    let mut held = HeldSessions::open(&site, 60);
    site.run(&["tokens", "rotate", "--group", GROUP])
        .assert_success();
    recorder.check_count("sessions lost to token rotation", held.count_lost(), 0);
    let revoked_id = &site.agents[2].id;
    let start = Instant::now();
    site.run(&["agents", "revoke", revoked_id]).assert_success();
    held.wait_for_reset(revoked_id);
    recorder.check_duration(
        "revoked agent's sessions reset",
        start.elapsed(),
        REVOCATION_LIMIT,
    );
    wait_until("removed from the group", || {
        site.member(revoked_id).is_null()
    });
    recorder.check_duration("removed from the group", start.elapsed(), REVOCATION_LIMIT);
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
    wait_for_log(&duplicate, "another process is using this agent's identity");
    recorder.check_duration(
        "startup and conflict report",
        start.elapsed(),
        Duration::from_secs(2),
    );
    let mut reconnects = || {
        site.agents[copied]
            .process
            .metric("warren_agent_reconnects_total", "") as usize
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
    /// A little longer than the shortest lifetime that the gateway accepts.
    const EXPIRY: Duration = Duration::from_secs(65);
    let (site, relay) = Site::builder()
        .gateway_config("certificate_lifetime: 1m\n")
        .start_behind_relay(2, "");
    let enrolled = Instant::now();
    let mut cluster = Cluster::new(site);
    cluster.tunnels.push(relay);
    let held = HeldSessions::open(&cluster.site, 20);
    // Open tunnels stay up. A renewal needs a new connection, which is refused.
    let refusal = cluster.inject(Fault::RefuseNew, &[0]);
    assert_holds(
        "sessions outlive the certificate",
        EXPIRY.saturating_sub(enrolled.elapsed()),
        || held.count_lost() == 0,
    );
    let agent = &cluster.site.agents[0];
    wait_for_log(agent, "certificate expires soon and renewal failed");
    wait_for_log(agent, "certificate has expired");
    let log = agent.process.log();
    assert!(
        !log.contains("certificate renewed"),
        "unexpected renewal: {log}"
    );
    cluster.heal(refusal);
    cluster.inject(Fault::Cut(CloseMode::Reset), &[0]);
    let healed = Instant::now();
    wait_until("the agent reconnects", || {
        caller::open_echo(held.echo).is_ok()
    });
    wait_for_log(&cluster.site.agents[0], "certificate renewed");
    recorder.check_duration(
        "recovery once renewal is possible",
        healed.elapsed(),
        Duration::from_secs(10),
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
}
