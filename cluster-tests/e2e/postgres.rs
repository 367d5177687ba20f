//! Runs pgbench through a group of three agents while agents are killed.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use warren_cluster_tests::cluster::{Cluster, Fault};
use warren_testkit::{ChildGuard, GROUP, Postgres, Site, wait::sleep_until};

use crate::process::run_checked;

pub(crate) fn run_test() {
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1", "fsync=on"]);
    let address = SocketAddr::from(([127, 0, 0, 1], postgres.port()));
    run_checked(&mut pgbench(address, &["-i", "-s", "10", "-q"]));
    let direct = run_checked(&mut pgbench(address, &["-n", "-C", "-c", "8", "-T", "10"]));
    println!("direct: {}", summarize_pgbench(&direct));

    for (label, extra_args) in [
        ("a connection for each transaction", &["-C"][..]),
        ("eight long connections", &[]),
    ] {
        println!("-- {label}");
        run_pgbench_with_kills(address, extra_args);
    }
}

fn pgbench(address: SocketAddr, args: &[&str]) -> Command {
    let mut pgbench = Command::new("pgbench");
    pgbench
        .args(args)
        .arg(format!("postgresql://warren@{address}/postgres"));
    pgbench
}

/// Runs pgbench for a minute. A member is killed at 20 s and restarted at 28 s, the leader is
/// killed at 40 s.
fn run_pgbench_with_kills(target: SocketAddr, extra_args: &[&str]) {
    let mut cluster = Cluster::with_agents(3);
    let address = cluster.site.create_resource("db", target);
    let log = cluster.site.path("pgbench.log");
    let output = fs::File::create(&log).expect("a log");
    let mut command = pgbench(
        address,
        &[&["-n", "-c", "8", "-T", "60", "-P", "10"], extra_args].concat(),
    );
    command
        .stdout(output.try_clone().expect("a file handle"))
        .stderr(output);
    let mut long = ChildGuard::spawn(&mut command).expect("pgbench starts");
    let start = Instant::now();
    let until = |second| sleep_until(start + Duration::from_secs(second));

    until(20);
    let follower = cluster.follower_index();
    let kill = kill_agent_and_verify(&mut cluster, follower, address);
    until(28);
    cluster.heal(kill);
    let site = &mut cluster.site;
    site.agents[follower].process.wait_ready();
    site.wait_for_members(3);
    let back = start.elapsed();
    let counts = |site: &Site| {
        site.agents
            .iter()
            .map(|agent| count_sessions(site, &agent.id, true))
            .collect::<Vec<_>>()
    };
    let before = counts(site);
    until(40);
    let taken: Vec<_> = counts(site)
        .iter()
        .zip(&before)
        .map(|(after, before)| after - before)
        .collect();
    let name = &site.agents[follower].name;
    println!(
        "{name} was ready again at {back:.1?}; sessions taken by each member from then to 40 s: {taken:?}"
    );
    let leader = site.leader_index();
    kill_agent_and_verify(&mut cluster, leader, address);
    let status = long.wait().expect("pgbench can be waited for");
    let log_text = fs::read_to_string(&log).unwrap_or_default();
    for line in log_text
        .lines()
        .filter(|line| line.contains("aborted") || line.contains("error"))
    {
        println!("   {line}");
    }
    let aborted = log_text
        .lines()
        .filter(|line| line.contains("client") && line.contains("aborted"))
        .count();
    println!(
        "long pgbench: {status}, {aborted} of 8 clients aborted; {}",
        summarize_pgbench(&log_text)
    );
    println!(
        "sessions that did not end by themselves: {}",
        format_failed_sessions(&cluster.site)
    );
}

/// Kills an agent and prints its session count, then checks that a new pgbench run has no errors.
/// Returns the fault's entry in the ledger.
fn kill_agent_and_verify(cluster: &mut Cluster, index: usize, address: SocketAddr) -> usize {
    let session_count = count_sessions(&cluster.site, &cluster.site.agents[index].id, false);
    let kill = cluster.inject(Fault::Kill, &[index]);
    let output = run_checked(&mut pgbench(address, &["-n", "-C", "-c", "4", "-T", "4"]));
    assert!(
        !output.contains("aborted"),
        "a pgbench started after the kill is clean: {output}"
    );
    println!(
        "killed {} with about {session_count} sessions; pgbench right after: {}",
        cluster.site.agents[index].name,
        summarize_pgbench(&output)
    );
    kill
}

/// Formats the number of failed sessions by outcome and agent, from the gateway's session records.
fn format_failed_sessions(site: &Site) -> String {
    let records = site.run_list(&[
        "sessions", "list", "--group", GROUP, "--all", "--limit", "100000",
    ]);
    let records = records.as_array().cloned().unwrap_or_default();
    let mut counts = BTreeMap::new();
    for record in records
        .iter()
        .filter(|record| record["outcome"] != "closed" && record["outcome"] != "open")
    {
        let name = |id: &str| {
            site.agents
                .iter()
                .find(|agent| agent.id == id)
                .map(|agent| agent.name.clone())
        };
        let member = record["agent_id"]
            .as_str()
            .and_then(name)
            .unwrap_or_else(|| "no member".to_owned());
        *counts
            .entry(format!("{} on {member}", record["outcome"]))
            .or_insert(0) += 1;
    }
    format!("{counts:?}")
}

fn count_sessions(site: &Site, member: &str, all: bool) -> usize {
    let mut args = vec![
        "sessions", "list", "--group", GROUP, "--agent", member, "--limit", "100000",
    ];
    args.extend(all.then_some("--all"));
    site.run_list(&args).as_array().map_or(0, Vec::len)
}

fn summarize_pgbench(output: &str) -> String {
    let wanted = [
        "number of transactions actually",
        "number of failed",
        "tps =",
        "latency average",
    ];
    let lines = output
        .lines()
        .filter(|line| wanted.iter().any(|start| line.starts_with(start)));
    lines.collect::<Vec<_>>().join("; ")
}
