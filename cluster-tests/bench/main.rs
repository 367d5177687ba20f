//! Compares Warren with other tunnels on this machine in one run. See `bench --help`, and README.md
//! for the method.

#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::{net::SocketAddr, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::{Context, Result, bail};
use clap::{Args, Parser, Subcommand};
use tokio::{io::AsyncReadExt, runtime};

mod background_load;
mod child;
mod load;
mod measure;
mod peers;
mod plan;
mod report;
mod rounds;
mod servers;
mod target;
mod tools;
mod wan;
mod wire;

use measure::LoadScale;
use peers::PEERS;
use plan::GROUPS;
use report::BenchReport;
use rounds::{BenchRun, Contender};
use tools::ToolFinder;

/// The line that the idle load prints once all of its sessions are open.
const SESSIONS_OPEN_LINE: &str = "held";

#[derive(Parser, Debug)]
#[command(
    name = "bench",
    about = "Compare Warren with other tunnels",
    args_conflicts_with_subcommands = true
)]
struct Cli {
    #[command(flatten)]
    bench: BenchArgs,
    #[command(subcommand)]
    command: Option<BenchCommand>,
}

#[derive(Subcommand, Debug)]
enum BenchCommand {
    /// Compare Warren with direct TCP on an emulated wide-area link (needs root)
    Wan(wan::WanArgs),
    #[command(flatten)]
    Helper(HelperCommand),
}

#[derive(Args, Debug)]
struct BenchArgs {
    /// What to measure, of bulk1 bulk16 rr1 rr64 opens busy paced slow idle far http gets postgres
    /// [default: all]
    rows: Vec<String>,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Comma-separated tunnels to measure, from warren warren-before rathole chisel ssh stunnel
    /// wstunnel frp frp-nomux direct [default: all]
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    peers: Vec<String>,
    /// Directory to search for peer binaries before the PATH (repeatable)
    #[arg(long, value_name = "DIR")]
    bin_dir: Vec<PathBuf>,
    /// Do not install peers that are missing
    #[arg(long)]
    no_install: bool,
    /// Write the full results, including each round's values, to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// How long each measurement may wait and retry while other processes are using the CPUs
    #[arg(long, default_value_t = 20, value_name = "SECONDS")]
    wait_quiet: u64,
    /// Use short loads for a rough result
    #[arg(long)]
    quick: bool,
}

/// Helpers that run as separate processes, so that callers and targets share nothing with the
/// tunnel under test.
#[derive(Subcommand, Debug)]
enum HelperCommand {
    /// The target behind a tunnel
    #[command(hide = true)]
    Target,
    /// One load against an address
    #[command(hide = true)]
    Load {
        #[command(subcommand)]
        load: load::Load,
    },
}

fn main() -> ExitCode {
    warren_testkit::measure_in_real_time();
    let cli = Cli::parse();
    let result = match cli.command {
        None => bench(cli.bench),
        Some(BenchCommand::Wan(args)) => wan::run(&args),
        Some(BenchCommand::Helper(part)) => run_helper(part),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn bench(args: BenchArgs) -> Result<()> {
    // Not all peers raise the limit themselves.
    warren_testkit::raise_open_file_limit();
    let scale = if args.quick {
        LoadScale::quick()
    } else {
        LoadScale::full()
    };
    let groups = select_by_name(GROUPS.iter(), |group| group.name, &args.rows)?;
    let peers = select_by_name(PEERS.iter(), |peer| peer.name, &args.peers)?;
    let tools = ToolFinder::new(&args.bin_dir, !args.no_install)?;
    let mut contenders = Vec::new();
    let mut missing = Vec::new();
    for peer in peers {
        match (peer.find)(&tools) {
            Ok(tool) => {
                eprintln!("{}: {}", peer.name, tool.version);
                contenders.push(Contender { peer, tool });
            }
            Err(error) => {
                eprintln!("{}: missing: {error:#}", peer.name);
                missing.push((peer.name, format!("{error:#}")));
            }
        }
    }
    let run = BenchRun {
        contenders: &contenders,
        groups: &groups,
        rounds: args.rounds as usize,
        scale,
        tools: &tools,
        wait_quiet: Duration::from_secs(args.wait_quiet),
    };
    let report = BenchReport {
        results: &run.run_rounds(),
        run: &run,
        missing: &missing,
    };
    println!("{}", report.render_table());
    if let Some(path) = args.json {
        let text = serde_json::to_string_pretty(&report.to_json())?;
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

fn run_helper(part: HelperCommand) -> Result<()> {
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let print_address = |address: SocketAddr| println!("{address}");
    let result = runtime.block_on(async {
        match part {
            HelperCommand::Target => serve_until_stdin_closes(target::serve(print_address)).await,
            HelperCommand::Load { load } => {
                println!("{}", load::run(load).await?);
                Ok(())
            }
        }
    });
    // Some tasks never end, for example a slow reader's session.
    runtime.shutdown_background();
    result
}

/// Runs `serve` until stdin closes, which happens when the parent process exits.
async fn serve_until_stdin_closes(serve: impl Future<Output = std::io::Result<()>>) -> Result<()> {
    let mut byte = [0];
    let mut stdin = tokio::io::stdin();
    tokio::select! {
        ended = serve => Ok(ended?),
        _ = stdin.read(&mut byte) => Ok(()),
    }
}

/// Returns the requested items in their original order, or all items if none were requested.
fn select_by_name<T>(
    all: impl Iterator<Item = &'static T>,
    name: fn(&T) -> &'static str,
    requested: &[String],
) -> Result<Vec<&'static T>> {
    let all: Vec<_> = all.collect();
    let names: Vec<_> = all.iter().map(|item| name(item)).collect();
    if let Some(unknown) = requested
        .iter()
        .find(|requested| !names.contains(&requested.as_str()))
    {
        bail!(
            "unknown name {unknown}; expected one of: {}",
            names.join(" ")
        );
    }
    let is_selected = |item: &&T| {
        requested.is_empty() || requested.iter().any(|requested| requested == name(item))
    };
    Ok(all.into_iter().filter(is_selected).collect())
}
