//! Disk faults: full, slow, corrupted and wiped disks.

use std::{
    fs,
    time::{Duration, Instant},
};

use warren_testkit::{
    AgentProcess, Site, assert_holds, caller, eventually, faults::disk::SmallDisk, load::Latencies,
};

use super::{
    Recorder, WAIT_TIMEOUT, WRITE_RECOVERY_LIMIT,
    support::{
        HeldSessions, add_three_agents, wait_for_log, wait_for_raft, wait_until,
        write_until_acknowledged,
    },
};
use crate::cluster::{Cluster, Fault};

/// Delay injected into each fsync.
const FSYNC_DELAY: Duration = Duration::from_secs(2);

/// Fault 9: a member's disk fills up.
pub(super) fn disk_fills_up(recorder: &mut Recorder) {
    let site = Site::builder().start();
    let disk = SmallDisk::mount(&site.path("agent-1/data"), 8 << 10);
    let mut cluster = add_three_agents(site, &disk.launch_env());
    let held = HeldSessions::open(&cluster.site, 30);
    let was_leader = cluster.site.leader_index() == 0;
    disk.fill();
    let start = Instant::now();
    // The log file has preallocated space, so it takes several writes to hit the error.
    let writes = write_until_raft_stops(&mut cluster, 0, Duration::from_secs(60));
    wait_for_log(
        &cluster.site.agents[0],
        "pausing Raft until disk space is available",
    );
    recorder.record_count("writes until the disk was full", writes.count());
    recorder.record_duration("fault detected", start.elapsed());
    recorder.check_write(
        "next write",
        &cluster.site,
        Instant::now(),
        WRITE_RECOVERY_LIMIT,
    );
    recorder.record_count("faults that affected the leader", usize::from(was_leader));
    recorder.check_count("sessions lost", held.count_lost(), 0);
    caller::open_echo(held.echo).expect("callers are served");
    disk.free_space();
    let start = Instant::now();
    wait_for_raft(&mut cluster, 0, "the member resumes Raft", |raft| {
        !raft.stopped
    });
    recorder.check_duration(
        "recovery after freeing space",
        start.elapsed(),
        Duration::from_secs(5),
    );
    cluster.site.wait_for_members(3);
}

/// Writes config until the member stops Raft, and returns the latencies of the writes.
fn write_until_raft_stops(cluster: &mut Cluster, index: usize, timeout: Duration) -> Latencies {
    let mut latencies = Vec::new();
    eventually("the member stops Raft", timeout, || {
        latencies.push(write_until_acknowledged(
            &cluster.site,
            &format!("failing-{}", latencies.len()),
        ));
        cluster.raft_status(index).filter(|raft| raft.stopped)
    });
    Latencies::from_iter(latencies)
}

/// The total time that a member has waited for writes to its log, in seconds.
fn append_seconds(agent: &mut AgentProcess) -> f64 {
    agent
        .process
        .metric("warren_raft_append_duration_seconds_sum", "")
}

/// Fault 10: a follower's fsync calls are slow, and then fail.
pub(super) fn fsync_is_slow_then_fails(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let held = HeldSessions::open(&cluster.site, 30);
    let leader = cluster.site.leader_index();
    let follower = (leader + 1) % 3;
    let before = cluster.raft_status(leader).expect("member serves metrics");
    let delayed_append_time =
        append_seconds(&mut cluster.site.agents[follower]) + FSYNC_DELAY.as_secs_f64();
    let slow = cluster.inject(Fault::SlowFsync(FSYNC_DELAY), &[follower]);
    let mut slowest_scrape = Duration::ZERO;
    let mut slowest_write = Duration::ZERO;
    let mut number = 0;
    assert_holds("callers are served", Duration::from_secs(4), || {
        if number % 20 == 0 {
            slowest_write = slowest_write.max(write_until_acknowledged(
                &cluster.site,
                &format!("one-{number}"),
            ));
        }
        number += 1;
        let start = Instant::now();
        let responded = cluster.raft_status(follower).is_some();
        slowest_scrape = slowest_scrape.max(start.elapsed());
        responded && caller::open_echo(held.echo).is_ok()
    });
    wait_until("the fsync delay shows in metrics", || {
        append_seconds(&mut cluster.site.agents[follower]) >= delayed_append_time
    });
    cluster.heal(slow);
    recorder.check_duration(
        "write during the fault",
        slowest_write,
        WRITE_RECOVERY_LIMIT,
    );
    recorder.check_duration(
        "slowest metrics response",
        slowest_scrape,
        Duration::from_millis(500),
    );
    cluster.site.wait_for_members(3);
    let after = cluster.raft_status(leader).expect("member serves metrics");
    recorder.record_count("additional terms", (after.term - before.term) as usize);

    let failing = cluster.inject(Fault::FailFsync, &[follower]);
    let writes = write_until_raft_stops(&mut cluster, follower, WAIT_TIMEOUT);
    cluster.heal(failing);
    recorder.check_duration(
        "write while fsync fails",
        writes.max(),
        WRITE_RECOVERY_LIMIT,
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
    let start = Instant::now();
    cluster.site.agents[follower].restart();
    cluster.site.agents[follower].process.wait_ready();
    cluster.site.wait_for_members(3);
    recorder.check_duration(
        "recovery after restart",
        start.elapsed(),
        Duration::from_secs(5),
    );
}

/// Fault 11: a follower's Raft log has flipped bits.
pub(super) fn log_is_corrupted(recorder: &mut Recorder) {
    // The first page holds the file header and is left intact.
    const PAGE_SIZE: usize = 4_096;
    let mut cluster = Cluster::with_agents(3);
    let follower = cluster.follower_index();
    write_until_acknowledged(&cluster.site, "before");
    let kill = cluster.inject(Fault::Kill, &[follower]);
    let path = cluster.site.agents[follower].data_dir().join("group.redb");
    let mut file = fs::read(&path).expect("a member's log");
    // Flip a bit in every page, to be sure of hitting pages that hold data.
    for page in file.chunks_mut(PAGE_SIZE).skip(1) {
        page[recorder.random_below(page.len() as u64) as usize] ^= 1;
    }
    fs::write(&path, file).expect("a member's log");
    cluster.heal(kill);
    let start = Instant::now();
    let agent = &mut cluster.site.agents[follower];
    assert_eq!(
        agent.process.wait_for_id(),
        agent.id,
        "the agent keeps its ID"
    );
    let log = agent.process.log();
    assert!(log.contains("Raft log is corrupt"), "{log}");
    recorder.check_no_panics(&cluster.site);
    recorder.check_write(
        "next write",
        &cluster.site,
        Instant::now(),
        WRITE_RECOVERY_LIMIT,
    );
    cluster.site.wait_for_members(3);
    recorder.check_duration(
        "time to rejoin as a voter",
        start.elapsed(),
        Duration::from_secs(10),
    );
}

/// Fault 13: a voter's data directory is deleted.
pub(super) fn data_dir_is_wiped(recorder: &mut Recorder) {
    let mut cluster = Cluster::with_agents(3);
    let follower = cluster.follower_index();
    let kill = cluster.inject(Fault::Kill, &[follower]);
    fs::remove_dir_all(cluster.site.agents[follower].data_dir()).expect("agent data directory");
    let start = Instant::now();
    cluster.heal(kill);
    let site = &mut cluster.site;
    let new_id = site.agents[follower].process.wait_for_id();
    assert_ne!(new_id, site.agents[follower].id, "ids are never used twice");
    wait_until("the member is a voter", || {
        site.member(&new_id)["role"] == "voter"
    });
    recorder.record_duration("time to rejoin as a voter with a new ID", start.elapsed());
    let start = Instant::now();
    site.run(&["agents", "revoke", &site.agents[follower].id])
        .assert_success();
    site.wait_for_members(3);
    recorder.record_duration("old ID revoked", start.elapsed());
    recorder.check_no_panics(site);
}
