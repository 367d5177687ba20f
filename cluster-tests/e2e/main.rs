//! Load, fault and chaos tests with real servers and clients.
//!
//! `.ci/release-check` runs each of them. `cluster-tests/README.md` says what they need.

#![expect(clippy::print_stdout, reason = "figures are what it is for")]

use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod noisy_neighbor;
mod process;

mod authorization;
mod black_hole;
mod chaos;
mod faults;
mod fleet;
mod gateway_scaling;
mod gray_failures;
mod herd;
mod idle;
mod leases;
mod postgres;
mod resume;
mod sftp;
mod slow_reader;
mod thundering_herd;

/// The exit code of a run in which everything worked, but a figure missed its goal. The run's last
/// line gives the figures, and `.ci/release-check` copies it to the record.
const MISSED_GOAL: u8 = 3;

const TESTS: [(&str, fn()); 11] = [
    ("lease_closing", leases::closing::run_benchmark),
    ("distant_store", leases::distant_store::run_benchmark),
    (
        "offline_customers",
        gateway_scaling::offline_customers::run_benchmark,
    ),
    ("noisy_neighbor", noisy_neighbor::run_benchmark),
    ("authorization", authorization::run_test),
    ("resume", resume::run_test),
    ("black_hole", black_hole::run_test),
    ("slow_reader", slow_reader::run_benchmark),
    ("sftp", sftp::run_test),
    ("idle", idle::run_benchmark),
    ("postgres", postgres::run_test),
];

/// Load, fault and chaos tests with real servers and clients
#[derive(Debug, Parser)]
#[command(
    name = "e2e",
    args_conflicts_with_subcommands = true,
    arg_required_else_help = true
)]
struct Cli {
    /// Load tests that have no options
    #[arg(value_parser = TESTS.map(|(name, _)| name))]
    tests: Vec<String>,
    #[command(subcommand)]
    command: Option<E2eCommand>,
}

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
enum E2eCommand {
    /// Inject random faults under load, and check the invariants
    Chaos(chaos::ChaosArgs),
    /// Send mixed traffic that must not get a healthy agent ejected
    EjectionSoak(gray_failures::soak::SoakArgs),
    /// Run rows of the fault catalog repeatedly, and report the worst results
    Faults(faults::FaultsArgs),
    /// Measure the API and the console with many groups, agents and sessions
    Fleet(fleet::FleetArgs),
    #[command(name = fleet::holder::COMMAND, hide = true)]
    FleetHolder,
    /// Measure the CPU time and memory of one gateway and of several, with thousands of agents
    GatewayScaling(gateway_scaling::ScalingArgs),
    /// Compare Warren with HAProxy while one of three agents is faulty
    GrayFailures(gray_failures::GrayFailureArgs),
    /// Create and release a million leases, and watch memory and the size of the store
    LeaseSoak(leases::soak::SoakArgs),
    /// Restart the gateway, so that many agents reconnect at once
    ThunderingHerd(thundering_herd::StormArgs),
}

fn main() -> ExitCode {
    warren_testkit::measure_in_real_time();
    let cli = Cli::parse();
    match cli.command {
        Some(E2eCommand::Chaos(args)) => chaos::run_command(&args),
        Some(E2eCommand::EjectionSoak(args)) => gray_failures::soak::run_command(&args),
        Some(E2eCommand::Faults(args)) => faults::run_command(&args),
        Some(E2eCommand::Fleet(args)) => fleet::run_command(&args),
        Some(E2eCommand::FleetHolder) => fleet::holder::run_child(),
        Some(E2eCommand::GatewayScaling(args)) => gateway_scaling::run_command(&args),
        Some(E2eCommand::LeaseSoak(args)) => leases::soak::run_command(&args),
        Some(E2eCommand::GrayFailures(args)) => gray_failures::run_command(&args),
        Some(E2eCommand::ThunderingHerd(args)) => thundering_herd::run_command(&args),
        None => {
            for (name, run_test) in TESTS {
                if cli.tests.iter().any(|test| test == name) {
                    println!("== {name}");
                    run_test();
                }
            }
            ExitCode::SUCCESS
        }
    }
}
