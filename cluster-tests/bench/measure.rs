//! One function per metric group. Each runs its loads and extracts the group's values from their
//! output.

use std::{
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, Value, json};
use warren_testkit::{usage, wait::sleep};

use crate::{
    child::{LoadProcess, run_load},
    peers::{BenchEnv, RunningPeer},
    plan::FAR_LINK,
    servers::{CHUNK_SIZE, SMALL_BODY_SIZE},
};

/// Timeout for a whole load. Longer than the timeout of any single step in it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for opening thousands of sessions and probing each of them again.
const IDLE_LOAD_TIMEOUT: Duration = Duration::from_secs(300);
const BUSY_STREAMS: usize = 4;
/// Interactive messages per second while bulk streams are running.
const BUSY_RATE: f64 = 500.0;
const PACED_RATE: u64 = 100_000_000;
/// Fraction of its target rate that a paced bulk load must reach for the latency result to be
/// valid.
const MIN_PACED_FRACTION: f64 = 0.9;
const CALLERS: usize = 100;
/// Total messages per second across the `CALLERS` callers.
const CALLERS_RATE: f64 = 2_000.0;
const OPEN_CONCURRENCY: usize = 32;
const SINGLE_OPENS: usize = 20;
/// File descriptors reserved for a peer's uses other than sessions.
const RESERVED_FDS: u64 = 2_000;
/// File descriptors per session on one side of a peer that does not multiplex.
const FDS_PER_SESSION: u64 = 2;

/// A running peer with its environment and the load sizes to measure it with.
pub(crate) struct Testbed<'a> {
    pub(crate) peer: &'a RunningPeer,
    pub(crate) env: &'a BenchEnv,
    pub(crate) scale: &'a LoadScale,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadScale {
    pub(crate) bulk_seconds: f64,
    pub(crate) request_seconds: f64,
    pub(crate) interactive_seconds: f64,
    pub(crate) open_seconds: f64,
    pub(crate) opens: usize,
    pub(crate) idle_sessions: usize,
    /// The pause between the last round trip and reading the memory usage.
    pub(crate) idle_settle: Duration,
}

/// The result of one measurement: a value for each metric of the group, in order, and the raw load
/// output.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) values: Vec<f64>,
    pub(crate) detail: Value,
}

impl LoadScale {
    /// Load sizes for published results.
    pub(crate) fn full() -> Self {
        Self {
            bulk_seconds: 2.5,
            request_seconds: 2.5,
            interactive_seconds: 4.0,
            open_seconds: 5.0,
            opens: 5_000,
            idle_sessions: cap_sessions_to_fd_limit(9_000),
            idle_settle: Duration::from_secs(2),
        }
    }

    /// Smaller loads for a rough result.
    pub(crate) fn quick() -> Self {
        Self {
            bulk_seconds: 1.0,
            request_seconds: 1.0,
            interactive_seconds: 1.5,
            open_seconds: 2.0,
            opens: 1_500,
            idle_sessions: cap_sessions_to_fd_limit(2_000),
            idle_settle: Duration::from_secs(1),
        }
    }

    pub(crate) fn to_json(self) -> Value {
        json!({
            "bulk_seconds": self.bulk_seconds,
            "request_seconds": self.request_seconds,
            "interactive_seconds": self.interactive_seconds,
            "opens": self.opens,
            "idle_sessions": self.idle_sessions,
        })
    }
}

/// Caps `requested` at the number of sessions that any peer can hold within the file descriptor
/// limit.
fn cap_sessions_to_fd_limit(requested: usize) -> usize {
    let fds = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let max_sessions = fds.saturating_sub(RESERVED_FDS) / FDS_PER_SESSION;
    requested
        .min(usize::try_from(max_sessions).unwrap_or(requested))
        .max(100)
}

pub(crate) fn single_stream_throughput(testbed: &Testbed<'_>) -> Result<Sample> {
    let mut cpu_seconds = 0.0;
    let mut gigabytes = 0.0;
    let mut run = |direction| -> Result<Value> {
        let before = testbed.cpu_seconds();
        let bulk = testbed.run_bulk(direction, 1)?;
        cpu_seconds += testbed.cpu_seconds() - before;
        gigabytes += number_at(&bulk, "/bytes")? / 1e9;
        Ok(bulk)
    };
    let up = run("up")?;
    let down = run("down")?;
    let values = vec![
        number_at(&up, "/mb_s")?,
        number_at(&down, "/mb_s")?,
        cpu_seconds / gigabytes,
    ];
    Ok(Sample {
        values,
        detail: json!({"up": up, "down": down, "cpu_s": cpu_seconds}),
    })
}

pub(crate) fn multi_stream_throughput(testbed: &Testbed<'_>) -> Result<Sample> {
    let up = testbed.run_bulk("up", 16)?;
    let down = testbed.run_bulk("down", 16)?;
    let values = vec![number_at(&up, "/mb_s")?, number_at(&down, "/mb_s")?];
    Ok(Sample {
        values,
        detail: json!({"up": up, "down": down}),
    })
}

pub(crate) fn download_throughput(testbed: &Testbed<'_>) -> Result<Sample> {
    let server = testbed.env.server.as_ref().context("no real server runs")?;
    let chunks = 16 * (2.0 * testbed.scale.bulk_seconds) as usize;
    let gigabytes = (chunks * CHUNK_SIZE) as f64 / 1e9;
    let fetch = |clients| -> Result<_> {
        let before = testbed.cpu_seconds();
        let started_at = Instant::now();
        server.fetch(
            testbed.peer.listen_addr,
            &testbed.peer.password,
            clients,
            chunks / clients,
        )?;
        Ok((
            gigabytes * 1e3 / started_at.elapsed().as_secs_f64(),
            (testbed.cpu_seconds() - before) / gigabytes,
        ))
    };
    let (one, cpu) = fetch(1)?;
    let (many, _) = fetch(16)?;
    Ok(Sample {
        values: vec![one, many, cpu],
        detail: json!({"gigabytes": gigabytes}),
    })
}

pub(crate) fn small_requests(testbed: &Testbed<'_>) -> Result<Sample> {
    let count = (10_000.0 * testbed.scale.request_seconds) as usize;
    let run = |path: &str| -> Result<f64> {
        let started_at = Instant::now();
        let output = Command::new("timeout")
            .args(["60", "h2load", "--h1", "-c16", &format!("-n{count}"), "-H"])
            .arg(format!("Authorization: Bearer {}", testbed.peer.password))
            .arg(format!("https://{}/{path}", testbed.peer.listen_addr))
            .output()?;
        let report = String::from_utf8_lossy(&output.stdout);
        let is_complete = report.contains(&format!("({}) data", count * SMALL_BODY_SIZE));
        ensure!(is_complete, "h2load failed ({}): {report}", output.status);
        Ok(count as f64 / started_at.elapsed().as_secs_f64())
    };
    Ok(Sample {
        values: vec![run("small")?, run("chunked")?],
        detail: json!({"requests": count}),
    })
}

pub(crate) fn single_session_round_trips(testbed: &Testbed<'_>) -> Result<Sample> {
    let detail = testbed.run_load("round-trips", &[&1, &testbed.scale.request_seconds])?;
    Ok(Sample {
        values: vec![number_at(&detail, "/per_s")?],
        detail,
    })
}

pub(crate) fn concurrent_round_trips(testbed: &Testbed<'_>) -> Result<Sample> {
    let detail = testbed.run_load("round-trips", &[&64, &testbed.scale.request_seconds])?;
    Ok(Sample {
        values: vec![number_at(&detail, "/per_s")?, p99_ms(&detail)?],
        detail,
    })
}

pub(crate) fn opens(testbed: &Testbed<'_>) -> Result<Sample> {
    let detail = testbed.run_load(
        "opens",
        &[
            &OPEN_CONCURRENCY,
            &testbed.scale.opens,
            &testbed.scale.open_seconds,
        ],
    )?;
    Ok(Sample {
        values: vec![number_at(&detail, "/per_s")?, p99_ms(&detail)?],
        detail,
    })
}

pub(crate) fn latency_under_bulk_load(testbed: &Testbed<'_>) -> Result<Sample> {
    let run = |direction: &str| {
        testbed.run_load(
            "interactive",
            &[
                &1,
                &BUSY_RATE,
                &testbed.scale.interactive_seconds,
                &"--bulk",
                &BUSY_STREAMS,
                &"--way",
                &direction,
            ],
        )
    };
    let up = run("up")?;
    let down = run("down")?;
    Ok(Sample {
        values: vec![p99_ms(&up)?, p99_ms(&down)?],
        detail: json!({"up": up, "down": down}),
    })
}

pub(crate) fn latency_under_paced_load(testbed: &Testbed<'_>) -> Result<Sample> {
    let seconds = testbed.scale.interactive_seconds;
    let paced: [&dyn ToString; 7] = [
        &1,
        &BUSY_RATE,
        &seconds,
        &"--bulk",
        &BUSY_STREAMS,
        &"--bulk-rate",
        &PACED_RATE,
    ];
    let detail = testbed.run_load("interactive", &paced)?;
    let achieved_mb_s = number_at(&detail, "/bulk/mb_s")?;
    let target_mb_s = PACED_RATE as f64 / 1e6;
    ensure!(
        achieved_mb_s >= MIN_PACED_FRACTION * target_mb_s,
        "bulk load reached only {achieved_mb_s:.0} of {target_mb_s} MB/s"
    );
    Ok(Sample {
        values: vec![p99_ms(&detail)?],
        detail,
    })
}

pub(crate) fn latency_with_slow_reader(testbed: &Testbed<'_>) -> Result<Sample> {
    let seconds = testbed.scale.interactive_seconds;
    let without = testbed.run_load("interactive", &[&CALLERS, &CALLERS_RATE, &seconds])?;
    let with = testbed.run_load(
        "interactive",
        &[&CALLERS, &CALLERS_RATE, &seconds, &"--slow-reader"],
    )?;
    let baseline = p99_ms(&without)?;
    let contended = p99_ms(&with)?;
    let values = vec![baseline, contended, contended / baseline];
    Ok(Sample {
        values,
        detail: json!({"without": without, "with": with}),
    })
}

pub(crate) fn idle_session_memory(testbed: &Testbed<'_>) -> Result<Sample> {
    let sessions = testbed.scale.idle_sessions;
    let resident = || [&testbed.peer.server, &testbed.peer.client].map(|pids| resident_kib(pids));
    let before = resident();
    let args = testbed.load_args("idle", &[&sessions]);
    let mut load = LoadProcess::start(&args, IDLE_LOAD_TIMEOUT)?;
    load.wait_until_open()?;
    sleep(testbed.scale.idle_settle);
    let held = resident();
    load.release()?;
    let detail = load.wait_for_result()?;
    ensure!(
        number_at(&detail, "/answered")? == sessions as f64,
        "sessions were lost while idle: {detail}"
    );

    let kib_per_session = |side: usize| (held[side] - before[side]) / sessions as f64;
    let detail = json!({"load": detail, "before_kib": before, "held_kib": held});
    Ok(Sample {
        values: vec![
            kib_per_session(0) + kib_per_session(1),
            kib_per_session(0),
            kib_per_session(1),
        ],
        detail,
    })
}

pub(crate) fn high_latency_link(testbed: &Testbed<'_>) -> Result<Sample> {
    let up = testbed.run_bulk("up", 1)?;
    let down = testbed.run_bulk("down", 1)?;
    let many = testbed.run_load(
        "opens",
        &[
            &OPEN_CONCURRENCY,
            &testbed.scale.opens,
            &testbed.scale.open_seconds,
        ],
    )?;
    let single = testbed.run_load("opens", &[&1, &SINGLE_OPENS, &testbed.scale.open_seconds])?;
    let round_trips = number_at(&single, "/times/p50_ms")? / (FAR_LINK.rtt.as_secs_f64() * 1e3);
    let values = vec![
        number_at(&up, "/mb_s")?,
        number_at(&down, "/mb_s")?,
        number_at(&many, "/per_s")?,
        p99_ms(&many)?,
        round_trips,
    ];
    let detail = json!({"up": up, "down": down, "opens": many, "single_opens": single});
    Ok(Sample { values, detail })
}

impl Testbed<'_> {
    fn run_bulk(&self, direction: &str, streams: usize) -> Result<Value> {
        self.run_load("bulk", &[&direction, &streams, &self.scale.bulk_seconds])
    }

    fn run_load(&self, name: &str, extra_args: &[&dyn ToString]) -> Result<Value> {
        run_load(&self.load_args(name, extra_args), LOAD_TIMEOUT)
            .with_context(|| format!("load {name}"))
    }

    fn load_args(&self, name: &str, extra_args: &[&dyn ToString]) -> Vec<String> {
        let entry: SocketAddr = self.peer.listen_addr;
        let extra_args = extra_args.iter().map(|arg| arg.to_string());
        [name.to_owned(), entry.to_string()]
            .into_iter()
            .chain(extra_args)
            .collect()
    }

    /// Total CPU time used by both ends of the tunnel.
    fn cpu_seconds(&self) -> f64 {
        usage::cpu_seconds(&[self.peer.server.as_slice(), &self.peer.client].concat())
    }
}

/// Returns the resident memory of the processes and their descendants.
fn resident_kib(roots: &[u32]) -> f64 {
    let pids = usage::with_descendants(roots).into_iter();
    pids.map(|pid| usage::status_bytes(pid, "VmRSS:"))
        .sum::<u64>() as f64
        / 1024.0
}

fn p99_ms(load: &Value) -> Result<f64> {
    number_at(load, "/times/p99_ms")
}

fn number_at(load: &Value, pointer: &str) -> Result<f64> {
    let found = load.pointer(pointer).and_then(Value::as_f64);
    found.with_context(|| format!("no number {pointer} in {load}"))
}

/// Maps metric names to values, for per-round output.
pub(crate) fn values_by_metric(rows: &[crate::plan::Metric], values: &[f64]) -> Map<String, Value> {
    rows.iter()
        .zip(values)
        .map(|(row, value)| (row.name.trim().to_owned(), json!(value)))
        .collect()
}
