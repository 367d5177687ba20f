//! Network partitions between group members. Tunnels to the gateway stay up, and its relay is
//! turned off.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_testkit::{assert_holds, caller, wait::sleep_until};

use super::{
    Recorder, WRITE_RECOVERY_LIMIT,
    support::{
        HeldSessions, raft_statuses, resource_names, wait_for_no_quorum_error, wait_for_raft,
        wait_until, write_until_acknowledged,
    },
};
use crate::cluster::{Cluster, Fault, RaftStatus};

/// Long enough for packets and requests from before the partition to expire.
const PARTITION_DURATION: Duration = Duration::from_secs(4);
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);
const AGENT_CONFIG: &str = "peer_relay: false\n";

/// Fault 3: the leader can receive packets from its peers but not send to them.
pub(super) fn leader_cannot_send(recorder: &mut Recorder) {
    let mut cluster = Cluster::on_separate_hosts(AGENT_CONFIG);
    let old = cluster.site.leader_index();
    let elections_before = count_elections(&mut cluster);
    let mut leaders_by_term = BTreeMap::new();
    let partitioned_at = Instant::now();
    let partition = cluster.inject(Fault::MuteToPeers, &[old]);
    let mut stepped_down = None;
    wait_until("a new leader replaces the old one", || {
        let leaders = observe_leaders(&mut cluster, &mut leaders_by_term);
        if !leaders.contains(&old) {
            stepped_down.get_or_insert(partitioned_at.elapsed());
        }
        !leaders.contains(&old) && !leaders.is_empty()
    });
    recorder.check_duration(
        "new leader elected",
        partitioned_at.elapsed(),
        WRITE_RECOVERY_LIMIT,
    );
    recorder.check_duration(
        "old leader steps down",
        stepped_down.unwrap_or_default(),
        WRITE_RECOVERY_LIMIT,
    );
    recorder.record_duration(
        "next write",
        write_until_acknowledged(&cluster.site, "through-the-others"),
    );
    recorder.record_count(
        "elections",
        count_elections(&mut cluster) - elections_before,
    );
    observe_leaders(&mut cluster, &mut leaders_by_term);
    cluster.heal(partition);
    let healed = Instant::now();
    cluster.site.wait_for_members(3);
    recorder.check_duration(
        "members agree after the partition heals",
        healed.elapsed(),
        RECOVERY_LIMIT,
    );
    assert_eq!(resource_names(&cluster.site), ["through-the-others"]);
}

fn count_elections(cluster: &mut Cluster) -> usize {
    raft_statuses(cluster)
        .iter()
        .map(|raft| raft.elections_started as usize)
        .sum()
}

/// Returns the members that lead with a quorum. Panics if a term has had two leaders.
fn observe_leaders(
    cluster: &mut Cluster,
    leaders_by_term: &mut BTreeMap<u64, usize>,
) -> Vec<usize> {
    let mut leaders = Vec::new();
    for member in 0..3 {
        if let Some(raft) = cluster.raft_status(member)
            && raft.is_leader
        {
            let first = *leaders_by_term.entry(raft.term).or_insert(member);
            assert_eq!(first, member, "two leaders in term {}", raft.term);
            leaders.extend(raft.has_quorum.then_some(member));
        }
    }
    leaders
}

/// Fault 4: a follower is isolated and then rejoins.
pub(super) fn follower_isolated(recorder: &mut Recorder) {
    let mut cluster = Cluster::on_separate_hosts(AGENT_CONFIG);
    let leader = cluster.site.leader_index();
    let follower = (leader + 1) % 3;
    let metrics = cluster.site.agents[follower].process.address("metrics");
    let before = cluster.raft_status(leader).expect("member serves metrics");
    let partition = cluster.inject(Fault::Isolate, &[follower]);
    let partitioned_at = Instant::now();
    // Before the fault and after catching up, a slow leader is a valid reason for an election.
    let isolated = cluster.hosts[follower].run_on_host(|| RaftStatus::scrape(metrics));
    let elections = isolated.expect("member serves metrics").elections_started;
    recorder.check_write(
        "write during the fault",
        &cluster.site,
        Instant::now(),
        WRITE_RECOVERY_LIMIT,
    );
    sleep_until(partitioned_at + PARTITION_DURATION);
    let expected = cluster
        .raft_status(leader)
        .expect("member serves metrics")
        .revision;
    cluster.heal(partition);
    let healed = Instant::now();
    let after = wait_for_raft(&mut cluster, follower, "the member catches up", |raft| {
        raft.revision == expected
    });
    recorder.check_duration("catch-up after healing", healed.elapsed(), RECOVERY_LIMIT);
    cluster.site.wait_for_members(3);
    recorder.check_count(
        "elections started by the follower",
        (after.elections_started - elections) as usize,
        0,
    );
    recorder.record_count(
        "additional terms",
        after.term.saturating_sub(before.term) as usize,
    );
}

/// Fault 5: all three members are partitioned from each other.
pub(super) fn all_members_isolated(recorder: &mut Recorder) {
    let mut cluster = Cluster::on_separate_hosts(AGENT_CONFIG);
    let held = HeldSessions::open(&cluster.site, 30);
    let partition = cluster.inject(Fault::PeerPartition, &[]);
    let partitioned_at = Instant::now();
    recorder.record_duration(
        "write rejected with a reason",
        wait_for_no_quorum_error(&cluster.site, "alone"),
    );
    for _ in 0..6 {
        caller::open_echo(held.echo).expect("session without quorum");
    }
    let remaining = PARTITION_DURATION
        .saturating_sub(partitioned_at.elapsed())
        .max(Duration::from_secs(1));
    assert_holds("callers are served", remaining, || {
        caller::open_echo(held.echo).is_ok()
    });
    cluster.heal(partition);
    recorder.check_write(
        "write after healing",
        &cluster.site,
        Instant::now(),
        RECOVERY_LIMIT,
    );
    recorder.check_count("sessions lost", held.count_lost(), 0);
    cluster.site.wait_for_members(3);
    // The rejected write may have been appended to a log already, so it may be applied, but at
    // most once.
    let names = resource_names(&cluster.site);
    assert!(
        names.iter().filter(|name| *name == "alone").count() <= 1,
        "{names:?}"
    );
}
