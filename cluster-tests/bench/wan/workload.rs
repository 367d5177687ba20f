//! The measurements of the WAN benchmark.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use warren_testkit::{
    faults::netns::Wan,
    load::Latencies,
    poll_until,
    wait::{sleep, sleep_until},
};

use super::{
    setup::CallerPath,
    traffic::{Transfer, open_echo, time_answer, time_requests},
};
use crate::load::Direction;

/// The number of bulk streams beside small requests or a competing flow.
const BACKGROUND_STREAMS: usize = 4;
/// Half of these sessions open before the bulk streams, and half after.
const ECHO_SESSIONS: usize = 4;
/// The number of answers after a tunnel's first, and the silence before each.
const ANSWERS: u32 = 20;
const SILENCE: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Workload {
    /// Time for 1 MB after a silence. Runs only in the first round, and takes seven minutes
    Answers,
    /// Latency of small requests beside four bulk streams
    Busy,
    /// Throughput of one stream
    Bulk1,
    /// Throughput of 16 streams
    Bulk16,
    /// Throughput of one direct CUBIC flow beside four bulk streams
    Share,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MeasurementWindow {
    pub(super) warm_up: Duration,
    pub(super) length: Duration,
}

/// One measured value. The name includes its unit.
#[derive(Debug)]
pub(super) struct Figure {
    pub(super) name: String,
    pub(super) value: f64,
}

impl Workload {
    pub(super) fn measure(
        self,
        path: &CallerPath,
        direction: Direction,
        window: MeasurementWindow,
    ) -> Vec<Figure> {
        wait_until_idle(path.wan);
        let transfer = |address, streams| path.target.start_transfer(address, streams, direction);
        let values = path.as_caller(|| match self {
            Self::Answers => measure_answers(path, direction),
            Self::Bulk1 => vec![(
                "1 stream, MB/s",
                window.rates([&transfer(path.address, 1)])[0],
            )],
            Self::Bulk16 => vec![(
                "16 streams, MB/s",
                window.rates([&transfer(path.address, 16)])[0],
            )],
            Self::Share => {
                let bulk = transfer(path.address, BACKGROUND_STREAMS);
                let [bulk, competitor] = window.rates([&bulk, &transfer(path.target.address, 1)]);
                vec![
                    ("competing flow, MB/s", competitor),
                    (
                        "competing flow, % of traffic",
                        100.0 * competitor / (bulk + competitor),
                    ),
                ]
            }
            Self::Busy => measure_busy(path, direction, window),
        });
        let way = if direction == Direction::Up {
            "up"
        } else {
            "down"
        };
        values
            .into_iter()
            .map(|(name, value)| Figure {
                name: format!("{way}: {name}"),
                value,
            })
            .collect()
    }
}

fn measure_answers(path: &CallerPath, direction: Direction) -> Vec<(&'static str, f64)> {
    let time_ms = |number: u32| {
        // The answers start at different times between two pings.
        sleep(SILENCE + Duration::from_secs(2) * number / ANSWERS);
        time_answer(path.address, direction).as_secs_f64() * 1e3
    };
    let first = time_ms(0);
    let later = Vec::from_iter((1..=ANSWERS).map(time_ms));

    vec![
        ("first 1 MB, ms", first),
        (
            "1 MB after silence, mean ms",
            later.iter().sum::<f64>() / f64::from(ANSWERS),
        ),
        (
            "1 MB after silence, slowest ms",
            later.into_iter().fold(0.0, f64::max),
        ),
    ]
}

fn measure_busy(
    path: &CallerPath,
    direction: Direction,
    window: MeasurementWindow,
) -> Vec<(&'static str, f64)> {
    let open_half = || (0..ECHO_SESSIONS / 2).map(|_| open_echo(path.address));
    let mut sessions: Vec<_> = open_half().collect();
    let bulk = path
        .target
        .start_transfer(path.address, BACKGROUND_STREAMS, direction);
    sleep(window.warm_up);
    sessions.extend(open_half());
    let start = Instant::now();
    // Staggered, so that the sessions sample the queue at different times.
    let timers: Vec<_> = (0..)
        .zip(sessions)
        .map(|(index, socket)| {
            time_requests(
                socket,
                start + Duration::from_millis(25) * index,
                start + window.length,
            )
        })
        .collect();
    let [rate] = MeasurementWindow {
        warm_up: Duration::ZERO,
        ..window
    }
    .rates([&bulk]);
    let latencies = Latencies::from_iter(
        timers
            .into_iter()
            .flat_map(|timer| timer.join().expect("a request failed")),
    );
    vec![
        (
            "request beside 4 streams, p50 ms",
            latencies.quantile_ms(0.5),
        ),
        (
            "request beside 4 streams, p99 ms",
            latencies.quantile_ms(0.99),
        ),
        ("4 streams, MB/s", rate),
    ]
}

impl MeasurementWindow {
    /// Waits until the window has passed, and returns each transfer's rate during it, in MB/s.
    fn rates<const N: usize>(self, transfers: [&Transfer; N]) -> [f64; N] {
        sleep(self.warm_up);
        let start = Instant::now();
        let before = transfers.map(Transfer::received_bytes);
        sleep_until(start + self.length);
        let seconds = start.elapsed().as_secs_f64();
        std::array::from_fn(|index| {
            (transfers[index].received_bytes() - before[index]) as f64 / 1e6 / seconds
        })
    }
}

/// Waits until the data of the previous measurement has left the link.
fn wait_until_idle(wan: &Wan) {
    const INTERVAL: Duration = Duration::from_millis(500);
    /// Allows for heartbeats and health checks.
    const MAX_IDLE_BYTES: u64 = 10_000;
    let idle = poll_until(Duration::from_secs(30), || {
        let before = wan.delivered_bytes();
        sleep(INTERVAL);
        (wan.delivered_bytes() - before <= MAX_IDLE_BYTES).then_some(())
    });
    if idle.is_none() {
        eprintln!("the link is still busy 30 s after the previous measurement");
    }
}
