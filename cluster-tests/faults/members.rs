//! Agent faults under load: crashes, restarts, added latency, scaling and unreachable targets.

use std::time::{Duration, Instant};

use serde_json::Value;
use warren_testkit::{
    GROUP, Site, caller, eventually, hold, netns,
    opens::{Opened, Opens},
    target,
};

use super::{
    Seen,
    reach::{Held, SOON, WRITABLE, writable},
    sites::one_behind_relay,
};

const EVERY: Duration = Duration::from_millis(20);
const NEXT_OPEN: Duration = Duration::from_millis(100);
/// How long after a crash an open may still be routed to the crashed agent. Its connections close
/// immediately, but on two busy cores the gateway takes tens of milliseconds to notice.
const NOT_SEEN_YET: Duration = Duration::from_millis(200);
/// Number of sessions that are open when the agent crashes.
const HELD: usize = 300;

/// Fault 23: an agent crashes under load.
pub(super) fn killed(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, HELD);
    let victim = (0..3).max_by_key(|index| held.on(&site.agents[*index].id)).expect("three members");
    let others: Vec<_> =
        (0..3).filter(|index| *index != victim).map(|index| site.agents[index].id.clone()).collect();
    let id = site.agents[victim].id.clone();
    let opens = Opens::start(echo, 4, EVERY);
    eventually("sessions are opened", SOON, || (opens.count() > 50).then_some(()));
    let dying = Instant::now();
    site.agents[victim].process.kill();
    let killed = Instant::now();
    // Measure with a new caller, because each background caller may be blocked on an open to the crashed
    // agent.
    let next = caller::open_echo(echo).map(|_| killed.elapsed());
    eventually("sessions are opened", SOON, || (opens.count() > 450).then_some(()));
    let done = opens.finish();
    let after = |opened: &&Opened| opened.begun >= killed;
    let answered = done.iter().filter(|opened| opened.outcome.is_ok()).filter(after);
    seen.time("next open", next.expect("session on a surviving agent"), NEXT_OPEN, Duration::from_secs(3));
    seen.told("slowest of the next 400 opens", answered.map(|opened| opened.took).max().unwrap_or_default());
    count_failed(seen, &site, &done, &[(id.clone(), dying)]);
    seen.count("sessions lost on other agents", held.lost_but(&id), 0);
    // Replace the crashed agent's sessions and check how evenly the survivors are loaded.
    let more = Held::open(&site, "echo", echo, held.on(&id));
    let loads = others.iter().map(|other| (held.on(other) + more.on(other)) as f64).collect::<Vec<_>>();
    let uneven = (loads[0] - loads[1]).abs() * 100.0 / (loads[0] + loads[1]);
    seen.percent("load imbalance among other agents", uneven, 15.0, 100.0);
    // The crashed agent's sessions wait until it restarts, because a crash looks the same as a broken tunnel.
    let start = Instant::now();
    site.agents[victim].restart();
    let cut = held.cut(&id, SOON) - start;
    seen.time("sessions reset after restart", cut, Duration::from_secs(2), SOON);
}

/// Fault 41: members restart one after another, faster than the group stabilizes.
pub(super) fn restarted_in_turn(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let opens = Opens::start(echo, 2, EVERY);
    let mut deaths = Vec::new();
    for agent in &mut site.agents {
        // Restarts like an orchestrator that only waits for readiness.
        deaths.push((agent.id.clone(), Instant::now()));
        agent.restart();
        agent.process.ready();
    }
    let all = Instant::now();
    writable(&site, "after");
    seen.time("writes resume after the last restart", all.elapsed(), Duration::from_secs(2), SOON);
    site.wait_for_members(3);
    count_failed(seen, &site, &opens.finish(), &deaths);
}

/// Fault 32: one agent has 100 ms of added round-trip latency.
pub(super) fn slow(seen: &mut Seen) {
    let (site, relay) = one_behind_relay();
    let echo = site.resource("echo", target::echo());
    let slow = site.agents[0].id.clone();
    relay.delay(Duration::from_millis(50));
    let opens = Opens::start(echo, 4, Duration::from_millis(10));
    eventually("latency estimates warm up", SOON, || (opens.count() > 100).then_some(()));
    let before = site.spread("echo");
    eventually("sessions are opened", SOON, || (opens.count() > 700).then_some(()));
    let after = site.spread("echo");
    seen.count("failed opens", failed(&opens.finish()), 0);
    let count = |id: &String| (after.get(id).unwrap_or(&0) - before.get(id).unwrap_or(&0)) as f64;
    let all: f64 = after.keys().map(count).sum();
    seen.percent("slow agent's share", count(&slow) * 100.0 / all, 5.0, 15.0);
}

/// Fault 42: the group grows to five members, then shrinks to three and loses its leader.
pub(super) fn scaled(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let start = Instant::now();
    for name in ["agent-4", "agent-5"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(5);
    seen.told("growth to five members", start.elapsed());
    // Revoke the leader and one other member.
    let leader = site.leader();
    let start = Instant::now();
    let mut gone = Vec::new();
    for index in [leader, if leader == 0 { 0 } else { leader - 1 }] {
        let agent = site.agents.remove(index);
        site.run(&["agents", "revoke", &agent.id]).ok();
        gone.push(agent);
    }
    eventually("three are left", SOON, || {
        let status = site.run(&["groups", "status", GROUP]).try_json()?;
        (status["members"].as_array()?.len() == 3 && status["quorum"] == true).then_some(())
    });
    seen.told("reduction to three members", start.elapsed());
    let start = Instant::now();
    writable(&site, "after");
    seen.time("writes resume after the change", start.elapsed(), WRITABLE, SOON);
    for agent in &gone {
        held.cut(&agent.id, SOON);
    }
    seen.count("sessions lost on remaining agents", held.lost(), 0);
    for agent in &mut gone {
        agent.restart();
    }
    for agent in &gone {
        eventually("the agent logs its revocation", SOON, || {
            agent.process.log().contains("revoked").then_some(())
        });
    }
    hold("revoked members do not rejoin", Duration::from_secs(1), || {
        site.status()["members"].as_array().is_some_and(|members| members.len() == 3)
    });
}

/// Fault 31: one agent cannot reach a target.
pub(super) fn cut_from_its_target(seen: &mut Seen) {
    netns::within(|| {
        let mut lan = netns::Lan::new();
        let mut site = Site::builder().start();
        let file = site.path("agent.yaml");
        std::fs::write(&file, "health_check: {interval: 1s, timeout: 500ms}\n")
            .expect("the site's directory can be written");
        let file = file.to_str().expect("a temporary path is text");
        let hosts = [lan.host(), lan.host(), lan.host()];
        for (number, host) in (1..).zip(&hosts) {
            site.add_agent_in(&host.place(), &format!("agent-{number}"), &["--config", file]);
        }
        site.wait_for_members(3);
        let served = target::echo();
        let echo = site.resource("echo", served);
        let hurt = site.agents[0].id.clone();
        let opens = Opens::start(echo, 2, EVERY);
        eventually("sessions are opened", SOON, || (opens.count() > 50).then_some(()));
        hosts[0].is_refused_at(served);
        let cut = Instant::now();
        let before = opens.count();
        eventually("sessions are opened", SOON, || (opens.count() > before + 300).then_some(()));
        // Ignore sessions that started before the fault, which are expected to be reset.
        let done: Vec<_> = opens.finish().into_iter().filter(|opened| opened.begun > cut).collect();
        seen.count("failed opens", failed(&done), 0);
        let tried = site.sessions("echo").iter().filter(|session| refused_by(session, &hurt)).count();
        seen.count("failed attempts on the agent", tried, 5);
        hosts[0].heals();
        let (_, took) = eventually("the agent is eligible again", Duration::from_secs(60), || {
            caller::open_echo(echo).expect("session on another agent");
            let newest = site.sessions("echo").into_iter().next()?;
            let candidates = newest["attempts"][0]["candidates"].as_array()?.clone();
            let it = candidates.into_iter().find(|candidate| candidate["agent_id"] == hurt.as_str())?;
            it["exclusion_reason"].is_null().then_some(())
        });
        seen.time("eligible again after healing", took, Duration::from_secs(15), Duration::from_secs(60));
    });
}

/// Whether the target refused a session through this member.
fn refused_by(session: &Value, member: &str) -> bool {
    let attempts = session["attempts"].as_array().into_iter().flatten();
    attempts.into_iter().any(|attempt| attempt["agent_id"] == member && attempt["result"] == "refused")
}

pub(super) fn failed(opens: &[Opened]) -> usize {
    opens.iter().filter(|opened| opened.outcome.is_err()).count()
}

/// Asserts that the only failed opens are those interrupted by a crash. These cannot be retried on another
/// agent, because their data may have reached the target. `crashes` lists agent IDs and crash times.
pub(super) fn count_failed(seen: &mut Seen, site: &Site, opens: &[Opened], deaths: &[(String, Instant)]) {
    let records = site.sessions("echo");
    let member = |opened: &Opened| {
        let from = opened.from?.to_string();
        let record = records.iter().find(|record| record["caller_address"] == from.as_str())?;
        record["agent_id"].as_str().map(str::to_owned)
    };
    let failed = opens.iter().filter(|opened| opened.outcome.is_err());
    let (under_way, others): (Vec<_>, Vec<_>) =
        failed.partition(|opened| member(opened).is_some_and(|id| died_with(opened, &id, deaths)));
    seen.counted("opens interrupted by the crash", under_way.len());
    let others: Vec<_> = others.into_iter().map(|opened| (opened, member(opened))).collect();
    seen.none("other failed opens", &others);
}

/// Returns whether the open was in flight on `member` when it crashed.
fn died_with(opened: &Opened, member: &str, deaths: &[(String, Instant)]) -> bool {
    deaths.iter().any(|(id, died)| {
        id == member && opened.begun < *died + NOT_SEEN_YET && opened.begun + opened.took >= *died
    })
}

pub(super) fn slowest(opens: &[Opened]) -> Duration {
    opens.iter().map(|opened| opened.took).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_that_was_under_way_at_the_death_has_an_excuse() {
        let died = Instant::now() + Duration::from_secs(60);
        let deaths = [("a".to_owned(), died)];
        let open = |begun: Instant, took| Opened {
            begun,
            took: Duration::from_millis(took),
            outcome: Err("lost".to_owned()),
            tried: 1,
            from: None,
        };
        let before = died - Duration::from_millis(50);
        assert!(died_with(&open(before, 60), "a", &deaths));
        assert!(died_with(&open(died + NOT_SEEN_YET / 2, 5_000), "a", &deaths), "routed to the dead agent");
        assert!(!died_with(&open(before, 60), "b", &deaths));
        assert!(!died_with(&open(before, 40), "a", &deaths), "failed before the crash");
        assert!(!died_with(&open(died + NOT_SEEN_YET, 10), "a", &deaths), "opened after detection");
    }
}
