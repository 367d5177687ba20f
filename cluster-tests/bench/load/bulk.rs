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

use super::{PATIENCE, Way, open};
use crate::wire::{GO, Request, damage, receive_blocks, send_blocks};

/// Open sessions that have not moved data yet.
pub(super) struct Streams {
    sockets: Vec<TcpStream>,
    way: Way,
    time: Duration,
    rate: u64,
}

impl Streams {
    /// Opens `count` sessions that will each send for `duration`. `rate` limits each stream, in bytes per
    /// second (0 is unlimited).
    pub(super) async fn open(
        address: SocketAddr,
        count: usize,
        way: Way,
        time: Duration,
        rate: u64,
    ) -> io::Result<Self> {
        let request = match way {
            Way::Up => Request::Take,
            Way::Down => Request::Give { millis: time.as_millis() as u32, rate },
        };
        let mut sockets = Vec::with_capacity(count);
        for _ in 0..count {
            sockets.push(open(address, request).await?);
        }
        Ok(Self { sockets, way, time, rate })
    }

    /// Runs all transfers and reports the bytes received and the time until the slowest stream finished.
    pub(super) async fn run(self) -> io::Result<Value> {
        let Self { sockets, way, time, rate } = self;
        let start = Instant::now();
        let mut tasks = JoinSet::new();
        for socket in sockets {
            tasks.spawn(async move {
                let moved = timeout(time + PATIENCE, stream(socket, way, time, rate)).await;
                let late = || io::Error::new(io::ErrorKind::TimedOut, "a bulk stream timed out");
                Ok::<_, io::Error>((moved.map_err(|_| late())??, start.elapsed()))
            });
        }
        let (mut bytes, mut seconds, mut least) = (0, 0_f64, u64::MAX);
        while let Some(ended) = tasks.join_next().await {
            let (moved, took) = ended.map_err(io::Error::other)??;
            bytes += moved;
            least = least.min(moved);
            seconds = seconds.max(took.as_secs_f64());
        }
        Ok(json!({
            "bytes": bytes,
            "seconds": seconds,
            "mb_s": bytes as f64 / 1e6 / seconds,
            "least_stream_bytes": least,
        }))
    }
}

/// Runs one transfer and returns the number of bytes that the receiver counted.
async fn stream(mut socket: TcpStream, way: Way, time: Duration, rate: u64) -> io::Result<u64> {
    match way {
        Way::Up => {
            let sent = send_blocks(&mut socket, time, rate).await?;
            let received = socket.read_u64().await?;
            if received == sent {
                Ok(received)
            } else {
                Err(damage(format!("the target received {received} of {sent} bytes")))
            }
        }
        Way::Down => {
            socket.write_u8(GO).await?;
            receive_blocks(&mut socket).await
        }
    }
}
