//! Identity faults: revoked agents, duplicate identities and expired certificates.

use std::time::{Duration, Instant};

use warren_testkit::{GROUP, Site, caller, eventually, hold, http, relay::End, target};

use super::{
    Seen,
    reach::{Held, SOON, writable},
};

/// Fault 37: a token is rotated and an agent is revoked while sessions are open.
pub(super) fn revoked(seen: &mut Seen) {
    const BOUND: Duration = Duration::from_secs(10);
    let site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 60);
    site.run(&["tokens", "rotate", "--group", GROUP]).ok();
    seen.count("sessions lost to token rotation", held.lost(), 0);
    let revoked = site.agents[2].id.clone();
    let start = Instant::now();
    site.run(&["agents", "revoke", &revoked]).ok();
    let cut = held.cut(&revoked, SOON) - start;
    seen.time("revoked agent's sessions reset", cut, BOUND, SOON);
    eventually("removed from the group", SOON, || site.member(&revoked).is_null().then_some(()));
    seen.time("removed from the group", start.elapsed(), BOUND, SOON);
    seen.count("sessions lost on other agents", held.lost(), 0);
    writable(&site, "after");
}

/// Fault 39: two processes use the same agent identity.
pub(super) fn there_twice(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let copied = (site.leader() + 1) % 3;
    let start = Instant::now();
    let mut twin = site.copy_agent(copied, "twin");
    eventually("the duplicate is ready", SOON, || twin.process.is_ready().then_some(()));
    eventually("the original logs the conflict", SOON, || {
        let log = site.agents[copied].process.log();
        log.contains("another process is using this agent's identity").then_some(())
    });
    seen.time("startup and conflict report", start.elapsed(), Duration::from_secs(2), SOON);
    let later = twin.process.address("metrics");
    let lost = || http::sum(&http::metrics(later), "warren_agent_reconnects_total", "") as usize;
    let before = lost();
    // The older process keeps trying to reconnect during this time.
    hold("callers are served", Duration::from_secs(7), || caller::open_echo(echo).is_ok());
    seen.count("tunnels lost by the newer process", lost() - before, 0);
    writable(&site, "after");
    site.agents[copied].process.kill();
    site.wait_for_members(3);
}

/// Fault 36: a connected agent's certificate expires and cannot be renewed.
pub(super) fn expired(seen: &mut Seen) {
    /// The shortest lifetime that the gateway accepts.
    const LIFE: Duration = Duration::from_secs(60);
    let builder = Site::builder().gateway_file("certificate_lifetime: 1m\n");
    let (site, relay) = builder.behind_relay(2, "");
    let (enrolled, agent) = (Instant::now(), &site.agents[0].process);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 20);
    // Open tunnels stay up. A renewal needs a new connection, which is refused.
    relay.refuse();
    hold(
        "sessions outlive the certificate",
        (LIFE + Duration::from_secs(5)).saturating_sub(enrolled.elapsed()),
        || held.lost() == 0,
    );
    for warning in ["certificate expires soon and renewal failed", "certificate has expired"] {
        eventually(&format!("it warns: {warning}"), SOON, || agent.log().contains(warning).then_some(()));
    }
    assert!(!agent.log().contains("certificate renewed"), "unexpected renewal: {}", agent.log());
    relay.heal();
    relay.cut(End::Reset);
    let healed = Instant::now();
    eventually("the agent reconnects", SOON, || caller::open_echo(echo).ok());
    eventually("the agent re-enrolls", SOON, || {
        agent.log().contains("re-enrolled with the same ID").then_some(())
    });
    seen.time("recovery once renewal is possible", healed.elapsed(), Duration::from_secs(10), SOON * 3);
    seen.count("sessions lost", held.lost(), 0);
}
