//! Disks whose fsync latency is far above what the Raft timeouts assume. Config edits get slower, but the
//! group stays stable.

use std::time::Duration;

use warren_testkit::{
    Site,
    disk::Syncs,
    eventually, http,
    tools::{Need, require},
};

/// The delay that is added to each fsync. A Raft log write takes two.
const SYNC: Duration = Duration::from_millis(150);
const WITHIN: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root and strace"]
fn a_group_on_slow_disks_keeps_its_leader_and_takes_edits() {
    require(&[Need::Root, Need::Program("strace")]);
    let mut site = Site::with_agents(3);
    let metrics: Vec<_> = site.agents.iter_mut().map(|agent| agent.process.address("metrics")).collect();
    let terms = || -> Vec<_> {
        let term = |at: &_| http::sum(&http::metrics(*at), "warren_raft_term", "") as u64;
        metrics.iter().map(term).collect()
    };
    let before = terms();
    let mut slow: Vec<_> =
        site.agents.iter().map(|agent| Some(Syncs::delayed(&agent.process, SYNC))).collect();
    for weight in 10..20 {
        let answer = site.run(&["agents", "weight", "agent-1", &weight.to_string()]);
        assert!(answer.was_made(), "{answer:?}");
    }
    assert_eq!(terms(), before, "no election was started");

    let leader = site.leader();
    slow[leader] = None;
    site.agents[leader].process.kill();
    let (_, took) = eventually("a new leader accepts writes", WITHIN, || {
        site.run(&["agents", "weight", "agent-1", "50"]).was_made().then_some(())
    });
    println!("writable {took:?} after the leader's death");
}
