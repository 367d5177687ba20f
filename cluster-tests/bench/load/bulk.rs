//! Throughput load: concurrent bulk transfers that start at the same time.

use std::{
    io,
    net::SocketAddr,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};

use super::{Direction, IO_TIMEOUT, open_session};
use crate::wire::{GO, SessionRequest, invalid_data, receive_blocks, send_blocks};

/// Open sessions that have not moved data yet.
pub(super) struct BulkStreams {
    sockets: Vec<TcpStream>,
    direction: Direction,
    duration: Duration,
    rate: u64,
}

impl BulkStreams {
    /// Opens `count` sessions that will each send for `duration`. `rate` limits each stream, in
    /// bytes per second (0 is unlimited).
    pub(super) async fn open(
        address: SocketAddr,
        count: usize,
        direction: Direction,
        duration: Duration,
        rate: u64,
    ) -> io::Result<Self> {
        let request = match direction {
            Direction::Up => SessionRequest::Upload,
            Direction::Down => SessionRequest::Download {
                millis: duration.as_millis() as u32,
                rate,
            },
        };
        let mut sockets = Vec::with_capacity(count);
        for _ in 0..count {
            sockets.push(open_session(address, request).await?);
        }
        Ok(Self {
            sockets,
            direction,
            duration,
            rate,
        })
    }

    /// Runs all transfers and reports the bytes received and the time until the slowest stream
    /// finished.
    pub(super) async fn run(self) -> io::Result<Value> {
        let Self {
            sockets,
            direction,
            duration,
            rate,
        } = self;
        let start = Instant::now();
        let mut tasks = JoinSet::new();
        for socket in sockets {
            tasks.spawn(async move {
                let transferred = timeout(
                    duration + IO_TIMEOUT,
                    run_stream(socket, direction, duration, rate),
                )
                .await;
                let timed_out =
                    || io::Error::new(io::ErrorKind::TimedOut, "a bulk stream timed out");
                Ok::<_, io::Error>((transferred.map_err(|_| timed_out())??, start.elapsed()))
            });
        }
        let mut bytes = 0;
        let mut seconds = 0_f64;
        let mut min_bytes = u64::MAX;
        while let Some(joined) = tasks.join_next().await {
            let (transferred, elapsed) = joined.map_err(io::Error::other)??;
            bytes += transferred;
            min_bytes = min_bytes.min(transferred);
            seconds = seconds.max(elapsed.as_secs_f64());
        }
        Ok(json!({
            "bytes": bytes,
            "seconds": seconds,
            "mb_s": bytes as f64 / 1e6 / seconds,
            "least_stream_bytes": min_bytes,
        }))
    }
}

/// Runs one transfer and returns the number of bytes that the receiver counted.
async fn run_stream(
    mut socket: TcpStream,
    direction: Direction,
    duration: Duration,
    rate: u64,
) -> io::Result<u64> {
    match direction {
        Direction::Up => {
            let sent = send_blocks(&mut socket, duration, rate).await?;
            let received = socket.read_u64().await?;
            if received == sent {
                Ok(received)
            } else {
                Err(invalid_data(format!(
                    "the target received {received} of {sent} bytes"
                )))
            }
        }
        Direction::Down => {
            socket.write_u8(GO).await?;
            receive_blocks(&mut socket).await
        }
    }
}
