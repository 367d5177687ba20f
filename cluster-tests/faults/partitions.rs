//! Network partitions between group members. Tunnels to the gateway stay up, and its relay is
//! turned off.

use std::time::{Duration, Instant};

use warren_testkit::{assert_holds, caller, eventually, faults::netns, target};

use super::{
    Recorder,
    sites::site_on_separate_hosts,
    support::{
        HeldSessions, LeadersByTerm, WAIT_TIMEOUT, WRITE_RECOVERY_LIMIT, metrics_addresses,
        resource_names, scrape_raft_status, wait_for_no_quorum_error, write_until_acknowledged,
    },
};

/// Long enough for packets and requests from before the partition to expire.
const PARTITION_DURATION: Duration = Duration::from_secs(4);
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);

/// Fault 3: the leader can receive packets from its peers but not send to them.
pub(super) fn leader_cannot_send(recorder: &mut Recorder) {
    netns::run_isolated(|| {
        let (mut site, hosts) = site_on_separate_hosts(3);
        let metrics = metrics_addresses(&mut site);
        let old = site.leader_index();
        let elections_before: u64 = metrics
            .iter()
            .filter_map(|address| scrape_raft_status(*address))
            .map(|raft| raft.elections_started)
            .sum();
        let mut terms = LeadersByTerm::default();
        let partitioned_at = Instant::now();
        for other in (0..3).filter(|other| *other != old) {
            hosts[other].drop_packets_from(&hosts[old]);
        }
        let mut stepped_down = None;
        eventually("a new leader replaces the old one", WAIT_TIMEOUT, || {
            let all: Vec<_> = metrics
                .iter()
                .map(|address| scrape_raft_status(*address))
                .collect();
            for (member, raft) in all.iter().enumerate() {
                raft.iter().for_each(|raft| terms.observe(member, *raft));
            }
            let is_leader =
                |member: usize| all[member].is_some_and(|raft| raft.is_leader && raft.has_quorum);
            if !is_leader(old) {
                stepped_down.get_or_insert(partitioned_at.elapsed());
            }
            (!is_leader(old) && (0..3).any(is_leader)).then_some(())
        });
        recorder.check_duration(
            "new leader elected",
            partitioned_at.elapsed(),
            WRITE_RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        let elected = partitioned_at.elapsed();
        recorder.check_duration(
            "old leader steps down",
            stepped_down.unwrap_or_default(),
            WRITE_RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        write_until_acknowledged(&site, "through-the-others");
        recorder.record_duration("next write", partitioned_at.elapsed() - elected);
        let elections: u64 = (0..3)
            .filter_map(|member| scrape_raft_status(metrics[member]))
            .map(|raft| raft.elections_started)
            .sum();
        recorder.record_count("elections", (elections - elections_before) as usize);
        for (member, address) in metrics.iter().enumerate() {
            scrape_raft_status(*address)
                .iter()
                .for_each(|raft| terms.observe(member, *raft));
        }
        hosts.iter().for_each(netns::Host::heal);
        let healed = Instant::now();
        site.wait_for_members(3);
        recorder.check_duration(
            "members agree after the partition heals",
            healed.elapsed(),
            RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        assert_eq!(resource_names(&site), ["through-the-others"]);
    });
}

/// Fault 4: a follower is isolated and then rejoins.
pub(super) fn follower_isolated(recorder: &mut Recorder) {
    netns::run_isolated(|| {
        let (mut site, hosts) = site_on_separate_hosts(3);
        let metrics = metrics_addresses(&mut site);
        let leader = site.leader_index();
        let follower = (leader + 1) % 3;
        let before = scrape_raft_status(metrics[leader]).expect("member serves metrics");
        hosts[follower].isolate();
        let partitioned_at = Instant::now();
        // Before the fault and after catching up, a slow leader is a valid reason for an election.
        let isolated = hosts[follower].run_on_host(|| scrape_raft_status(metrics[follower]));
        let elections = isolated.expect("member serves metrics").elections_started;
        let elapsed = write_until_acknowledged(&site, "meanwhile");
        recorder.check_duration(
            "write during the fault",
            elapsed,
            WRITE_RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        assert_holds(
            "the follower stays isolated",
            PARTITION_DURATION.saturating_sub(partitioned_at.elapsed()),
            || true,
        );
        let expected = scrape_raft_status(metrics[leader])
            .expect("member serves metrics")
            .revision;
        hosts[follower].heal();
        let (after, elapsed) = eventually("the member catches up", WAIT_TIMEOUT, || {
            scrape_raft_status(metrics[follower]).filter(|raft| raft.revision == expected)
        });
        recorder.check_duration(
            "catch-up after healing",
            elapsed,
            RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        site.wait_for_members(3);
        recorder.check_count(
            "elections started by the follower",
            (after.elections_started - elections) as usize,
            0,
        );
        recorder.record_count(
            "additional terms",
            after.term.saturating_sub(before.term) as usize,
        );
    });
}

/// Fault 5: all three members are partitioned from each other.
pub(super) fn all_members_isolated(recorder: &mut Recorder) {
    netns::run_isolated(|| {
        let (site, hosts) = site_on_separate_hosts(3);
        let echo = site.create_resource("echo", target::echo());
        let mut held = HeldSessions::open(&site, "echo", echo, 30);
        for (index, host) in hosts.iter().enumerate() {
            hosts[index + 1..]
                .iter()
                .for_each(|other| host.partition_from(other));
        }
        let partitioned_at = Instant::now();
        recorder.record_duration(
            "write rejected with a reason",
            wait_for_no_quorum_error(&site, "alone"),
        );
        for _ in 0..6 {
            caller::open_echo(echo).expect("session without quorum");
        }
        let remaining = PARTITION_DURATION
            .saturating_sub(partitioned_at.elapsed())
            .max(Duration::from_secs(1));
        assert_holds("callers are served", remaining, || {
            caller::open_echo(echo).is_ok()
        });
        hosts.iter().for_each(netns::Host::heal);
        let healed = Instant::now();
        write_until_acknowledged(&site, "after");
        recorder.check_duration(
            "write after healing",
            healed.elapsed(),
            RECOVERY_LIMIT,
            WAIT_TIMEOUT,
        );
        recorder.check_count("sessions lost", held.count_lost(), 0);
        site.wait_for_members(3);
        // The rejected write may have been appended to a log already, so it may be applied, but at
        // most once.
        let names = resource_names(&site);
        assert!(
            names.iter().filter(|name| *name == "alone").count() <= 1,
            "{names:?}"
        );
    });
}
