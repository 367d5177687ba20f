//! Raft faults: members that crash, pause, fall behind or swap addresses.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{
    GROUP, caller,
    load::SessionLoad,
    rpc::RpcError,
    wait::{epoch, sleep, sleep_until, uptime},
};

use super::{
    Recorder, WRITE_RECOVERY_LIMIT,
    config_writes::{ConfigWriter, writes_resumed_at},
    support::{
        HeldSessions, agent_logs, raft_statuses, resource_names, revision, time_of_day,
        times_to_matches, wait_for_no_quorum_error, wait_for_raft, wait_until, wait_until_noticed,
        write_until_acknowledged,
    },
};
use crate::cluster::{Cluster, Fault};

/// Fault 1: the leader crashes during config writes.
pub(super) fn leader_killed(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let mut held = HeldSessions::open(&cluster.site, 30);
    let writer = ConfigWriter::new(&cluster.site);
    let first_revision = revision(&cluster.site);
    let leader = cluster.site.leader_index();
    let start = Instant::now();
    let writer = writer.start();
    wait_until("writes succeed", || writer.successes_since(start) > 5);
    sleep(Duration::from_millis(recorder.random_below(60)));
    let killed = Instant::now();
    let killed_in_logs = time_of_day();
    let kill = cluster.inject(Fault::Kill, &[leader]);
    let dead = Instant::now();
    wait_until("writes resume", || writer.successes_since(dead) > 20);
    let attempts = writer.finish();
    let write_outage = writes_resumed_at(&attempts, dead).expect("writes have resumed") - killed;
    recorder.check_duration("writes resume", write_outage, WRITE_RECOVERY_LIMIT);

    // Break the outage down into phases, using the survivors' logs.
    let logs = agent_logs(&cluster.site);
    let election_started =
        times_to_matches(killed_in_logs, &logs, "starting leader election").quantile(0.0);
    let leader_elected = times_to_matches(killed_in_logs, &logs, "leader changed leader=").max();
    recorder.record_duration("time to start an election", election_started);
    recorder.record_duration(
        "election duration",
        leader_elected.saturating_sub(election_started),
    );
    recorder.record_duration(
        "first write after the election",
        write_outage.saturating_sub(leader_elected),
    );

    let failures: Vec<_> = attempts
        .iter()
        .filter_map(|attempt| attempt.outcome.as_ref().err())
        .collect();
    let acknowledged = attempts.len() - failures.len();
    let indeterminate = failures.iter().filter(|failure| match failure {
        RpcError::NotSent(_) => false,
        RpcError::Status { message, .. } => message.contains("may still be"),
        RpcError::NoResponse(_) => true,
    });
    let indeterminate = indeterminate.count();
    recorder.record_count("indeterminate writes", indeterminate);
    recorder.record_count("rejected writes", failures.len() - indeterminate);
    let applied = (revision(&cluster.site) - first_revision) as usize;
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
    cluster.heal(kill);
    held.wait_for_reset(&cluster.site.agents[leader].id);
    recorder.check_count("sessions lost on other agents", held.count_lost(), 0);
}

/// Fault 2: the leader crashes while a learner is being promoted.
pub(super) fn leader_killed_during_membership_change(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let id = cluster.site.add_agent("agent-4", &[]).id.clone();
    wait_until("the new member is a learner", || {
        cluster.site.member(&id)["role"] == "learner"
    });
    // The learner becomes a voter two seconds after it has caught up. The leader is killed around
    // that time.
    sleep(Duration::from_millis(1_200 + recorder.random_below(1_000)));
    let leader = cluster.site.leader_index();
    let killed = Instant::now();
    let kill = cluster.inject(Fault::Kill, &[leader]);
    recorder.check_write(
        "writes resume after the change",
        &cluster.site,
        killed,
        WRITE_RECOVERY_LIMIT,
    );
    let elapsed = wait_until("the new member is promoted", || {
        cluster.site.member(&id)["role"] == "voter"
    });
    recorder.record_duration("new member promoted", elapsed);
    cluster.heal(kill);
    cluster.site.agents[leader].process.wait_ready();
    cluster.site.wait_for_members(4);
    let members = raft_statuses(&mut cluster);
    assert_eq!(
        members.iter().filter(|raft| raft.is_leader).count(),
        1,
        "{members:?}"
    );
}

/// Fault 6: two of three members crash. Covers the outage, but not `warren groups recover`.
pub(super) fn quorum_lost(recorder: &mut Recorder) {
    let outage = recorder.scale_duration(Duration::from_secs(10));
    let mut cluster = Cluster::with_agents(3);
    let mut held = HeldSessions::open(&cluster.site, 30);
    let leader = cluster.site.leader_index();
    let victims = [leader, (leader + 2) % 3];
    let opens = SessionLoad::opens(held.echo, 4, Duration::from_millis(40));
    opens.wait_for_opens(50);
    let kill = cluster.inject(Fault::LoseQuorum, &victims);
    let lost = uptime();
    wait_until_noticed(&mut cluster, kill);
    recorder.record_duration(
        "write rejected with a reason",
        wait_for_no_quorum_error(&cluster.site, "meanwhile"),
    );
    sleep_until(epoch() + lost + outage);
    let results = opens.finish();
    let after = results.since(lost).len();
    assert!(
        after as u128 > outage.as_millis() / 20,
        "only {after} opens"
    );
    recorder.record_count("opens without quorum", after);
    recorder.check_sessions(&cluster, &results);
    cluster.heal(kill);
    recorder.check_write(
        "writes resume after restart",
        &cluster.site,
        Instant::now(),
        Duration::from_secs(5),
    );
    for index in victims {
        held.wait_for_reset(&cluster.site.agents[index].id);
    }
    recorder.check_count("sessions lost on the survivor", held.count_lost(), 0);
    cluster.site.wait_for_members(3);
    caller::open_echo(held.echo).expect("session after recovery");
}

/// Fault 7: the leader is paused with SIGSTOP and later resumed.
pub(super) fn leader_paused(recorder: &mut Recorder) {
    const LIMIT: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::with_agents(3);
    let old = cluster.site.leader_index();
    let first = revision(&cluster.site);
    let stale = first.to_string();
    let frozen = Instant::now();
    let freeze = cluster.inject(Fault::Freeze, &[old]);
    recorder.check_write("write during the fault", &cluster.site, frozen, LIMIT);
    cluster.heal(freeze);
    let thawed = Instant::now();
    // A write based on a stale revision must be rejected, whichever member receives it.
    let file = cluster.site.write_file("config.yaml", "resources: {}\n");
    for _ in 0..3 {
        let output = cluster.site.run(&[
            "config",
            "set",
            "--group",
            GROUP,
            "--file",
            &file,
            "--expect-revision",
            &stale,
        ]);
        assert_eq!(output.code, 3, "a stale edit: {output:?}");
    }
    assert_eq!(resource_names(&cluster.site), ["after"]);
    wait_for_raft(
        &mut cluster,
        old,
        "the member replicates the write",
        |raft| !raft.is_leader && raft.revision == first + 1,
    );
    recorder.check_duration(
        "old leader becomes a follower after SIGCONT",
        thawed.elapsed(),
        LIMIT,
    );
    cluster.site.wait_for_members(3);
}

/// Fault 14: a follower restarts at the same address.
pub(super) fn member_restarts_at_same_address(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let follower = cluster.follower_index();
    let first = revision(&cluster.site);
    let kill = cluster.inject(Fault::Kill, &[follower]);
    write_until_acknowledged(&cluster.site, "meanwhile");
    let start = Instant::now();
    cluster.heal(kill);
    wait_for_raft(&mut cluster, follower, "the member catches up", |raft| {
        raft.revision == first + 1
    });
    recorder.check_duration(
        "restart and catch-up",
        start.elapsed(),
        Duration::from_secs(2),
    );
    write_until_acknowledged(&cluster.site, "next");
    let next = Instant::now();
    wait_for_raft(
        &mut cluster,
        follower,
        "the member replicates the write",
        |raft| raft.revision == first + 2,
    );
    recorder.check_duration(
        "next write replicated",
        next.elapsed(),
        Duration::from_secs(1),
    );
    cluster.site.wait_for_members(3);
}

/// Fault 15: the leader crashes while a member is catching up from a snapshot.
pub(super) fn leader_killed_during_snapshot_transfer(recorder: &mut Recorder) {
    // More entries than the log retains after compaction.
    const MISSED_WRITES: u64 = 1_050;
    let mut cluster = Cluster::with_agents(3);
    let leader = cluster.site.leader_index();
    let lagging = (leader + 1) % 3;
    let mut writer = ConfigWriter::new(&cluster.site);
    let kill = cluster.inject(Fault::Kill, &[lagging]);
    for number in 0..MISSED_WRITES {
        assert_eq!(writer.write().outcome, Ok(()), "edit {number}");
    }
    let latest = cluster
        .raft_status(leader)
        .expect("member serves metrics")
        .revision;
    cluster.heal(kill);
    let start = Instant::now();
    sleep(Duration::from_millis(100 + recorder.random_below(300)));
    let kill = cluster.inject(Fault::Kill, &[leader]);
    wait_for_raft(&mut cluster, lagging, "the member catches up", |raft| {
        raft.revision >= latest
    });
    recorder.check_duration(
        "restart and catch-up",
        start.elapsed(),
        Duration::from_secs(5),
    );
    write_until_acknowledged(&cluster.site, "after");
    cluster.heal(kill);
    cluster.site.wait_for_members(3);
    assert_eq!(resource_names(&cluster.site), ["after", "mark"]);
}

/// Fault 16: two members restart with each other's ports.
pub(super) fn members_swap_addresses(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let leader = cluster.site.leader_index();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let files = followers.map(|index| cluster.site.agents[index].data_dir().join("peer.port"));
    let ports = files
        .each_ref()
        .map(|file| fs::read(file).expect("a port that was picked"));
    let first = revision(&cluster.site);
    let kill = cluster.inject(Fault::Kill, &followers);
    fs::write(&files[0], &ports[1]).expect("agent data directory");
    fs::write(&files[1], &ports[0]).expect("agent data directory");
    let start = Instant::now();
    cluster.heal(kill);
    write_until_acknowledged(&cluster.site, "after");
    for index in 0..3 {
        wait_for_raft(
            &mut cluster,
            index,
            "the member applies the write",
            |raft| raft.revision == first + 1,
        );
    }
    recorder.check_duration(
        "write replicated to all members",
        start.elapsed(),
        Duration::from_secs(10),
    );
    cluster.site.wait_for_members(3);
    recorder.check_no_panics(&cluster.site);
}
