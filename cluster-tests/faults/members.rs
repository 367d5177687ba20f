//! Agent faults under load: crashes, restarts, added latency, scaling and unreachable targets.

use std::time::{Duration, Instant};

use warren_testkit::{
    AgentProcess, LaunchEnv, Site, assert_holds, caller, eventually, load::SessionLoad, target,
    wait::uptime,
};

use super::{
    Recorder, WRITE_RECOVERY_LIMIT,
    support::{HeldSessions, wait_for_log, wait_until, wait_until_noticed},
};
use crate::{
    cluster::{Cluster, Fault},
    oracle::gateway_log::fetch_records,
};

const OPEN_INTERVAL: Duration = Duration::from_millis(20);
const NEXT_OPEN_LIMIT: Duration = Duration::from_millis(100);
/// Number of sessions that are open when the agent crashes.
const HELD_SESSIONS: usize = 300;

/// Fault 23: an agent crashes under load.
pub(super) fn agent_killed(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let greeter = cluster
        .site
        .create_resource("greeter", target::greeter("hello"));
    let mut held = HeldSessions::open(&cluster.site, HELD_SESSIONS);
    let mut others: Vec<_> = cluster
        .site
        .agents
        .iter()
        .map(|agent| agent.id.clone())
        .collect();
    let victim = (0..3)
        .max_by_key(|index| held.count_on(&others[*index]))
        .expect("three members");
    let id = others.remove(victim);
    let opens = SessionLoad::opens(held.echo, 4, OPEN_INTERVAL);
    opens.wait_for_opens(50);
    let kill = cluster.inject(Fault::Kill, &[victim]);
    let killed_at = uptime();
    // Measure with a new caller, because each background caller may be blocked on an open to the
    // crashed agent. This caller sends nothing, so the gateway can retry it if it has not noticed
    // the crash yet.
    caller::read_text(greeter).expect("session on a surviving agent");
    recorder.check_duration("next open", uptime() - killed_at, NEXT_OPEN_LIMIT);
    wait_until_noticed(&mut cluster, kill);
    opens.wait_for_opens(450);
    let results = opens.finish();
    recorder.record_duration(
        "slowest of the next 400 opens",
        results.since(killed_at).latencies().max(),
    );
    recorder.check_sessions(&cluster, &results);
    recorder.check_count(
        "sessions lost on other agents",
        held.count_lost_except(&id),
        0,
    );
    // Replace the crashed agent's sessions and check how evenly the survivors are loaded.
    held.open_more(&cluster.site, held.count_on(&id));
    let loads = [0, 1].map(|other| held.count_on(&others[other]) as f64);
    let imbalance = (loads[0] - loads[1]).abs() * 100.0 / (loads[0] + loads[1]);
    recorder.check_percent("load imbalance among other agents", imbalance, 15.0, 100.0);
    // The crashed agent's sessions wait until it restarts, because a crash looks the same as a
    // broken tunnel.
    let start = Instant::now();
    cluster.heal(kill);
    held.wait_for_reset(&id);
    recorder.check_duration(
        "sessions reset after restart",
        start.elapsed(),
        Duration::from_secs(2),
    );
}

/// Fault 41: members restart one after another, faster than the group stabilizes.
pub(super) fn rapid_rolling_restart(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let echo = cluster.site.create_resource("echo", target::echo());
    let opens = SessionLoad::opens(echo, 2, OPEN_INTERVAL);
    for index in 0..3 {
        // Restarts like an orchestrator that only waits for readiness.
        let kill = cluster.inject(Fault::Kill, &[index]);
        cluster.heal(kill);
        cluster.site.agents[index].process.wait_ready();
        cluster.ledger.entries[kill].noticed = Some(uptime());
    }
    recorder.check_write(
        "writes resume after the last restart",
        &cluster.site,
        Instant::now(),
        Duration::from_secs(2),
    );
    cluster.site.wait_for_members(3);
    recorder.check_sessions(&cluster, &opens.finish());
}

/// Fault 32: one agent has 100 ms of added round-trip latency.
pub(super) fn agent_is_slow(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_first_agent_behind_relay();
    let echo = cluster.site.create_resource("echo", target::echo());
    cluster.inject(Fault::Delay(Duration::from_millis(50)), &[0]);
    let opens = SessionLoad::opens(echo, 4, Duration::from_millis(10));
    // Let the latency estimates warm up.
    opens.wait_for_opens(100);
    let start = uptime();
    opens.wait_for_opens(700);
    recorder.check_sessions(&cluster, &opens.finish());
    let mut records = fetch_records(&cluster.site);
    records.retain(|record| record.started >= start);
    let on_slow_agent = records
        .iter()
        .filter(|record| record.member == cluster.site.agents[0].id);
    recorder.check_percent(
        "slow agent's share",
        on_slow_agent.count() as f64 * 100.0 / records.len() as f64,
        5.0,
        15.0,
    );
}

/// Fault 42: the group grows to five members, then shrinks to three and loses its leader.
pub(super) fn group_grows_and_shrinks(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let mut held = HeldSessions::open(&site, 30);
    let start = Instant::now();
    site.grow_to(5, &LaunchEnv::default(), &[]);
    recorder.record_duration("growth to five members", start.elapsed());
    // Revoke the leader and one other member.
    let leader = site.leader_index();
    let start = Instant::now();
    let mut removed = [
        site.agents.remove(leader),
        site.agents.remove(leader.saturating_sub(1)),
    ];
    for agent in &removed {
        site.run(&["agents", "revoke", &agent.id]).assert_success();
    }
    let admin = site.admin_client();
    wait_until("three are left", || {
        admin
            .group_status()
            .is_ok_and(|status| status.members.len() == 3 && status.quorum)
    });
    recorder.record_duration("reduction to three members", start.elapsed());
    recorder.check_write(
        "writes resume after the change",
        &site,
        Instant::now(),
        WRITE_RECOVERY_LIMIT,
    );
    removed
        .iter()
        .for_each(|agent| held.wait_for_reset(&agent.id));
    recorder.check_count("sessions lost on remaining agents", held.count_lost(), 0);
    removed.iter_mut().for_each(AgentProcess::restart);
    removed
        .iter()
        .for_each(|agent| wait_for_log(agent, "revoked"));
    assert_holds(
        "revoked members do not rejoin",
        Duration::from_secs(1),
        || {
            admin
                .group_status()
                .is_ok_and(|status| status.members.len() == 3)
        },
    );
}

/// Fault 31: one agent cannot reach a target.
pub(super) fn target_unreachable_from_one_agent(recorder: &mut Recorder) {
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
    let mut cluster = Cluster::on_separate_hosts("health_check: {interval: 1s, timeout: 500ms}\n");
    let target_addr = target::echo();
    let echo = cluster.site.create_resource("echo", target_addr);
    let affected_id = cluster.site.agents[0].id.clone();
    let opens = SessionLoad::opens(echo, 2, OPEN_INTERVAL);
    opens.wait_for_opens(50);
    let refusal = cluster.inject(Fault::RefuseTarget(target_addr), &[0]);
    let refused_at = uptime();
    opens.wait_for_opens(opens.count() + 300);
    // Ignore sessions that started before the fault, which are expected to be reset.
    recorder.check_sessions(&cluster, &opens.finish().since(refused_at));
    let attempts = fetch_records(&cluster.site)
        .into_iter()
        .flat_map(|record| record.attempts);
    let refused =
        attempts.filter(|attempt| attempt.chosen == affected_id && attempt.result == "refused");
    recorder.check_count("failed attempts on the agent", refused.count(), 5);
    cluster.heal(refusal);
    let (_, took) = eventually("the agent is eligible again", RECOVERY_TIMEOUT, || {
        caller::open_echo(echo).expect("session on another agent");
        let newest = cluster.site.sessions("echo").into_iter().next()?;
        let candidates = newest["attempts"][0]["candidates"].as_array()?.clone();
        let affected = candidates
            .into_iter()
            .find(|candidate| candidate["agent_id"] == affected_id.as_str())?;
        (affected["exclusion_reason"] == "").then_some(())
    });
    recorder.check_duration_below(
        "eligible again after healing",
        took,
        Duration::from_secs(15),
        RECOVERY_TIMEOUT,
    );
}
