//! Agent faults under load: crashes, restarts, added latency, scaling and unreachable targets.

use std::time::{Duration, Instant};

use serde_json::Value;
use warren_testkit::{
    GROUP, Site, assert_holds, caller, eventually,
    faults::netns,
    load::connect_load::{ConnectAttempt, ConnectLoad},
    target,
};

use super::{
    Recorder,
    sites::site_with_one_agent_behind_relay,
    support::{HeldSessions, WAIT_TIMEOUT, WRITE_RECOVERY_LIMIT, write_until_acknowledged},
};

const OPEN_INTERVAL: Duration = Duration::from_millis(20);
const NEXT_OPEN_LIMIT: Duration = Duration::from_millis(100);
/// Number of sessions that are open when the agent crashes.
const HELD_SESSIONS: usize = 300;

/// Fault 23: an agent crashes under load.
pub(super) fn agent_killed(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let greeter = site.create_resource("greeter", target::greeter("hello"));
    let mut held = HeldSessions::open(&site, "echo", echo, HELD_SESSIONS);
    let victim = (0..3)
        .max_by_key(|index| held.count_on(&site.agents[*index].id))
        .expect("three members");
    let others: Vec<_> = (0..3)
        .filter(|index| *index != victim)
        .map(|index| site.agents[index].id.clone())
        .collect();
    let id = site.agents[victim].id.clone();
    let opens = ConnectLoad::start(echo, 4, OPEN_INTERVAL);
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 50).then_some(())
    });
    let kill_started = Instant::now();
    site.agents[victim].process.kill();
    let killed_at = Instant::now();
    // Measure with a new caller, because each background caller may be blocked on an open to the
    // crashed agent. This caller sends nothing, so the gateway can retry it if it has not noticed
    // the crash yet.
    let next = caller::read_text(greeter).map(|_| killed_at.elapsed());
    let crash = Crash::wait_until_noticed(&site, &id, kill_started);
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 450).then_some(())
    });
    let results = opens.finish();
    let after = |opened: &&ConnectAttempt| opened.started >= killed_at;
    let answered = results
        .iter()
        .filter(|opened| opened.outcome.is_ok())
        .filter(after);
    recorder.check_duration(
        "next open",
        next.expect("session on a surviving agent"),
        NEXT_OPEN_LIMIT,
        WAIT_TIMEOUT,
    );
    recorder.record_duration(
        "slowest of the next 400 opens",
        answered
            .map(|opened| opened.elapsed)
            .max()
            .unwrap_or_default(),
    );
    check_failed_opens(recorder, &site, &results, &[crash]);
    recorder.check_count(
        "sessions lost on other agents",
        held.count_lost_except(&id),
        0,
    );
    // Replace the crashed agent's sessions and check how evenly the survivors are loaded.
    let more = HeldSessions::open(&site, "echo", echo, held.count_on(&id));
    let loads = others
        .iter()
        .map(|other| (held.count_on(other) + more.count_on(other)) as f64)
        .collect::<Vec<_>>();
    let imbalance = (loads[0] - loads[1]).abs() * 100.0 / (loads[0] + loads[1]);
    recorder.check_percent("load imbalance among other agents", imbalance, 15.0, 100.0);
    // The crashed agent's sessions wait until it restarts, because a crash looks the same as a
    // broken tunnel.
    let start = Instant::now();
    site.agents[victim].restart();
    let cut = held.wait_for_reset(&id, WAIT_TIMEOUT) - start;
    recorder.check_duration(
        "sessions reset after restart",
        cut,
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
}

/// Fault 41: members restart one after another, faster than the group stabilizes.
pub(super) fn rapid_rolling_restart(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let opens = ConnectLoad::start(echo, 2, OPEN_INTERVAL);
    let mut crashes = Vec::new();
    for agent in &mut site.agents {
        // Restarts like an orchestrator that only waits for readiness.
        let crashed_at = Instant::now();
        agent.restart();
        agent.process.wait_ready();
        crashes.push(Crash {
            agent: agent.id.clone(),
            crashed_at,
            noticed_at: Instant::now(),
        });
    }
    let all = Instant::now();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "writes resume after the last restart",
        all.elapsed(),
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
    check_failed_opens(recorder, &site, &opens.finish(), &crashes);
}

/// Fault 32: one agent has 100 ms of added round-trip latency.
pub(super) fn agent_is_slow(recorder: &mut Recorder) {
    let (site, relay) = site_with_one_agent_behind_relay();
    let echo = site.create_resource("echo", target::echo());
    let slow_id = site.agents[0].id.clone();
    relay.set_delay(Duration::from_millis(50));
    let opens = ConnectLoad::start(echo, 4, Duration::from_millis(10));
    eventually("latency estimates warm up", WAIT_TIMEOUT, || {
        (opens.count() > 100).then_some(())
    });
    let before = site.sessions_per_member("echo");
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 700).then_some(())
    });
    let after = site.sessions_per_member("echo");
    recorder.check_count("failed opens", count_failures(&opens.finish()), 0);
    let count = |id: &String| (after.get(id).unwrap_or(&0) - before.get(id).unwrap_or(&0)) as f64;
    let all: f64 = after.keys().map(count).sum();
    recorder.check_percent(
        "slow agent's share",
        count(&slow_id) * 100.0 / all,
        5.0,
        15.0,
    );
}

/// Fault 42: the group grows to five members, then shrinks to three and loses its leader.
pub(super) fn group_grows_and_shrinks(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let start = Instant::now();
    for name in ["agent-4", "agent-5"] {
        site.add_agent(name, &[]);
    }
    site.wait_for_members(5);
    recorder.record_duration("growth to five members", start.elapsed());
    // Revoke the leader and one other member.
    let leader = site.leader_index();
    let start = Instant::now();
    let mut removed = Vec::new();
    for index in [leader, if leader == 0 { 0 } else { leader - 1 }] {
        let agent = site.agents.remove(index);
        site.run(&["agents", "revoke", &agent.id]).assert_success();
        removed.push(agent);
    }
    eventually("three are left", WAIT_TIMEOUT, || {
        let status = site.run(&["groups", "status", GROUP]).try_json()?;
        (status["members"].as_array()?.len() == 3 && status["quorum"] == true).then_some(())
    });
    recorder.record_duration("reduction to three members", start.elapsed());
    let start = Instant::now();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "writes resume after the change",
        start.elapsed(),
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    for agent in &removed {
        held.wait_for_reset(&agent.id, WAIT_TIMEOUT);
    }
    recorder.check_count("sessions lost on remaining agents", held.count_lost(), 0);
    for agent in &mut removed {
        agent.restart();
    }
    for agent in &removed {
        eventually("the agent logs its revocation", WAIT_TIMEOUT, || {
            agent.process.log().contains("revoked").then_some(())
        });
    }
    assert_holds(
        "revoked members do not rejoin",
        Duration::from_secs(1),
        || {
            site.status()["members"]
                .as_array()
                .is_some_and(|members| members.len() == 3)
        },
    );
}

/// Fault 31: one agent cannot reach a target.
pub(super) fn target_unreachable_from_one_agent(recorder: &mut Recorder) {
    netns::run_isolated(|| {
        let mut lan = netns::Lan::new();
        let mut site = Site::builder().start();
        let file = site.path("agent.yaml");
        std::fs::write(&file, "health_check: {interval: 1s, timeout: 500ms}\n")
            .expect("the site's directory can be written");
        let file = file.to_str().expect("a temporary path is text");
        let hosts = [lan.add_host(), lan.add_host(), lan.add_host()];
        for (number, host) in (1..).zip(&hosts) {
            site.add_agent_in(
                &host.launch_env(),
                &format!("agent-{number}"),
                &["--config", file],
            );
        }
        site.wait_for_members(3);
        let target_addr = target::echo();
        let echo = site.create_resource("echo", target_addr);
        let affected_id = site.agents[0].id.clone();
        let opens = ConnectLoad::start(echo, 2, OPEN_INTERVAL);
        eventually("sessions are opened", WAIT_TIMEOUT, || {
            (opens.count() > 50).then_some(())
        });
        hosts[0].refuse_connections_to(target_addr);
        let cut = Instant::now();
        let before = opens.count();
        eventually("sessions are opened", WAIT_TIMEOUT, || {
            (opens.count() > before + 300).then_some(())
        });
        // Ignore sessions that started before the fault, which are expected to be reset.
        let results: Vec<_> = opens
            .finish()
            .into_iter()
            .filter(|opened| opened.started > cut)
            .collect();
        recorder.check_count("failed opens", count_failures(&results), 0);
        let failed_attempts = site
            .sessions("echo")
            .iter()
            .filter(|session| target_refused_via(session, &affected_id))
            .count();
        recorder.check_count("failed attempts on the agent", failed_attempts, 5);
        hosts[0].heal();
        let (_, took) = eventually(
            "the agent is eligible again",
            Duration::from_secs(60),
            || {
                caller::open_echo(echo).expect("session on another agent");
                let newest = site.sessions("echo").into_iter().next()?;
                let candidates = newest["attempts"][0]["candidates"].as_array()?.clone();
                let affected = candidates
                    .into_iter()
                    .find(|candidate| candidate["agent_id"] == affected_id.as_str())?;
                affected["exclusion_reason"].is_null().then_some(())
            },
        );
        recorder.check_duration(
            "eligible again after healing",
            took,
            Duration::from_secs(15),
            Duration::from_secs(60),
        );
    });
}

/// Whether the target refused a session through this member.
fn target_refused_via(session: &Value, member: &str) -> bool {
    let attempts = session["attempts"].as_array().into_iter().flatten();
    attempts
        .into_iter()
        .any(|attempt| attempt["agent_id"] == member && attempt["result"] == "refused")
}

pub(super) fn count_failures(opens: &[ConnectAttempt]) -> usize {
    opens
        .iter()
        .filter(|opened| opened.outcome.is_err())
        .count()
}

/// An agent's crash.
pub(super) struct Crash {
    agent: String,
    crashed_at: Instant,
    /// From this time on, the gateway is known not to route sessions to the crashed process.
    noticed_at: Instant,
}

impl Crash {
    pub(super) fn wait_until_noticed(site: &Site, agent: &str, crashed_at: Instant) -> Self {
        eventually("the gateway notices the crash", WAIT_TIMEOUT, || {
            (site.member(agent)["tunnels"] == 0).then_some(())
        });
        Self {
            agent: agent.to_owned(),
            crashed_at,
            noticed_at: Instant::now(),
        }
    }
}

/// Asserts that the only failed opens are those interrupted by a crash. These cannot be retried on
/// another agent, because their data may have reached the target.
pub(super) fn check_failed_opens(
    recorder: &mut Recorder,
    site: &Site,
    opens: &[ConnectAttempt],
    crashes: &[Crash],
) {
    let records = site.sessions("echo");
    // The kernel reuses source ports, so an address can have several records.
    let members = |opened: &ConnectAttempt| -> Vec<&str> {
        let from = opened
            .local_addr
            .map(|from| from.to_string())
            .unwrap_or_default();
        let own = records
            .iter()
            .filter(|record| record["caller_address"] == from.as_str());
        own.filter_map(|record| record["agent_id"].as_str())
            .collect()
    };
    let failures = opens.iter().filter(|opened| opened.outcome.is_err());
    let (interrupted, others): (Vec<_>, Vec<_>) = failures.partition(|opened| {
        members(opened)
            .iter()
            .any(|id| was_interrupted_by_crash(opened, id, crashes))
    });
    recorder.record_count("opens interrupted by the crash", interrupted.len());
    let others: Vec<_> = others
        .into_iter()
        .map(|opened| (opened, members(opened)))
        .collect();
    recorder.check_empty("other failed opens", &others);
}

/// Returns whether the open was in flight on `member` when it crashed.
fn was_interrupted_by_crash(opened: &ConnectAttempt, member: &str, crashes: &[Crash]) -> bool {
    crashes.iter().any(|crash| {
        crash.agent == member
            && opened.started < crash.noticed_at
            && opened.started + opened.elapsed >= crash.crashed_at
    })
}

pub(super) fn max_open_latency(opens: &[ConnectAttempt]) -> Duration {
    opens
        .iter()
        .map(|opened| opened.elapsed)
        .max()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_in_flight_opens_are_attributed_to_crash() {
        let crashed_at = Instant::now() + Duration::from_secs(60);
        let detection = Duration::from_millis(200);
        let crashes = [Crash {
            agent: "a".to_owned(),
            crashed_at,
            noticed_at: crashed_at + detection,
        }];
        let open = |started: Instant, took| ConnectAttempt {
            started,
            elapsed: Duration::from_millis(took),
            outcome: Err("lost".to_owned()),
            addresses_tried: 1,
            local_addr: None,
        };
        let before = crashed_at - Duration::from_millis(50);
        assert!(was_interrupted_by_crash(&open(before, 60), "a", &crashes));
        assert!(
            was_interrupted_by_crash(&open(crashed_at + detection / 2, 5_000), "a", &crashes),
            "routed to the dead agent"
        );
        assert!(!was_interrupted_by_crash(&open(before, 60), "b", &crashes));
        assert!(
            !was_interrupted_by_crash(&open(before, 40), "a", &crashes),
            "failed before the crash"
        );
        assert!(
            !was_interrupted_by_crash(&open(crashed_at + detection, 10), "a", &crashes),
            "opened after detection"
        );
    }
}
