//! End-to-end tests and benchmarks with real servers and clients.
//!
//! They cover PostgreSQL under pgbench while agents are killed, nginx under wrk, SFTP, idle memory,
//! leases, failover times, network faults under load, `warren connect`, and the dashboards and
//! alerts.
//!
//! Requires Debian's postgresql, nginx, wrk and openssh-server. `black_hole` and `connect_vs_port`
//! also need root, iproute2 and nftables. `grafana` needs root, iproute2, nftables, postgresql,
//! prometheus and strace.
//!
//! `cargo run --release -p warren-cluster-tests -F tools --bin e2e -- postgres nginx sftp idle
//! leases authorization config_latency resume black_hole slow_reader connect_vs_port grafana`
//!
//! `e2e fleet` measures the API and the console's pages with a thousand groups.
//!
//! `e2e faults` runs rows of the fault catalog repeatedly.
//!
//! `e2e gray_failures` and `e2e ejection_soak` measure load balancing. See
//! `cluster-tests/bench/README.md`.

#![expect(clippy::print_stdout, reason = "figures are what it is for")]

use std::process::ExitCode;

mod noisy_neighbor;
mod process;

mod applications;
mod authorization;
mod black_hole;
mod chaos;
mod config_latency;
mod connect_vs_port;
mod faults;
mod fleet;
mod grafana;
mod gray_failures;
mod herd;
mod idle;
mod lease_closing;
mod leases;
mod logins;
mod nginx;
mod postgres;
mod resume;
mod sftp;
mod slow_reader;
mod thundering_herd;

const TESTS: [(&str, fn()); 16] = [
    ("leases", leases::run_benchmark),
    ("lease_closing", lease_closing::run_benchmark),
    ("noisy_neighbor", noisy_neighbor::run_benchmark),
    ("applications", applications::run_benchmark),
    ("logins", logins::run_benchmark),
    ("authorization", authorization::run_test),
    ("resume", resume::run_test),
    ("black_hole", black_hole::run_test),
    ("slow_reader", slow_reader::run_benchmark),
    ("config_latency", config_latency::run_benchmark),
    ("grafana", grafana::run_test),
    ("nginx", nginx::run_benchmark),
    ("sftp", sftp::run_test),
    ("idle", idle::run_benchmark),
    ("postgres", postgres::run_test),
    ("connect_vs_port", connect_vs_port::run_benchmark),
];

fn main() -> ExitCode {
    warren_testkit::measure_in_real_time();
    let mut args = std::env::args().skip(1).peekable();
    if args.next_if_eq("chaos").is_some() {
        return chaos::run_command(args);
    }
    if args.next_if_eq("faults").is_some() {
        return faults::run_command(args);
    }
    if args.next_if_eq("gray_failures").is_some() {
        return gray_failures::run_command(args);
    }
    if args.next_if_eq("ejection_soak").is_some() {
        return gray_failures::soak::run_command(args);
    }
    if args.next_if_eq("fleet").is_some() {
        return fleet::run_command(args);
    }
    if args.next_if_eq(fleet::holder::COMMAND).is_some() {
        return fleet::holder::run_child();
    }
    if args.next_if_eq("thundering_herd").is_some() {
        return thundering_herd::run_command(args);
    }
    let selected: Vec<String> = args.collect();
    let known = |name: &String| TESTS.iter().any(|(test, _)| test == name);
    if selected.is_empty() || !selected.iter().all(known) {
        let names: Vec<_> = TESTS.iter().map(|(name, _)| *name).collect();
        println!(
            "usage: e2e {} | chaos --help | ejection_soak --help | faults --help | fleet --help | \
             gray_failures --help | thundering_herd --help",
            names.join(" | ")
        );
        return ExitCode::from(2);
    }
    for (name, run_test) in TESTS {
        if selected.iter().any(|test| test == name) {
            println!("== {name}");
            run_test();
        }
    }
    ExitCode::SUCCESS
}
