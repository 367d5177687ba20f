//! Disk faults: full, slow, corrupted and wiped disks.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, assert_holds, caller, eventually,
    faults::disk::{FsyncFault, SmallDisk},
    http, target,
};

use super::{
    Recorder,
    sites::site_with_custom_first_agent,
    support::{
        HeldSessions, WAIT_TIMEOUT, WRITE_RECOVERY_LIMIT, metrics_addresses, scrape_raft_status,
        write_until_acknowledged,
    },
};

/// Delay injected into each fsync.
const FSYNC_DELAY: Duration = Duration::from_secs(2);

/// Fault 9: a member's disk fills up.
pub(super) fn disk_fills_up(recorder: &mut Recorder) {
    let (mut site, disk) = site_with_custom_first_agent(|site| {
        let disk = SmallDisk::mount(&site.path("agent-1").join("data"), 8 << 10);
        let place = disk.launch_env();
        (disk, place)
    });
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let was_leader = site.leader_index() == 0;
    let metrics_addr = site.agents[0].process.address("metrics");
    disk.fill();
    let start = Instant::now();
    // The log file has preallocated space, so it takes several writes to hit the error.
    let mut number = 0;
    eventually("the member stops Raft", Duration::from_secs(60), || {
        number += 1;
        write_until_acknowledged(&site, &format!("one-{number}"));
        scrape_raft_status(metrics_addr).filter(|raft| raft.stopped)
    });
    eventually("the member logs a warning", WAIT_TIMEOUT, || {
        site.agents[0]
            .process
            .log()
            .contains("pausing Raft until disk space is available")
            .then_some(())
    });
    recorder.record_count("writes until the disk was full", number);
    recorder.record_duration("fault detected", start.elapsed());
    let start = Instant::now();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "next write",
        start.elapsed(),
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    recorder.record_count("faults that affected the leader", usize::from(was_leader));
    recorder.check_count("sessions lost", held.count_lost(), 0);
    caller::open_echo(echo).expect("callers are served");
    disk.free_space();
    let start = Instant::now();
    eventually("the member resumes Raft", WAIT_TIMEOUT, || {
        scrape_raft_status(metrics_addr).filter(|raft| !raft.stopped)
    });
    recorder.check_duration(
        "recovery after freeing space",
        start.elapsed(),
        Duration::from_secs(5),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
}

/// The total time that a member has waited for writes to its log.
fn total_append_time(metrics: SocketAddr) -> Duration {
    Duration::from_secs_f64(http::sum_samples(
        &http::metrics(metrics),
        "warren_raft_append_duration_seconds_sum",
        "",
    ))
}

/// Fault 10: a follower's fsync calls are slow, and then fail.
pub(super) fn fsync_is_slow_then_fails(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let echo = site.create_resource("echo", target::echo());
    let mut held = HeldSessions::open(&site, "echo", echo, 30);
    let addresses = metrics_addresses(&mut site);
    let leader = site.leader_index();
    let follower = (leader + 1) % 3;
    let before = scrape_raft_status(addresses[leader]).expect("member serves metrics");
    let before_syncs = total_append_time(addresses[follower]);
    let syncs = FsyncFault::delayed(&site.agents[follower].process, FSYNC_DELAY);
    let mut slowest_scrape = Duration::ZERO;
    let mut number = 0;
    let mut slowest_write = Duration::ZERO;
    assert_holds("callers are served", Duration::from_secs(4), || {
        if number % 20 == 0 {
            slowest_write =
                slowest_write.max(write_until_acknowledged(&site, &format!("one-{number}")));
        }
        number += 1;
        let start = Instant::now();
        let responded = scrape_raft_status(addresses[follower]).is_some();
        slowest_scrape = slowest_scrape.max(start.elapsed());
        responded && caller::open_echo(echo).is_ok()
    });
    let added_append_time = || total_append_time(addresses[follower]).saturating_sub(before_syncs);
    eventually("the fsync delay shows in metrics", WAIT_TIMEOUT, || {
        (added_append_time() >= FSYNC_DELAY).then_some(())
    });
    drop(syncs);
    recorder.check_duration(
        "write during the fault",
        slowest_write,
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    recorder.check_duration(
        "slowest metrics response",
        slowest_scrape,
        Duration::from_millis(500),
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
    let after = scrape_raft_status(addresses[leader]).expect("member serves metrics");
    recorder.record_count("additional terms", (after.term - before.term) as usize);
    let syncs = FsyncFault::failing(&site.agents[follower].process);
    let mut number = 0;
    eventually("the member stops Raft", WAIT_TIMEOUT, || {
        number += 1;
        slowest_write = slowest_write.max(write_until_acknowledged(
            &site,
            &format!("failing-{number}"),
        ));
        scrape_raft_status(addresses[follower]).filter(|raft| raft.stopped)
    });
    drop(syncs);
    recorder.check_duration(
        "write while fsync fails",
        slowest_write,
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
    let start = Instant::now();
    site.agents[follower].restart();
    site.agents[follower].process.wait_ready();
    site.wait_for_members(3);
    recorder.check_duration(
        "recovery after restart",
        start.elapsed(),
        Duration::from_secs(5),
        WAIT_TIMEOUT,
    );
}

/// Fault 11: a follower's Raft log has flipped bits.
pub(super) fn log_is_corrupted(recorder: &mut Recorder) {
    // The first page holds the file header and is left intact.
    const PAGE_SIZE: usize = 4_096;
    let mut site = Site::with_agents(3);
    let follower = (site.leader_index() + 1) % 3;
    write_until_acknowledged(&site, "before");
    let agent = &mut site.agents[follower];
    agent.process.kill();
    let path = agent.data_dir().join("group.redb");
    let mut file = fs::read(&path).expect("a member's log");
    // Flip a bit in every page, to be sure of hitting pages that hold data.
    for page in file.chunks_mut(PAGE_SIZE).skip(1) {
        let at = recorder.random_below(page.len() as u64) as usize;
        page[at] ^= 1;
    }
    fs::write(&path, file).expect("a member's log");
    agent.restart();
    let start = Instant::now();
    let id = agent.process.wait_ready()["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    assert_eq!(id, agent.id, "the agent keeps its ID");
    let log = agent.process.log();
    assert!(log.contains("Raft log is corrupt"), "{log}");
    recorder.check_count("panics", log.matches("panicked").count(), 0);
    let write_start = Instant::now();
    write_until_acknowledged(&site, "after");
    recorder.check_duration(
        "next write",
        write_start.elapsed(),
        WRITE_RECOVERY_LIMIT,
        WAIT_TIMEOUT,
    );
    site.wait_for_members(3);
    recorder.check_duration(
        "time to rejoin as a voter",
        start.elapsed(),
        Duration::from_secs(10),
        WAIT_TIMEOUT,
    );
}

/// Restarts an agent whose data directory is gone, waits until it is a voter with a new ID, and
/// revokes the old ID.
fn reenroll_with_new_id(recorder: &mut Recorder, site: &mut Site, index: usize) {
    let agent = &mut site.agents[index];
    let old_id = agent.id.clone();
    let start = Instant::now();
    agent.restart();
    let new_id = agent.process.wait_ready()["id"]
        .as_str()
        .expect("an id")
        .to_owned();
    assert_ne!(new_id, old_id, "ids are never used twice");
    eventually("the member is a voter", WAIT_TIMEOUT, || {
        (site.member(&new_id)["role"] == "voter").then_some(())
    });
    recorder.record_duration("time to rejoin as a voter with a new ID", start.elapsed());
    let start = Instant::now();
    site.run(&["agents", "revoke", &old_id]).assert_success();
    site.agents[index].id = new_id;
    site.wait_for_members(3);
    recorder.record_duration("old ID revoked", start.elapsed());
}

/// Fault 13: a voter's data directory is deleted.
pub(super) fn data_dir_is_wiped(recorder: &mut Recorder) {
    let mut site = Site::with_agents(3);
    let follower = (site.leader_index() + 1) % 3;
    let agent = &mut site.agents[follower];
    agent.process.kill();
    fs::remove_dir_all(agent.data_dir()).expect("agent data directory");
    reenroll_with_new_id(recorder, &mut site, follower);
    let logs = site
        .agents
        .iter()
        .map(|agent| agent.process.log())
        .collect::<String>();
    recorder.check_count("panics", logs.matches("panicked").count(), 0);
}
