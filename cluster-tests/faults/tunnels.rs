//! Tunnel faults: blackholes, idle timeouts, gateway outages and packet loss.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller, eventually, hold, http,
    load::{Bulk, Exchange, Running, Sizes},
    netns,
    opens::{Opened, Opens},
    relay::Way,
    target,
};

use super::{
    Seen,
    members::failed,
    reach::{Held, SOON},
    sites::one_behind_relay,
};

/// The gateway routes no new sessions to an agent that has been silent for this long.
const SUSPECT: Duration = Duration::from_secs(4);
/// A tunnel is closed after receiving nothing for this long.
const DEAD: Duration = Duration::from_secs(8);
/// Allowance for timer granularity and scheduling delay.
const TICK: Duration = Duration::from_millis(100);
const RETURN: Duration = Duration::from_secs(10);

/// Fault 17: an agent's tunnels are blackholed in both directions.
pub(super) fn silent_both_ways(seen: &mut Seen) {
    silent(seen, &Way::BOTH);
}

/// Fault 18: an agent's tunnels are blackholed in one randomly chosen direction.
pub(super) fn silent_one_way(seen: &mut Seen) {
    let one = Way::BOTH[seen.draw(2) as usize];
    silent(seen, &[one]);
}

/// Blackholes the tunnels of one of three agents while callers are opening sessions.
fn silent(seen: &mut Seen, ways: &[Way]) {
    let (site, relay) = one_behind_relay();
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let silent = site.agents[0].id.clone();
    // The gateway treats any traffic from an agent as proof of liveness, so an agent that can only send must
    // detect the fault itself.
    let is_deaf = *ways == [Way::ToAgent];
    let (given_up, last_new) = match is_deaf {
        true => ("send-only agent's tunnels closed after", "last session routed to a send-only agent"),
        false => ("tunnels closed after", "last session routed to the agent"),
    };
    let opens = Opens::start(echo, 8, Duration::from_millis(100));
    eventually("sessions are opened", SOON, || (opens.count() > 50).then_some(()));
    let hole = Instant::now();
    relay.black_hole(ways);
    eventually("the agent's tunnels close", SOON, || (site.member(&silent)["tunnels"] == 0).then_some(()));
    seen.time(given_up, hole.elapsed(), DEAD + Duration::from_secs(1), SOON);
    // Sessions on other agents are unaffected. Those on the blackholed agent stall until it is back.
    let (quiet, lively): (Vec<_>, Vec<_>) =
        held.sessions.drain(..).zip(held.members.drain(..)).partition(|(_, member)| *member == silent);
    (held.sessions, held.members) = lively.into_iter().unzip();
    seen.count("sessions lost on other agents", held.lost(), 0);
    let done: Vec<_> = opens.finish().into_iter().filter(|opened| opened.begun > hole).collect();
    let tried = tried_on(&site, &silent);
    let on_it = |opened: &&Opened| opened.from.is_some_and(|from| tried.contains_key(&from.to_string()));
    let last = done.iter().filter(on_it).map(|opened| opened.begun - hole).max().unwrap_or_default();
    let noticed = if is_deaf { DEAD + Duration::from_secs(1) } else { SUSPECT + TICK };
    seen.time(last_new, last, noticed, noticed + Duration::from_secs(2));
    let late: Vec<_> = done.iter().filter(|opened| opened.begun > hole + noticed).cloned().collect();
    seen.count("failed opens after detection", failed(&late), 0);
    seen.counted("failed opens before detection", failed(&done) - failed(&late));
    let healed = Instant::now();
    relay.heal();
    eventually("the agent is active again", SOON, || (site.member_status(&silent) == "active").then_some(()));
    seen.time("recovery after healing", healed.elapsed(), RETURN, SOON);
    (held.sessions, held.members) = quiet.into_iter().unzip();
    seen.count("sessions lost on the agent", held.lost(), 0);
}

/// Returns the addresses of callers whose session was attempted on `member`.
fn tried_on(site: &Site, member: &str) -> BTreeMap<String, ()> {
    let records = site.sessions("echo");
    let tried = records.iter().filter(|record| {
        let attempts = record["attempts"].as_array().into_iter().flatten();
        // A session that is being opened has a member, but no attempt yet.
        record["agent_id"] == member || attempts.into_iter().any(|attempt| attempt["agent_id"] == member)
    });
    tried.filter_map(|record| Some((record["caller_address"].as_str()?.to_owned(), ()))).collect()
}

/// Fault 19: idle tunnels send keepalives often enough to survive a middlebox's idle timeout.
pub(super) fn idle(seen: &mut Seen) {
    const CUT_AFTER: Duration = Duration::from_secs(60);
    const WATCHED: Duration = Duration::from_secs(7);
    let (site, relay) = Site::builder().behind_relay(2, "");
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 300);
    let connections = relay.connections();
    let count = |way: Way| connections.iter().map(|one| one.bytes(way)).collect::<Vec<_>>();
    let mut last: Vec<_> =
        Way::BOTH.iter().flat_map(|way| count(*way)).map(|bytes| (bytes, Instant::now())).collect();
    let mut longest = Duration::ZERO;
    hold("tunnels stay idle", WATCHED, || {
        let now = Instant::now();
        for ((known, since), bytes) in last.iter_mut().zip(Way::BOTH.iter().flat_map(|way| count(*way))) {
            longest = longest.max(now - *since);
            if bytes != *known {
                (*known, *since) = (bytes, now);
            }
        }
        true
    });
    seen.time("longest gap in tunnel traffic", longest, CUT_AFTER / 10, CUT_AFTER);
    seen.count("sessions lost", held.lost(), 0);
    seen.count("tunnel reconnects", relay.connections().len().abs_diff(connections.len()), 0);
}

/// Fault 22: the gateway crashes and all five agents reconnect.
pub(super) fn gateway_lost(seen: &mut Seen) {
    const AWAY: Duration = Duration::from_secs(3);
    let mut site = Site::with_agents(5);
    let echo = site.resource("echo", target::echo());
    let metrics = site.gateway.address("metrics");
    let tunnels = || {
        http::get(metrics, "/metrics").map_or(0.0, |(_, text)| http::sum(&text, "warren_gateway_tunnels", ""))
    };
    eventually("every agent has two tunnels", SOON, || (tunnels() == 10.0).then_some(()));
    site.kill_gateway();
    let killed = Instant::now();
    eventually("the downtime has elapsed", SOON, || (killed.elapsed() >= AWAY).then_some(()));
    site.restart_gateway();
    let back = Instant::now();
    let (_, took) = eventually("callers are served", SOON, || caller::open_echo(echo).ok());
    seen.time("first session after restart", took, RETURN, SOON);
    eventually("all tunnels reconnect", SOON, || {
        let (_, text) = http::get(site.gateway.address("metrics"), "/metrics").ok()?;
        (http::sum(&text, "warren_gateway_tunnels", "") == 10.0).then_some(())
    });
    seen.time("all tunnels reconnected", back.elapsed(), RETURN, SOON);
}

/// Fault 28: bulk transfers under 5% packet loss.
pub(super) fn lossy(seen: &mut Seen) {
    const EACH: u64 = 16 << 20;
    netns::within(|| {
        let mut lan = netns::Lan::new();
        let (cloud, home) = (lan.host(), lan.host());
        let mut site = Site::builder().gateway_in(cloud.place()).start();
        site.add_agent_in(&home.place(), "agent-1", &[]);
        site.wait_for_members(1);
        let exchange = Exchange::start(u64::MAX);
        let bulk = site.resource("bulk", exchange.address);
        let seed = seen.draw(u64::MAX);
        let run = || {
            let (start, sizes) = (Instant::now(), Sizes { up: EACH, down: EACH });
            let lost = Running::start(bulk, [Bulk { seed, sizes, pace: u64::MAX }]).finish(&exchange);
            assert!(lost.is_empty(), "SEED={seed}: {lost:?}");
            start.elapsed()
        };
        seen.told("16 MiB each way without loss", run());
        cloud.loses(5);
        home.loses(5);
        seen.told("16 MiB each way with loss", run());
        let ended =
            http::sum(&http::metrics(site.gateway.address("metrics")), "warren_tunnel_closed_total", "");
        seen.count("tunnels closed", ended as usize, 0);
    });
}
