//! Raft faults: members that crash, pause, fall behind or swap addresses.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{
    GROUP, Site, caller, eventually, load::connect_load::ConnectLoad, rpc::RpcError, target,
};

use super::{
    Recorder,
    config_writes::{ConfigWriter, writes_resumed_at},
    members::{Crash, check_failed_opens},
    support::{
        HeldSessions, Timestamp, WAIT_TIMEOUT, WRITE_RECOVERY_LIMIT, metrics_addresses,
        resource_names, scrape_raft_status, wait_for_no_quorum_error, write_until_acknowledged,
    },
};

/// Fault 1: the leader crashes during config writes.
pub(super) fn leader_killed(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let writer = ConfigWriter::new(&site);
    let revision = site.status()["revision"].as_u64().expect("a number");
    let mut leader = {
        let index = site.leader_index();
        site.agents.remove(index)
    };
    let background_writer = writer.start();
    eventually("writes succeed", WAIT_TIMEOUT, || {
        (background_writer.successes_since(None) > 5).then_some(())
    });
    warren_testkit::wait::sleep_until(
        Instant::now() + Duration::from_millis(recorder.random_below(60)),
    );
    let killed = Timestamp::now();
    leader.process.kill();
    let dead = Instant::now();
    eventually("writes resume", WAIT_TIMEOUT, || {
        (background_writer.successes_since(Some(dead)) > 20).then_some(())
    });
    let attempts = background_writer.finish();
    let write_outage =
        writes_resumed_at(&attempts, dead).expect("writes have resumed") - killed.instant;
    recorder.check_duration(
        "writes resume",
        write_outage,
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    // Break the outage down into phases, using the survivors' logs.
    let logs = site
        .agents
        .iter()
        .map(|agent| agent.process.log())
        .collect::<String>();
    let election_started = killed.time_to_first_match(&logs, "starting leader election");
    let leader_elected = killed.time_to_last_match(&logs, "leader changed leader=");
    recorder.record_duration("time to start an election", election_started);
    recorder.record_duration(
        "election duration",
        leader_elected.saturating_sub(election_started),
    );
    recorder.record_duration(
        "first write after the election",
        write_outage.saturating_sub(leader_elected),
    );
    let acknowledged = attempts
        .iter()
        .filter(|attempt| attempt.outcome.is_ok())
        .count();
    let failures = attempts
        .iter()
        .filter_map(|attempt| attempt.outcome.as_ref().err());
    let indeterminate = failures.clone().filter(|failure| match failure {
        RpcError::NotSent(_) => false,
        RpcError::Status { message, .. } => message.contains("may still be"),
        RpcError::NoResponse(_) => true,
    });
    let indeterminate = indeterminate.count();
    recorder.record_count("indeterminate writes", indeterminate);
    recorder.record_count("rejected writes", failures.count() - indeterminate);
    let now = site.status()["revision"].as_u64().expect("a number");
    let applied = (now - revision) as usize;
    assert!(
        applied >= acknowledged,
        "{acknowledged} writes acknowledged, {applied} applied"
    );
    recorder.check_count(
        "writes duplicated or applied despite rejection",
        (applied - acknowledged).saturating_sub(indeterminate),
        0,
    );
    // The crashed leader's sessions are reset when it restarts.
    leader.restart();
    held.wait_for_reset(&leader.id, WAIT_TIMEOUT);
    recorder.check_count("sessions lost on other agents", held.count_lost(), 0);
}

/// Fault 2: the leader crashes while a learner is being promoted.
pub(super) fn leader_killed_during_membership_change(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let token = site.create_token(&[]);
    let mut new_member = site.start_agent("agent-4", &token, &[]);
    let id = new_member.process.wait_ready()["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    eventually("the new member is a learner", WAIT_TIMEOUT, || {
        (site.member(&id)["role"] == "learner").then_some(())
    });
    // The learner becomes a voter two seconds after it has caught up. The leader is killed around
    // that time.
    let delay = Duration::from_millis(1_200 + recorder.random_below(1_000));
    warren_testkit::wait::sleep_until(Instant::now() + delay);
    let leader = site.leader_index();
    let killed = Instant::now();
    site.agents[leader].process.kill();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "writes resume after the change",
        killed.elapsed(),
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    let (_, elapsed) = eventually("the new member is promoted", WAIT_TIMEOUT, || {
        (site.member(&id)["role"] == "voter").then_some(())
    });
    recorder.record_duration("new member promoted", elapsed);
    site.agents[leader].restart();
    site.agents[leader].process.wait_ready();
    new_member.id = id;
    site.agents.push(new_member);
    site.wait_for_members(4);
    let terms: Vec<_> = metrics_addresses(&mut site)
        .into_iter()
        .filter_map(scrape_raft_status)
        .map(|raft| (raft.term, raft.is_leader))
        .collect();
    assert_eq!(
        terms.iter().filter(|(_, leads)| *leads).count(),
        1,
        "{terms:?}"
    );
}

/// Fault 6: two of three members crash. Covers the outage, but not `warren recover`.
pub(super) fn quorum_lost(recorder: &mut Recorder) {
    let outage = recorder.scale_duration(Duration::from_secs(10));
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let survivor = (site.leader_index() + 1) % 3;
    let opens = ConnectLoad::start(echo, 4, Duration::from_millis(40));
    eventually("sessions are opened", WAIT_TIMEOUT, || {
        (opens.count() > 50).then_some(())
    });
    let victims: Vec<_> = (0..3).filter(|index| *index != survivor).collect();
    let crashed_at = Instant::now();
    victims
        .iter()
        .for_each(|index| site.agents[*index].process.kill());
    let lost = Instant::now();
    let wait_until_noticed =
        |index: &usize| Crash::wait_until_noticed(&site, &site.agents[*index].id, crashed_at);
    let crashes: Vec<_> = victims.iter().map(wait_until_noticed).collect();
    recorder.record_duration(
        "write rejected with a reason",
        wait_for_no_quorum_error(&site, "meanwhile"),
    );
    eventually("the outage has elapsed", outage + WAIT_TIMEOUT, || {
        (lost.elapsed() >= outage).then_some(())
    });
    let results = opens.finish();
    let after = results
        .iter()
        .filter(|opened| opened.started >= lost)
        .count();
    assert!(
        after as u128 > outage.as_millis() / 20,
        "only {after} opens"
    );
    recorder.record_count("opens without quorum", after);
    check_failed_opens(recorder, &site, &results, &crashes);
    victims
        .iter()
        .for_each(|index| site.agents[*index].restart());
    let restarted_at = Instant::now();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "writes resume after restart",
        restarted_at.elapsed(),
        Duration::from_secs(5),
        WAIT_TIMEOUT,
    );
    for index in victims {
        held.wait_for_reset(&site.agents[index].id.clone(), WAIT_TIMEOUT);
    }
    recorder.check_count("sessions lost on the survivor", held.count_lost(), 0);
    site.wait_for_members(3);
    caller::open_echo(echo).expect("session after recovery");
}

/// Fault 7: the leader is paused with SIGSTOP and later resumed.
pub(super) fn leader_paused(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let metrics = metrics_addresses(&mut site);
    let old = site.leader_index();
    let stale = site.status()["revision"]
        .as_u64()
        .expect("a number")
        .to_string();
    let frozen = Instant::now();
    site.agents[old].process.freeze();
    write_until_acknowledged(&site, "meanwhile");
    recorder.check_duration(
        "write during the fault",
        frozen.elapsed(),
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
    site.agents[old].process.thaw();
    let thawed = Instant::now();
    // A write based on a stale revision must be rejected, whichever member receives it.
    let file = site.path("config.yaml");
    fs::write(&file, "resources: {}\n").expect("the site's directory can be written");
    let file = file.to_str().expect("a temporary path is text");
    let set = [
        "config",
        "set",
        "--group",
        GROUP,
        "--file",
        file,
        "--expect-revision",
        &stale,
    ];
    for _ in 0..3 {
        let output = site.run(&set);
        assert_eq!(output.code, 3, "a stale edit: {output:?}");
    }
    assert_eq!(resource_names(&site), ["meanwhile"]);
    eventually("the member replicates the write", WAIT_TIMEOUT, || {
        scrape_raft_status(metrics[old]).filter(|raft| !raft.is_leader && raft.revision == 1)
    });
    recorder.check_duration(
        "old leader becomes a follower after SIGCONT",
        thawed.elapsed(),
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
}

/// Fault 14: a follower restarts at the same address.
pub(super) fn member_restarts_at_same_address(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let follower = (site.leader_index() + 1) % 3;
    site.agents[follower].process.kill();
    write_until_acknowledged(&site, "meanwhile");
    let start = Instant::now();
    site.agents[follower].restart();
    let metrics = site.agents[follower].process.address("metrics");
    eventually("the member catches up", WAIT_TIMEOUT, || {
        scrape_raft_status(metrics).filter(|raft| raft.revision == 1)
    });
    recorder.check_duration(
        "restart and catch-up",
        start.elapsed(),
        Duration::from_secs(2),
        WAIT_TIMEOUT,
    );
    write_until_acknowledged(&site, "next");
    let next = Instant::now();
    eventually("the member replicates the write", WAIT_TIMEOUT, || {
        scrape_raft_status(metrics).filter(|raft| raft.revision == 2)
    });
    recorder.check_duration(
        "next write replicated",
        next.elapsed(),
        Duration::from_secs(1),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
}

/// Fault 15: the leader crashes while a member is catching up from a snapshot.
pub(super) fn leader_killed_during_snapshot_transfer(recorder: &mut Recorder) {
    // More entries than the log retains after compaction.
    const MISSED_WRITES: u64 = 1_050;
    let mut site = Site::with_agents(3);
    let leader = site.leader_index();
    let lagging = (leader + 1) % 3;
    let mut writer = ConfigWriter::new(&site);
    let leader_metrics = site.agents[leader].process.address("metrics");
    site.agents[lagging].process.kill();
    for number in 0..MISSED_WRITES {
        let attempt = writer.write();
        assert_eq!(attempt.outcome, Ok(()), "edit {number}");
    }
    let revision = scrape_raft_status(leader_metrics)
        .expect("member serves metrics")
        .revision;
    site.agents[lagging].restart();
    let start = Instant::now();
    warren_testkit::wait::sleep_until(
        start + Duration::from_millis(100 + recorder.random_below(300)),
    );
    site.agents[leader].process.kill();
    let metrics_addr = site.agents[lagging].process.address("metrics");
    eventually("the member catches up", WAIT_TIMEOUT, || {
        scrape_raft_status(metrics_addr).filter(|raft| raft.revision >= revision)
    });
    recorder.check_duration(
        "restart and catch-up",
        start.elapsed(),
        Duration::from_secs(5),
        WAIT_TIMEOUT,
    );
    write_until_acknowledged(&site, "after");
    site.agents[leader].restart();
    site.wait_for_members(3);
    assert_eq!(resource_names(&site), ["after", "mark"]);
}

/// Fault 16: two members restart with each other's ports.
pub(super) fn members_swap_addresses(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let leader = site.leader_index();
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    let ports: Vec<_> = others
        .iter()
        .map(|index| site.agents[*index].data_dir().join("peer.port"))
        .collect();
    let saved_ports: Vec<_> = ports
        .iter()
        .map(|port| fs::read(port).expect("a port that was picked"))
        .collect();
    others
        .iter()
        .for_each(|index| site.agents[*index].process.kill());
    fs::write(&ports[0], &saved_ports[1]).expect("agent data directory");
    fs::write(&ports[1], &saved_ports[0]).expect("agent data directory");
    let start = Instant::now();
    for index in &others {
        site.agents[*index].restart();
    }
    write_until_acknowledged(&site, "after");
    let metrics = metrics_addresses(&mut site);
    eventually("all members apply the write", WAIT_TIMEOUT, || {
        metrics
            .iter()
            .all(|address| scrape_raft_status(*address).is_some_and(|raft| raft.revision == 1))
            .then_some(())
    });
    recorder.check_duration(
        "write replicated to all members",
        start.elapsed(),
        Duration::from_secs(10),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
    let logs = site
        .agents
        .iter()
        .map(|agent| agent.process.log())
        .collect::<String>();
    recorder.check_count("panics", logs.matches("panicked").count(), 0);
}
