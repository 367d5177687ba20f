//! Measures how soon a new resource is usable through every agent, and how soon config can be
//! changed after the leader is killed.

use std::time::{Duration, Instant};

use warren_cluster_tests::cluster::{Cluster, Fault};
use warren_testkit::{GROUP, caller, eventually, load::Latencies, target};

const ROUNDS: usize = 20;

pub(crate) fn run_benchmark() {
    let mut cluster = Cluster::with_agents(3);
    let site = &cluster.site;
    let mut usable = Vec::new();
    for round in 0..ROUNDS {
        let name = format!("echo-{round}");
        let port = site.create_resource(&name, target::echo());
        let created = Instant::now();

        eventually("every member serves it", Duration::from_secs(10), || {
            let sessions: Vec<_> = (0..6)
                .map(|_| caller::open_echo(port).expect("no open fails"))
                .collect();
            let members = site.sessions_per_member(&name);
            drop(sessions);
            (members.len() == 3).then_some(())
        });
        usable.push(created.elapsed());
    }
    print_latencies("new resource used through all three members after", usable);

    let echo = site.create_resource("echo", target::echo());
    let mut opens = Vec::new();
    let mut writes = Vec::new();
    for round in 0..ROUNDS {
        let leader = cluster.site.leader_index();
        let kill = cluster.inject(Fault::Kill, &[leader]);
        let killed = Instant::now();
        caller::open_echo(echo).expect("the first open after a kill succeeds");
        opens.push(killed.elapsed());
        // Update instead of create, which would wait up to 3 s for the first health check.
        let description = format!("after {round}");
        cluster
            .site
            .run(&[
                "resources",
                "update",
                "echo",
                "--group",
                GROUP,
                "--description",
                &description,
            ])
            .assert_success();
        writes.push(killed.elapsed());
        cluster.heal(kill);
        cluster.site.agents[leader].process.wait_ready();
        cluster.site.wait_for_members(3);
    }
    print_latencies("leader killed, next session open after", opens);
    print_latencies(
        "leader killed, config written (by the CLI, process start included) after",
        writes,
    );
}

fn print_latencies(label: &str, times: Vec<Duration>) {
    println!("{label}: {} of {ROUNDS}", Latencies::from_iter(times));
}
