//! Runs many complete agents in one process, each with its own identity, Raft log, peer port and
//! tunnels. The end-to-end tests use it to measure a gateway's load when 1,000 agents reconnect at
//! once.
//!
//! Prints a JSON line whenever one of these counts changes: running agents, agents with a verified
//! tunnel, and tunnels. Exits when stdin is closed.

#![allow(clippy::disallowed_methods, reason = "one-shot command")]
#![expect(
    clippy::print_stdout,
    reason = "the example reports its counts on stdout"
)]

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{io::AsyncReadExt, sync::mpsc, task::JoinSet, time};
use tokio_util::sync::CancellationToken;
use warren_agent::Agent;
use warren_agent_config::{AgentConfig, ConfigOverrides};

const USAGE: &str = "usage: herd GATEWAY CA TOKENS DATA_DIR FIRST COUNT
  GATEWAY   https://HOST:PORT
  CA        PEM file with the gateway's CA certificate
  TOKENS    file with one registration token per line; agent N uses line N, wrapping around at the end
  DATA_DIR  parent directory for the agents' data directories
  FIRST     index of the first agent
  COUNT     number of agents to start";
const REPORT_INTERVAL: Duration = Duration::from_millis(20);
/// Up to this many agents share one worker thread. A second thread would cost more in wakeups than
/// it gains.
const MAX_AGENTS_ON_ONE_THREAD: usize = 10;

/// The same allocator as the `warren` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

struct HerdArgs {
    gateway: String,
    ca: PathBuf,
    tokens: Vec<String>,
    data_dir: PathBuf,
    first: usize,
    count: usize,
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = HerdArgs::parse()?;
    let threads = if args.count <= MAX_AGENTS_ON_ONE_THREAD {
        1
    } else {
        2
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()?;
    runtime.block_on(run(args))
}

async fn run(args: HerdArgs) -> Result<(), Box<dyn std::error::Error>> {
    let stop = CancellationToken::new();
    let (started_tx, mut started_rx) = mpsc::channel(args.count);
    let mut agents = JoinSet::new();
    for number in args.first..args.first + args.count {
        let config = args.agent_config(number)?;
        let started_tx = started_tx.clone();
        let stop = stop.clone();
        agents.spawn(async move {
            let built =
                Box::pin(stop.run_until_cancelled(Agent::build(config, Default::default()))).await;
            let Some(agent) = built
                .transpose()
                .map_err(|error| format!("agent {number}: {error}"))?
            else {
                return Ok(());
            };

            let _ = started_tx.send(agent.watch_uplink()).await;
            let (_reload, reloads) = mpsc::channel(1);
            Box::pin(agent.run(stop.clone(), stop, reloads)).await;
            Ok::<(), String>(())
        });
    }

    let mut stdin = tokio::io::stdin();
    let mut byte = [0];
    let mut ticker = time::interval(REPORT_INTERVAL);
    let mut watched = Vec::new();
    let mut last = Progress::default();
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            Some(agent) = started_rx.recv() => {
                watched.push(agent);
                continue;
            }
            Some(ended) = agents.join_next() => ended??,
            read = stdin.read(&mut byte) => if read? == 0 { break },
        }

        let mut counts = Progress {
            agents: watched.len(),
            ..Progress::default()
        };
        for agent in &watched {
            let tunnels = agent.borrow().verified;
            counts.reached += usize::from(tunnels > 0);
            counts.tunnels += tunnels;
        }

        if counts != last {
            last = counts;
            println!(
                "{{\"agents\":{},\"reached\":{},\"tunnels\":{}}}",
                counts.agents, counts.reached, counts.tunnels
            );
        }
    }

    stop.cancel();
    while agents.join_next().await.is_some() {}
    Ok(())
}

/// One line of the report on standard output.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Progress {
    agents: usize,
    /// The agents that have a verified tunnel.
    reached: usize,
    tunnels: usize,
}

fn usage_error() -> io::Error {
    io::Error::other(USAGE)
}

impl HerdArgs {
    fn parse() -> io::Result<Self> {
        let args: Vec<String> = std::env::args().skip(1).collect();
        let Ok([gateway, ca, tokens, data_dir, first, count]) = <[String; 6]>::try_from(args)
        else {
            return Err(usage_error());
        };

        let tokens: Vec<String> = fs::read_to_string(tokens)?
            .lines()
            .map(String::from)
            .collect();
        let first = first.parse().map_err(|_| usage_error())?;
        let count = count.parse().map_err(|_| usage_error())?;
        if tokens.is_empty() {
            return Err(usage_error());
        }

        Ok(Self {
            gateway,
            ca: ca.into(),
            tokens,
            data_dir: data_dir.into(),
            first,
            count,
        })
    }

    fn agent_config(&self, number: usize) -> Result<AgentConfig, Box<dyn std::error::Error>> {
        let name = format!("agent-{number}");
        let overrides = ConfigOverrides::default().with(serde_json::json!({
            "data_dir": Path::new(&self.data_dir).join(&name),
            "gateways": [self.gateway],
            "ca": self.ca,
            "token": self.tokens[number % self.tokens.len()],
            "peer_listen": "127.0.0.1:0",
            "name": name,
            // Use slow heartbeats, or hundreds of groups would saturate the machine.
            "raft_profile": "slow-disk",
        }));
        Ok(AgentConfig::load(None, overrides)?)
    }
}
