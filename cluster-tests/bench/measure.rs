//! One function per metric group. Each runs its loads and extracts the group's values from their output.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, getrlimit};
use serde_json::{Map, Value, json};
use warren_testkit::hold;

use crate::{
    child::{Load, load},
    peers::{Place, Running},
    plan::FAR,
    servers::PORTION,
    usage,
};

/// Timeout for a whole load. Longer than the timeout of any single step in it.
const GRACE: Duration = Duration::from_secs(60);
/// Timeout for opening thousands of sessions and probing each of them again.
const IDLE_MAX: Duration = Duration::from_secs(300);
const BUSY_STREAMS: usize = 4;
/// Interactive messages per second while bulk streams are running.
const BUSY_RATE: f64 = 500.0;
const PACED_RATE: u64 = 100_000_000;
/// Fraction of its target rate that a paced bulk load must reach for the latency result to be valid.
const PACED_LEAST: f64 = 0.9;
const CALLERS: usize = 100;
/// Total messages per second across the `CALLERS` callers.
const CALLERS_RATE: f64 = 2_000.0;
const AT_ONCE: usize = 32;
const SINGLE_OPENS: usize = 20;
/// File descriptors reserved for a peer's uses other than sessions.
const OTHER_FDS: u64 = 2_000;
/// File descriptors per session on one side of a peer that does not multiplex.
const FDS_PER_SESSION: u64 = 2;

/// A running peer with its environment and the load sizes to measure it with.
pub(crate) struct Bed<'a> {
    pub(crate) running: &'a Running,
    pub(crate) place: &'a Place,
    pub(crate) scale: &'a Scale,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    pub(crate) bulk_seconds: f64,
    pub(crate) request_seconds: f64,
    pub(crate) interactive_seconds: f64,
    pub(crate) open_seconds: f64,
    pub(crate) opens: usize,
    pub(crate) idle_sessions: usize,
    /// The pause between the last round trip and reading the memory usage.
    pub(crate) idle_settle: Duration,
}

/// The result of one measurement: a value for each metric of the group, in order, and the raw load output.
#[derive(Debug)]
pub(crate) struct Sample {
    pub(crate) values: Vec<f64>,
    pub(crate) detail: Value,
}

impl Scale {
    /// Load sizes for published results.
    pub(crate) fn full() -> Self {
        Self {
            bulk_seconds: 2.5,
            request_seconds: 2.5,
            interactive_seconds: 4.0,
            open_seconds: 5.0,
            opens: 5_000,
            idle_sessions: sessions_max(9_000),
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
            idle_sessions: sessions_max(2_000),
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

/// Caps `requested` at the number of sessions that any peer can hold within the file descriptor limit.
fn sessions_max(wanted: usize) -> usize {
    let fds = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = fds.saturating_sub(OTHER_FDS) / FDS_PER_SESSION;
    wanted.min(usize::try_from(most).unwrap_or(wanted)).max(100)
}

pub(crate) fn bulk_one(bed: &Bed<'_>) -> Result<Sample> {
    let mut spent = 0.0;
    let mut moved = 0.0;
    let mut one = |way| -> Result<Value> {
        let before = bed.cpu_seconds();
        let bulk = bed.bulk(way, 1)?;
        spent += bed.cpu_seconds() - before;
        moved += number(&bulk, "/bytes")? / 1e9;
        Ok(bulk)
    };
    let (up, down) = (one("up")?, one("down")?);
    let values = vec![number(&up, "/mb_s")?, number(&down, "/mb_s")?, spent / moved];
    Ok(Sample { values, detail: json!({"up": up, "down": down, "cpu_s": spent}) })
}

pub(crate) fn bulk_many(bed: &Bed<'_>) -> Result<Sample> {
    let (up, down) = (bed.bulk("up", 16)?, bed.bulk("down", 16)?);
    let values = vec![number(&up, "/mb_s")?, number(&down, "/mb_s")?];
    Ok(Sample { values, detail: json!({"up": up, "down": down}) })
}

pub(crate) fn downloads(bed: &Bed<'_>) -> Result<Sample> {
    let server = bed.place.server.as_ref().context("no real server runs")?;
    let portions = 16 * (2.0 * bed.scale.bulk_seconds) as usize;
    let gigabytes = (portions * PORTION) as f64 / 1e9;
    let fetch = |clients| -> Result<_> {
        let (before, begun) = (bed.cpu_seconds(), Instant::now());
        server.fetch(bed.running.entry, &bed.running.password, clients, portions / clients)?;
        Ok((gigabytes * 1e3 / begun.elapsed().as_secs_f64(), (bed.cpu_seconds() - before) / gigabytes))
    };
    let ((one, cpu), (many, _)) = (fetch(1)?, fetch(16)?);
    Ok(Sample { values: vec![one, many, cpu], detail: json!({"gigabytes": gigabytes}) })
}

pub(crate) fn round_trips_one(bed: &Bed<'_>) -> Result<Sample> {
    let detail = bed.load("round-trips", &[&1, &bed.scale.request_seconds])?;
    Ok(Sample { values: vec![number(&detail, "/per_s")?], detail })
}

pub(crate) fn round_trips_many(bed: &Bed<'_>) -> Result<Sample> {
    let detail = bed.load("round-trips", &[&64, &bed.scale.request_seconds])?;
    Ok(Sample { values: vec![number(&detail, "/per_s")?, p99(&detail)?], detail })
}

pub(crate) fn opens(bed: &Bed<'_>) -> Result<Sample> {
    let detail = bed.load("opens", &[&AT_ONCE, &bed.scale.opens, &bed.scale.open_seconds])?;
    Ok(Sample { values: vec![number(&detail, "/per_s")?, p99(&detail)?], detail })
}

pub(crate) fn beside_bulk(bed: &Bed<'_>) -> Result<Sample> {
    let beside = |way: &str| {
        bed.load(
            "interactive",
            &[&1, &BUSY_RATE, &bed.scale.interactive_seconds, &"--bulk", &BUSY_STREAMS, &"--way", &way],
        )
    };
    let (up, down) = (beside("up")?, beside("down")?);
    Ok(Sample { values: vec![p99(&up)?, p99(&down)?], detail: json!({"up": up, "down": down}) })
}

pub(crate) fn beside_paced_bulk(bed: &Bed<'_>) -> Result<Sample> {
    let seconds = bed.scale.interactive_seconds;
    let paced: [&dyn ToString; 7] =
        [&1, &BUSY_RATE, &seconds, &"--bulk", &BUSY_STREAMS, &"--bulk-rate", &PACED_RATE];
    let detail = bed.load("interactive", &paced)?;
    let carried = number(&detail, "/bulk/mb_s")?;
    let wanted = PACED_RATE as f64 / 1e6;
    ensure!(carried >= PACED_LEAST * wanted, "bulk load reached only {carried:.0} of {wanted} MB/s");
    Ok(Sample { values: vec![p99(&detail)?], detail })
}

pub(crate) fn beside_slow_reader(bed: &Bed<'_>) -> Result<Sample> {
    let seconds = bed.scale.interactive_seconds;
    let without = bed.load("interactive", &[&CALLERS, &CALLERS_RATE, &seconds])?;
    let with = bed.load("interactive", &[&CALLERS, &CALLERS_RATE, &seconds, &"--slow-reader"])?;
    let (alone, beside) = (p99(&without)?, p99(&with)?);
    let values = vec![alone, beside, beside / alone];
    Ok(Sample { values, detail: json!({"without": without, "with": with}) })
}

pub(crate) fn idle(bed: &Bed<'_>) -> Result<Sample> {
    let sessions = bed.scale.idle_sessions;
    let resident = || [&bed.running.server, &bed.running.client].map(|pids| usage::of(pids).resident_kib);
    let before = resident();
    let args = bed.args("idle", &[&sessions]);
    let mut load = Load::start(&args, IDLE_MAX)?;
    load.held()?;
    hold("sessions idle", bed.scale.idle_settle, || true);
    let held = resident();
    load.release()?;
    let detail = load.result()?;
    ensure!(number(&detail, "/answered")? == sessions as f64, "sessions were lost while idle: {detail}");

    let each = |end: usize| (held[end] - before[end]) / sessions as f64;
    let detail = json!({"load": detail, "before_kib": before, "held_kib": held});
    Ok(Sample { values: vec![each(0) + each(1), each(0), each(1)], detail })
}

pub(crate) fn far(bed: &Bed<'_>) -> Result<Sample> {
    let (up, down) = (bed.bulk("up", 1)?, bed.bulk("down", 1)?);
    let many = bed.load("opens", &[&AT_ONCE, &bed.scale.opens, &bed.scale.open_seconds])?;
    let single = bed.load("opens", &[&1, &SINGLE_OPENS, &bed.scale.open_seconds])?;
    let round_trips = number(&single, "/times/p50_ms")? / (2.0 * FAR.as_secs_f64() * 1e3);
    let values = vec![
        number(&up, "/mb_s")?,
        number(&down, "/mb_s")?,
        number(&many, "/per_s")?,
        p99(&many)?,
        round_trips,
    ];
    let detail = json!({"up": up, "down": down, "opens": many, "single_opens": single});
    Ok(Sample { values, detail })
}

impl Bed<'_> {
    fn bulk(&self, way: &str, streams: usize) -> Result<Value> {
        self.load("bulk", &[&way, &streams, &self.scale.bulk_seconds])
    }

    fn load(&self, name: &str, more: &[&dyn ToString]) -> Result<Value> {
        load(&self.args(name, more), GRACE).with_context(|| format!("load {name}"))
    }

    fn args(&self, name: &str, more: &[&dyn ToString]) -> Vec<String> {
        let entry: SocketAddr = self.running.entry;
        let more = more.iter().map(|arg| arg.to_string());
        [name.to_owned(), entry.to_string()].into_iter().chain(more).collect()
    }

    /// Total CPU time used by both ends of the tunnel.
    fn cpu_seconds(&self) -> f64 {
        usage::of(&[self.running.server.as_slice(), &self.running.client].concat()).cpu_seconds
    }
}

fn p99(load: &Value) -> Result<f64> {
    number(load, "/times/p99_ms")
}

fn number(load: &Value, pointer: &str) -> Result<f64> {
    let found = load.pointer(pointer).and_then(Value::as_f64);
    found.with_context(|| format!("no number {pointer} in {load}"))
}

/// Maps metric names to values, for per-round output.
pub(crate) fn named(rows: &[crate::plan::Row], values: &[f64]) -> Map<String, Value> {
    rows.iter().zip(values).map(|(row, value)| (row.name.trim().to_owned(), json!(value))).collect()
}
