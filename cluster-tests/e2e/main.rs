//! End-to-end tests and benchmarks with real servers and clients.
//!
//! They cover PostgreSQL under pgbench while agents are killed, nginx under wrk, SFTP, idle memory, leases,
//! failover times, network faults under load, `warren connect`, and the dashboards and alerts.
//!
//! Requires Debian's postgresql, nginx, wrk and openssh-server. `black_hole` and `ways` also need root,
//! iproute2 and nftables. `grafana` needs root, iproute2, nftables, postgresql, prometheus and strace.
//!
//! `cargo run --release -p warren-cluster-tests --bin e2e -- postgres nginx sftp idle leases rights edits resume black_hole slow_reader
//! ways grafana`
//!
//! `e2e fleet` measures the API and the console's pages with a thousand groups.
//!
//! `e2e faults` runs rows of the fault catalog repeatedly.

#![expect(clippy::print_stdout, reason = "figures are what it is for")]

use std::process::ExitCode;

mod server;

mod applications;
mod black_hole;
mod chaos;
mod edits;
mod faults;
mod fleet;
mod grafana;
mod herd;
mod idle;
mod leases;
mod logins;
mod nginx;
mod postgres;
mod resume;
mod rights;
mod sftp;
mod slow_reader;
mod storm;
mod ways;

const PROOFS: [(&str, fn()); 14] = [
    ("leases", leases::prove),
    ("applications", applications::prove),
    ("logins", logins::prove),
    ("rights", rights::prove),
    ("resume", resume::prove),
    ("black_hole", black_hole::prove),
    ("slow_reader", slow_reader::prove),
    ("edits", edits::prove),
    ("grafana", grafana::prove),
    ("nginx", nginx::prove),
    ("sftp", sftp::prove),
    ("idle", idle::prove),
    ("postgres", postgres::prove),
    ("ways", ways::prove),
];

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1).peekable();
    if args.next_if_eq("chaos").is_some() {
        return chaos::prove(args);
    }
    if args.next_if_eq("faults").is_some() {
        return faults::prove(args);
    }
    if args.next_if_eq("fleet").is_some() {
        return fleet::prove(args);
    }
    if args.next_if_eq(fleet::holder::COMMAND).is_some() {
        return fleet::holder::run();
    }
    if args.next_if_eq("storm").is_some() {
        return storm::prove(args);
    }
    let wanted: Vec<String> = args.collect();
    let known = |name: &String| PROOFS.iter().any(|(proof, _)| proof == name);
    if wanted.is_empty() || !wanted.iter().all(known) {
        let names: Vec<_> = PROOFS.iter().map(|(name, _)| *name).collect();
        println!(
            "usage: e2e {} | chaos --help | faults --help | fleet --help | storm --help",
            names.join(" | ")
        );
        return ExitCode::from(2);
    }
    for (name, prove) in PROOFS {
        if wanted.iter().any(|proof| proof == name) {
            println!("== {name}");
            prove();
        }
    }
    ExitCode::SUCCESS
}
