//! Disks whose fsync latency is far above what the Raft timeouts assume. Config edits get slower,
//! but the group stays stable.

use std::time::Duration;

use warren_testkit::{
    Site, caller, eventually,
    faults::disk::FsyncFault,
    http,
    requirements::{Requirement, require},
    target,
};

use crate::availability::two_agents::ConfigWriter;

/// The delay that is added to each fsync. A Raft log write takes two.
const SYNC_DELAY: Duration = Duration::from_millis(150);
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs root and strace"]
fn hung_disk_does_not_block_a_group_of_two() {
    require(&[Requirement::Root, Requirement::Program("strace")]);
    let mut site = Site::with_agents(2);
    let mut writer = ConfigWriter::default();
    let echo = site.create_resource("echo", target::echo());
    for victim_is_leader in [false, true] {
        let victim = if victim_is_leader {
            site.leader_index()
        } else {
            1 - site.leader_index()
        };
        let hang = FsyncFault::delayed(&site.agents[victim].process, Duration::from_secs(600));
        writer.wait_until_writable(&site);
        let (status, body) =
            http::get(site.agents[victim].process.address("metrics"), "/readyz").unwrap();
        assert!(
            status == 200 && body.contains("[raft_stopped]"),
            "{status} {body}"
        );
        for _ in 0..6 {
            caller::open_echo(echo).unwrap();
        }
        drop(hang);
        writer.assert_healed(&site, 2);
    }
}

#[test]
#[ignore = "needs root and strace"]
fn group_on_slow_disks_keeps_leader_and_accepts_edits() {
    require(&[Requirement::Root, Requirement::Program("strace")]);
    let mut site = Site::with_agents(3);
    let metrics: Vec<_> = site
        .agents
        .iter_mut()
        .map(|agent| agent.process.address("metrics"))
        .collect();
    let terms = || -> Vec<_> {
        let term = |address: &_| {
            http::sum_samples(&http::metrics(*address), "warren_raft_term", "") as u64
        };
        metrics.iter().map(term).collect()
    };
    let before = terms();
    let mut slow: Vec<_> = site
        .agents
        .iter()
        .map(|agent| Some(FsyncFault::delayed(&agent.process, SYNC_DELAY)))
        .collect();
    for weight in 10..20 {
        let answer = site.run(&["agents", "weight", "agent-1", &weight.to_string()]);
        assert!(answer.resource_exists(), "{answer:?}");
    }
    assert_eq!(terms(), before, "no election was started");

    let leader = site.leader_index();
    slow[leader] = None;
    site.agents[leader].process.kill();
    let (_, elapsed) = eventually("a new leader accepts writes", TIMEOUT, || {
        site.run(&["agents", "weight", "agent-1", "50"])
            .resource_exists()
            .then_some(())
    });
    println!("writable {elapsed:?} after the leader's death");
}
