//! Measures how soon a new resource is usable through every agent, and how soon config can be
//! changed after the leader is killed.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use warren_testkit::{GROUP, Site, caller, eventually, load::Latencies, target};

const ROUNDS: usize = 20;

pub(crate) fn run_benchmark() {
    let mut site = Site::with_agents(3);
    let mut usable = Vec::new();
    for round in 0..ROUNDS {
        let name = format!("echo-{round}");
        let port = site.create_resource(&name, target::echo());
        let created = Instant::now();
        let mut members = BTreeSet::new();
        eventually("every member serves it", Duration::from_secs(10), || {
            let sessions: Vec<_> = (0..6)
                .map(|_| caller::open_echo(port).expect("no open fails"))
                .collect();
            let open = site.run_json(&["sessions", "list", "--group", GROUP, "--resource", &name]);
            let open = open
                .as_array()
                .or_else(|| open["sessions"].as_array())
                .cloned()
                .unwrap_or_default();
            members.extend(
                open.iter()
                    .filter_map(|session| session["agent_id"].as_str().map(String::from)),
            );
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
        let leader = site.leader_index();
        site.agents[leader].process.kill();
        let killed = Instant::now();
        caller::open_echo(echo).expect("the first open after a kill succeeds");
        opens.push(killed.elapsed());
        // Update instead of create, which would wait up to 3 s for the first health check.
        let description = format!("after {round}");
        site.run(&[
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
        site.agents[leader].restart();
        site.agents[leader].process.wait_ready();
        site.wait_for_members(3);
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
