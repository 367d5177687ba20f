//! Disk faults: full, slow, corrupted and wiped disks.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use warren_testkit::{
    Site, caller,
    disk::{SmallDisk, Syncs},
    eventually, hold, http, target,
};

use super::{
    Seen,
    reach::{Held, SOON, WRITABLE, metrics, said, writable},
    sites::one_in,
};

/// Delay injected into each fsync.
const SLOW: Duration = Duration::from_secs(2);

/// Fault 9: a member's disk fills up.
pub(super) fn full(seen: &mut Seen) {
    let (mut site, disk) = one_in(|site| {
        let disk = SmallDisk::over(&site.path("agent-1").join("data"), 8 << 10);
        let place = disk.place();
        (disk, place)
    });
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let was_leader = site.leader() == 0;
    let own = site.agents[0].process.address("metrics");
    disk.fill();
    let start = Instant::now();
    // The log file has preallocated space, so it takes several writes to hit the error.
    let mut number = 0;
    eventually("the member stops Raft", Duration::from_secs(60), || {
        number += 1;
        writable(&site, &format!("one-{number}"));
        said(own).filter(|said| said.stopped)
    });
    let log = site.agents[0].process.log();
    assert!(log.contains("pausing Raft until disk space is available"), "no warning was logged: {log}");
    seen.counted("writes until the disk was full", number);
    seen.told("fault detected", start.elapsed());
    let start = Instant::now();
    writable(&site, "after");
    seen.time("next write", start.elapsed(), WRITABLE, SOON);
    seen.counted("faults that affected the leader", usize::from(was_leader));
    seen.count("sessions lost", held.lost(), 0);
    caller::open_echo(echo).expect("callers are served");
    disk.free();
    let start = Instant::now();
    eventually("the member resumes Raft", SOON, || said(own).filter(|said| !said.stopped));
    seen.time("recovery after freeing space", start.elapsed(), Duration::from_secs(5), SOON);
    site.wait_for_members(3);
}

/// The total time that a member has waited for writes to its log.
fn appending(metrics: SocketAddr) -> Duration {
    Duration::from_secs_f64(http::sum(&http::metrics(metrics), "warren_raft_append_duration_seconds_sum", ""))
}

/// Fault 10: a follower's fsync calls are slow, and then fail.
pub(super) fn slow(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let echo = site.resource("echo", target::echo());
    let mut held = Held::open(&site, "echo", echo, 30);
    let addresses = metrics(&mut site);
    let leader = site.leader();
    let slow = (leader + 1) % 3;
    let before = said(addresses[leader]).expect("member serves metrics");
    let before_syncs = appending(addresses[slow]);
    let syncs = Syncs::delayed(&site.agents[slow].process, SLOW);
    let (mut longest, mut number) = (Duration::ZERO, 0);
    let mut written = Duration::ZERO;
    hold("callers are served", Duration::from_secs(4), || {
        if number % 20 == 0 {
            written = written.max(writable(&site, &format!("one-{number}")));
        }
        number += 1;
        let start = Instant::now();
        let answers = said(addresses[slow]).is_some();
        longest = longest.max(start.elapsed());
        answers && caller::open_echo(echo).is_ok()
    });
    let late = || appending(addresses[slow]).saturating_sub(before_syncs);
    eventually("the fsync delay shows in metrics", SOON, || (late() >= SLOW).then_some(()));
    drop(syncs);
    seen.time("write during the fault", written, WRITABLE, SOON);
    seen.time("slowest metrics response", longest, Duration::from_millis(500), SOON);
    site.wait_for_members(3);
    let after = said(addresses[leader]).expect("member serves metrics");
    seen.counted("additional terms", (after.term - before.term) as usize);
    let syncs = Syncs::failing(&site.agents[slow].process);
    let mut number = 0;
    eventually("the member stops Raft", SOON, || {
        number += 1;
        written = written.max(writable(&site, &format!("failing-{number}")));
        said(addresses[slow]).filter(|said| said.stopped)
    });
    drop(syncs);
    seen.time("write while fsync fails", written, WRITABLE, SOON);
    seen.count("sessions lost", held.lost(), 0);
    let start = Instant::now();
    site.agents[slow].restart();
    site.agents[slow].process.ready();
    site.wait_for_members(3);
    seen.time("recovery after restart", start.elapsed(), Duration::from_secs(5), SOON);
}

/// Fault 11: a follower's Raft log has flipped bits.
pub(super) fn damaged(seen: &mut Seen) {
    // The first page holds the file header and is left intact.
    const PAGE: usize = 4_096;
    let mut site = Site::with_agents(3);
    let damaged = (site.leader() + 1) % 3;
    writable(&site, "before");
    let agent = &mut site.agents[damaged];
    agent.process.kill();
    let path = agent.data().join("group.redb");
    let mut file = fs::read(&path).expect("a member's log");
    // Flip a bit in every page, to be sure of hitting pages that hold data.
    for page in file.chunks_mut(PAGE).skip(1) {
        let at = seen.draw(page.len() as u64) as usize;
        page[at] ^= 1;
    }
    fs::write(&path, file).expect("a member's log");
    agent.restart();
    let status = agent.process.wait(SOON);
    assert_eq!(status.code(), Some(1), "{}", agent.process.log());
    let log = agent.process.log();
    assert!(log.contains("is corrupt") && log.contains("enroll it again"), "no recovery instructions: {log}");
    seen.count("panics", log.matches("panicked").count(), 0);
    let start = Instant::now();
    writable(&site, "without-it");
    seen.time("write without the member", start.elapsed(), WRITABLE, SOON);
    // Follow the documented recovery procedure.
    let agent = &site.agents[damaged];
    fs::rename(agent.data(), agent.data().with_extension("damaged")).expect("agent data directory");
    enrolled_anew(seen, &mut site, damaged);
}

/// Restarts an agent whose data directory is gone, waits until it is a voter with a new ID, and revokes the
/// old ID.
fn enrolled_anew(seen: &mut Seen, site: &mut Site, index: usize) {
    let agent = &mut site.agents[index];
    let old = agent.id.clone();
    let start = Instant::now();
    agent.restart();
    let fresh = agent.process.ready()["id"].as_str().expect("an id").to_owned();
    assert_ne!(fresh, old, "ids are never used twice");
    eventually("the member is a voter", SOON, || (site.member(&fresh)["role"] == "voter").then_some(()));
    seen.told("time to rejoin as a voter with a new ID", start.elapsed());
    let start = Instant::now();
    site.run(&["agents", "revoke", &old]).ok();
    site.agents[index].id = fresh;
    site.wait_for_members(3);
    seen.told("old ID revoked", start.elapsed());
}

/// Fault 13: a voter's data directory is deleted.
pub(super) fn wiped(seen: &mut Seen) {
    let mut site = Site::with_agents(3);
    let wiped = (site.leader() + 1) % 3;
    let agent = &mut site.agents[wiped];
    agent.process.kill();
    fs::remove_dir_all(agent.data()).expect("agent data directory");
    enrolled_anew(seen, &mut site, wiped);
    let logs = site.agents.iter().map(|agent| agent.process.log()).collect::<String>();
    seen.count("panics", logs.matches("panicked").count(), 0);
}
