//! Open-loop latency load: sends small messages at a fixed rate without waiting for responses.
//!
//! Latency is measured from each message's scheduled send time, which avoids coordinated omission.
//! A closed-loop load would miss most of a stall.

use std::{
    io::{self, Write},
    net::{SocketAddr, TcpStream as Blocking},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime,
    sync::oneshot,
    task::JoinSet,
    time::{interval, timeout_at},
};
use warren_testkit::load::Latencies;

use super::{IO_TIMEOUT, MESSAGE_SIZE, open_session};
use crate::wire::{GO, SessionRequest, invalid_data};

/// Time for the competing load to ramp up before latencies are recorded.
pub(super) const WARM_UP: Duration = Duration::from_secs(1);
/// Delay before retrying a write when the socket buffer is full.
const RETRY_DELAY: Duration = Duration::from_micros(200);
/// The slow reader reads this many bytes ten times a second.
const SLOW_READ_SIZE: usize = 1_000;

/// Connected callers.
pub(super) struct InteractiveCallers(Vec<Blocking>);

/// When each message is due. Message `n` belongs to caller `n % callers`.
#[derive(Clone, Copy)]
struct SendSchedule {
    start: Instant,
    period: Duration,
    messages: u64,
    callers: u64,
}

impl InteractiveCallers {
    pub(super) async fn open(address: SocketAddr, count: usize) -> io::Result<Self> {
        let mut sockets = Vec::with_capacity(count);
        for _ in 0..count {
            sockets.push(
                open_session(address, SessionRequest::Echo)
                    .await?
                    .into_std()?,
            );
        }
        Ok(Self(sockets))
    }

    /// Sends a total of `rate` messages per second and returns their latencies. Fails if any
    /// message gets no response.
    pub(super) async fn run(self, rate: f64, duration: Duration) -> Result<Latencies> {
        let schedule = SendSchedule {
            start: Instant::now(),
            period: Duration::from_secs_f64(1.0 / rate),
            messages: ((WARM_UP + duration).as_secs_f64() * rate) as u64,
            callers: self.0.len() as u64,
        };
        let writers: Vec<_> = self
            .0
            .iter()
            .map(Blocking::try_clone)
            .collect::<io::Result<_>>()?;
        // Both run on separate threads, so that they do not wait for this process's bulk copies.
        let sender = run_in_thread(move || send_messages(&writers, schedule));
        let reader = run_in_thread(move || {
            let runtime = runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(collect_latencies(self.0, schedule))
        });
        let (sent, received) = tokio::join!(sender, reader);
        sent.context("the sender")?.context("sending messages")?;
        Ok(Latencies::from_iter(
            received
                .context("the reader")?
                .context("waiting for answers")?,
        ))
    }
}

impl SendSchedule {
    fn due_at(&self, message: u64) -> Instant {
        self.start + self.period.mul_f64(message as f64)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a thread of its own; the runtime's timer is a millisecond coarse"
)]
fn send_messages(sockets: &[Blocking], schedule: SendSchedule) -> io::Result<()> {
    for message in 0..schedule.messages {
        thread::sleep(
            schedule
                .due_at(message)
                .saturating_duration_since(Instant::now()),
        );
        let mut bytes = [b'm'; MESSAGE_SIZE];
        bytes[..8].copy_from_slice(&message.to_be_bytes());
        let mut socket = &sockets[(message % schedule.callers) as usize];
        let mut remaining = &bytes[..];
        while !remaining.is_empty() {
            match socket.write(remaining) {
                Ok(written) => remaining = &remaining[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    thread::sleep(RETRY_DELAY)
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

async fn collect_latencies(
    sockets: Vec<Blocking>,
    schedule: SendSchedule,
) -> io::Result<Vec<Duration>> {
    let mut callers = JoinSet::new();
    for (caller, socket) in (0..).zip(sockets) {
        callers.spawn(read_replies(TcpStream::from_std(socket)?, caller, schedule));
    }
    let mut latencies = Vec::new();
    while let Some(joined) = callers.join_next().await {
        latencies.extend(joined.map_err(io::Error::other)??);
    }
    Ok(latencies)
}

/// The latencies of one caller's messages that were due after the warm-up.
async fn read_replies(
    mut socket: TcpStream,
    caller: u64,
    schedule: SendSchedule,
) -> io::Result<Vec<Duration>> {
    let deadline = (schedule.due_at(schedule.messages) + IO_TIMEOUT).into();
    let mut latencies = Vec::new();
    let mut reply = [0; MESSAGE_SIZE];
    for message in (caller..schedule.messages).step_by(schedule.callers as usize) {
        let read = timeout_at(deadline, socket.read_exact(&mut reply)).await;
        let timed_out = || {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no answer to message {message}"),
            )
        };
        read.map_err(|_| timed_out())??;
        if reply[..8] != message.to_be_bytes() {
            return Err(invalid_data(format!("wrong response to message {message}")));
        }
        let due = schedule.due_at(message);
        if due >= schedule.start + WARM_UP {
            latencies.push(due.elapsed());
        }
    }
    Ok(latencies)
}

/// Starts an unlimited download and reads it at 10 KB/s until the process exits.
pub(super) async fn spawn_slow_reader(address: SocketAddr) -> io::Result<()> {
    let mut socket = open_session(
        address,
        SessionRequest::Download {
            millis: u32::MAX,
            rate: 0,
        },
    )
    .await?;
    socket.write_u8(GO).await?;
    tokio::spawn(async move {
        let mut ticks = interval(Duration::from_millis(100));
        let mut buffer = [0; SLOW_READ_SIZE];
        loop {
            ticks.tick().await;
            socket.read_exact(&mut buffer).await?;
        }
        #[expect(unreachable_code, reason = "sets the task's error type")]
        Ok::<_, io::Error>(())
    });
    Ok(())
}

async fn run_in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let (result_tx, result_rx) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(result_tx.send(work())))?;
    result_rx
        .await
        .map_err(|_| anyhow!("a thread of the load has panicked"))
}
