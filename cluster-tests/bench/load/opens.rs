//! Session setup load: each session connects, makes one round trip, and closes.

use std::{
    cell::Cell,
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use warren_testkit::load::Latencies;

use super::open_and_echo;

/// Opens sessions until `max_sessions` or `duration` is reached. Sessions in progress are completed
/// and counted.
pub(super) async fn run(
    address: SocketAddr,
    concurrency: usize,
    max_sessions: usize,
    duration: Duration,
) -> io::Result<Value> {
    let start = Instant::now();
    let remaining = Cell::new(max_sessions);
    let worker = || async {
        let mut latencies = Vec::new();
        while remaining.get() > 0 && start.elapsed() < duration {
            remaining.set(remaining.get() - 1);
            let opened_at = Instant::now();
            drop(open_and_echo(address).await?);
            latencies.push(opened_at.elapsed());
        }
        Ok::<_, io::Error>(latencies)
    };
    let latencies = try_join_all((0..concurrency).map(|_| worker())).await?;
    let seconds = start.elapsed().as_secs_f64();
    let latencies = Latencies::from_iter(latencies.concat());
    Ok(json!({"per_s": latencies.count() as f64 / seconds, "times": latencies.to_json()}))
}
