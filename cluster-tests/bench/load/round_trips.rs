//! Request/response load on long-lived sessions, with one request in flight per session.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{net::TcpStream, task::JoinSet};
use warren_testkit::load::Latencies;

use super::{MESSAGE_SIZE, open_session, round_trip};
use crate::wire::SessionRequest;

const WARM_UP: Duration = Duration::from_millis(300);

pub(super) async fn run(
    address: SocketAddr,
    sessions: usize,
    duration: Duration,
) -> io::Result<Value> {
    let mut sockets = Vec::with_capacity(sessions);
    for _ in 0..sessions {
        sockets.push(open_session(address, SessionRequest::Echo).await?);
    }
    let window_start = Instant::now() + WARM_UP;
    let mut tasks = JoinSet::new();
    for socket in sockets {
        tasks.spawn(measure_session(
            socket,
            window_start,
            window_start + duration,
        ));
    }
    let mut latencies = Vec::new();
    while let Some(joined) = tasks.join_next().await {
        latencies.extend(joined.map_err(io::Error::other)??);
    }
    let latencies = Latencies::from_iter(latencies);
    Ok(
        json!({"per_s": latencies.count() as f64 / duration.as_secs_f64(), "times": latencies.to_json()}),
    )
}

/// Returns the latencies of the requests that started within the measurement window.
async fn measure_session(
    mut socket: TcpStream,
    window_start: Instant,
    window_end: Instant,
) -> io::Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    loop {
        let start = Instant::now();
        if start >= window_end {
            return Ok(latencies);
        }
        round_trip(&mut socket, &[b'q'; MESSAGE_SIZE]).await?;
        if start >= window_start {
            latencies.push(start.elapsed());
        }
    }
}
