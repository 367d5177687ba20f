//! `warren demo`: a gateway and three agents as separate processes on loopback.
//!
//! With `--target`, `custom_target` publishes the user's own service. Otherwise `failover` runs a
//! failover test against `sample_services`: `load` opens connections, `session_stats` counts them,
//! and `report` prints the result. Both modes use `cluster` to start the processes and `guide` to
//! print the next steps.
//!
//! Nothing here has a deadline, because a busy machine can miss any deadline. Each step waits,
//! showing progress, until it succeeds, gets a definite error, or a child process exits.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use futures_util::{StreamExt, stream::FuturesUnordered};
use serde::Serialize;
use tempfile::TempDir;
use tokio::time::sleep;
use warren_core::net::destination::Target;
use warren_terminal::{
    output::{print, print_stderr},
    signals::ShutdownSignals,
};

mod cluster;
mod custom_target;
mod failover;
mod guide;
mod load;
mod process;
mod progress;
mod report;
mod sample_clients;
mod sample_services;
mod session_stats;
mod stay_prompt;

use cluster::{DemoCluster, DemoEndpoint, GATEWAY};
use guide::DemoGuide;
use process::ChildProcesses;
use progress::ProgressOutput;
use sample_services::SampleServices;

/// How long an agent that the user killed stays down: long enough to see it in the console.
const RESTART_DELAY: Duration = Duration::from_secs(15);

/// Run a gateway and three agents on this machine.
///
/// Without --target, the demo opens connections to two sample services, kills the busiest agent,
/// and reports the impact on clients. It then exits, with code 1 if a connection failed. On a
/// terminal, it first offers to keep running.
///
/// With --target, it publishes your own service instead, sends it no test data, and runs until you
/// press Ctrl-C. On exit, the demo stops its processes and deletes its temporary files.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Publish your own TCP service (such as localhost:5432) instead of running the failover test
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_target)]
    target: Option<Target>,
    /// Print the result to stdout as one line of JSON and send all other output to stderr
    #[arg(long)]
    json: bool,
    /// Exit after the failover test without offering to keep running. With --target, check that the
    /// target is reachable and exit
    #[arg(long)]
    once: bool,
    /// Keep running after the failover test until you press Ctrl-C
    #[arg(long, conflicts_with = "once")]
    keep_running: bool,
    /// Number of connections to open before killing an agent
    #[arg(
        long,
        value_name = "N",
        default_value_t = 600,
        value_parser = clap::value_parser!(u32).range(30..=5_000),
        conflicts_with = "target"
    )]
    sessions: u32,
    /// Run only the sample web server, on this address. The warren-demo Helm chart uses it as a
    /// target
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["target", "json", "once", "keep_running"])]
    sample_server: Option<SocketAddr>,
}

/// The `--json` output. The usage guide is omitted unless the demo keeps running.
#[derive(Serialize)]
struct DemoOutput<'a, R> {
    #[serde(flatten)]
    report: R,
    #[serde(flatten)]
    guide: Option<&'a DemoGuide>,
}

pub async fn run(args: DemoArgs) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::listen()?;
    if let Some(address) = args.sample_server {
        let listener = warren_net::listen::bind(address)
            .with_context(|| format!("failed to listen on {address}"))?;
        signals
            .drain
            .run_until_cancelled(sample_services::serve_web(listener))
            .await;
        return Ok(());
    }

    let directory = create_private_temp_dir().context("failed to create a temporary directory")?;
    let processes = ChildProcesses::new(directory.path());
    let display = ProgressOutput::new(args.json);
    let mut is_ready = false;

    let finished = tokio::select! {
        biased;
        () = signals.drain.cancelled() => None,
        // SIGHUP: the terminal was closed.
        Some(()) = signals.reload.recv() => None,
        result = run_demo(&args, &processes, &display, &mut is_ready) => Some(result),
        never = display.report_slow_steps() => match never {},
    };

    display.end_step();
    processes.kill_all().await;
    if let Err(error) = directory.close() {
        print_stderr(format_args!(
            "warning: failed to delete the temporary directory: {error}"
        ));
    }

    match finished {
        Some(result) => result,
        None if is_ready => Ok(()),
        None => Err(anyhow!("interrupted")),
    }
}

/// Starts the cluster, runs the demo and then supervises the agents. Sets `is_ready` once the demo
/// has a result, after which Ctrl-C is the normal way to stop it.
async fn run_demo(
    args: &DemoArgs,
    processes: &ChildProcesses,
    display: &ProgressOutput,
    is_ready: &mut bool,
) -> anyhow::Result<()> {
    let running = tokio::select! {
    result = run_to_result(args, processes, display, is_ready) => result?,
        exited = processes.next_exit() => bail!("{}", exited?),
    };
    let Some((demo, _samples)) = running else {
        return Ok(());
    };

    match restart_killed_agents(&demo).await? {}
}

/// Runs the demo and prints its result. Returns what is to keep running, if anything.
async fn run_to_result<'a>(
    args: &DemoArgs,
    processes: &'a ChildProcesses,
    display: &'a ProgressOutput,
    is_ready: &mut bool,
) -> anyhow::Result<Option<(DemoCluster<'a>, Option<SampleServices>)>> {
    let demo = DemoCluster::start(processes, display).await?;

    if let Some(target) = &args.target {
        let keeps_running = !args.once;
        let (endpoint, report) = custom_target::publish(&demo, target).await?;
        print_result(args, &demo, keeps_running.then(|| vec![endpoint]), report)?;
        *is_ready = true;
        return Ok(keeps_running.then_some((demo, None)));
    }

    let samples = SampleServices::start().await?;
    let (endpoints, report) = failover::run(&demo, &samples, args.sessions).await?;
    display.print_lines(&report.summary());
    let has_passed =
        report.sessions.failed_open == 0 && report.sessions.unexpected_failures.is_empty();
    *is_ready = has_passed;

    let may_ask = !args.once && !args.json;
    let keeps_running =
        args.keep_running || (may_ask && stay_prompt::ask_to_keep_running(display).await);
    print_result(args, &demo, keeps_running.then_some(endpoints), report)?;
    ensure!(
        keeps_running || has_passed,
        "connections failed during the failover test"
    );

    *is_ready = true;
    Ok(keeps_running.then_some((demo, Some(samples))))
}

/// Prints the JSON result if it was requested. `endpoints` is set if the demo keeps running, and
/// adds the guide.
fn print_result(
    args: &DemoArgs,
    demo: &DemoCluster<'_>,
    endpoints: Option<Vec<DemoEndpoint>>,
    report: impl Serialize,
) -> anyhow::Result<()> {
    demo.display.end_step();
    let guide = endpoints
        .map(|endpoints| DemoGuide::create(demo, endpoints))
        .transpose()?;
    if let Some(guide) = &guide {
        demo.display.print_lines(&guide.lines(args.target.as_ref()));
    }
    if args.json {
        let output = DemoOutput {
            report,
            guide: guide.as_ref(),
        };
        print(&serde_json::to_string(&output).context("failed to encode the result as JSON")?)?;
    }
    Ok(())
}

/// Restarts the agents that the user kills. Fails if the gateway exits.
async fn restart_killed_agents(demo: &DemoCluster<'_>) -> anyhow::Result<!> {
    let mut restarts = FuturesUnordered::new();
    loop {
        tokio::select! {
            exited = demo.processes.next_exit() => {
                let exited = exited?;
                if exited.name == GATEWAY {
                    bail!("{exited}");
                }
                if !exited.was_stopped_on_request() {
                    // For example, the user revoked it. A restart would fail the same way.
                    demo.display.print_event(&exited.to_string());
                    continue;
                }

                let name = exited.name;
                let seconds = RESTART_DELAY.as_secs();
                demo.display.print_event(&format!("{name} stopped; restarting it in {seconds} seconds"));
                restarts.push(async move {
                    sleep(RESTART_DELAY).await;
                    name
                });
            }
            Some(name) = restarts.next() => {
                let kill = process::kill_command(demo.restart_agent(&name)?);
                demo.display.print_event(&format!("Restarted {name}; to kill it again, run: {kill}"));
            }
        }
    }
}

/// Creates the demo's temporary directory. It holds tokens and private keys, so only its owner can
/// read it.
fn create_private_temp_dir() -> std::io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix("warren-demo-").tempdir()
}

fn parse_target(text: &str) -> Result<Target, &'static str> {
    text.parse()
        .map_err(|_| "expected HOST:PORT, such as localhost:5432 or [::1]:8080")
}
