//! Members that die, are slow, or restart one after the other.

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
/// Opens this soon after a death may still go to the dead member: its connections end at once, but the
/// gateway needs CPU time to notice. On two busy cores this takes tens of milliseconds. Later opens have no
/// excuse.
const NOT_SEEN_YET: Duration = Duration::from_millis(200);
/// Sessions that are open when the member dies.
const HELD: usize = 300;

/// Row 23.
pub(super) fn killed(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, HELD);
    let victim = (0..3).max_by_key(|index| held.on(&site.agents[*index].id)).expect("three members");
    let others: Vec<_> =
        (0..3).filter(|index| *index != victim).map(|index| site.agents[index].id.clone()).collect();
    let id = site.agents[victim].id.clone();
    let opens = Opens::start(echo, 4, EVERY);
    eventually("callers come", SOON, || (opens.count() > 50).then_some(()));
    let dying = Instant::now();
    site.agents[victim].process.kill();
    let killed = Instant::now();
    // Measured by a new caller. The regular callers may each have an open in progress on the dead member and
    // wait for that.
    let next = caller::open_echo(echo).map(|_| killed.elapsed());
    eventually("callers come", SOON, || (opens.count() > 450).then_some(()));
    let done = opens.finish();
    let after = |opened: &&Opened| opened.begun >= killed;
    let answered = done.iter().filter(|opened| opened.outcome.is_ok()).filter(after);
    seen.time("next open", next.expect("it is served by the others"), NEXT_OPEN, Duration::from_secs(3));
    seen.told("slowest of the next 400 opens", answered.map(|opened| opened.took).max().unwrap_or_default());
    count_failed(seen, &site, &done, &[(id.clone(), dying)]);
    seen.count("sessions lost on other agents", held.lost_but(&id), 0);
    // The load on the other members, after as many new sessions as the dead member had carried.
    let more = Held::open(&site, "echo", echo, held.on(&id));
    let loads = others.iter().map(|other| (held.on(other) + more.on(other)) as f64).collect::<Vec<_>>();
    let uneven = (loads[0] - loads[1]).abs() * 100.0 / (loads[0] + loads[1]);
    seen.percent("load imbalance among other agents", uneven, 15.0, 100.0);
    // These sessions wait for the member until its next start, because a broken tunnel looks the same.
    let start = Instant::now();
    site.agents[victim].restart();
    let cut = held.cut(&id, SOON) - start;
    seen.time("sessions reset after restart", cut, Duration::from_secs(2), SOON);
}

/// Row 41.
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

/// Row 32.
pub(super) fn slow(seen: &mut Seen) {
    let (site, relay) = one_behind_relay();
    let echo = site.resource("echo", target::echo());
    let slow = site.agents[0].id.clone();
    relay.delay(Duration::from_millis(50));
    let opens = Opens::start(echo, 4, Duration::from_millis(10));
    eventually("the gateway learns", SOON, || (opens.count() > 100).then_some(()));
    let before = site.spread("echo");
    eventually("callers come", SOON, || (opens.count() > 700).then_some(()));
    let after = site.spread("echo");
    seen.count("failed opens", failed(&opens.finish()), 0);
    let count = |id: &String| (after.get(id).unwrap_or(&0) - before.get(id).unwrap_or(&0)) as f64;
    let all: f64 = after.keys().map(count).sum();
    seen.percent("slow agent's share", count(&slow) * 100.0 / all, 5.0, 15.0);
}

/// Row 42.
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
    // The leader and one more member leave for good.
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
        eventually("it is told that it was revoked", SOON, || {
            agent.process.log().contains("revoked").then_some(())
        });
    }
    hold("those that left stay out", Duration::from_secs(1), || {
        site.status()["members"].as_array().is_some_and(|members| members.len() == 3)
    });
}

/// Row 31.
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
        eventually("callers come", SOON, || (opens.count() > 50).then_some(()));
        hosts[0].is_refused_at(served);
        let cut = Instant::now();
        let before = opens.count();
        eventually("callers come", SOON, || (opens.count() > before + 300).then_some(()));
        // The target rightly resets a session that was open at that moment.
        let done: Vec<_> = opens.finish().into_iter().filter(|opened| opened.begun > cut).collect();
        seen.count("failed opens", failed(&done), 0);
        let tried = site.sessions("echo").iter().filter(|session| refused_by(session, &hurt)).count();
        seen.count("failed attempts on the agent", tried, 5);
        hosts[0].heals();
        let (_, took) = eventually("it is a candidate again", Duration::from_secs(60), || {
            caller::open_echo(echo).expect("the others serve");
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

/// Counts the failed opens. An open in progress on a member when it died has an excuse: its bytes may have
/// reached a target, so no other member may be tried. `deaths` has the members' ids and the times of their
/// deaths.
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

/// Whether a failed open was in progress on this member when it died.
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
        assert!(died_with(&open(died + NOT_SEEN_YET / 2, 5_000), "a", &deaths), "it was given to the dead");
        assert!(!died_with(&open(before, 60), "b", &deaths));
        assert!(!died_with(&open(before, 40), "a", &deaths), "it had failed before");
        assert!(!died_with(&open(died + NOT_SEEN_YET, 10), "a", &deaths), "the death was known");
    }
}
