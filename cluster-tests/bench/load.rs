//! Load generators. Each opens sessions to an address, takes measurements, and prints one JSON
//! object.

mod bulk;
mod idle;
mod interactive;
mod opens;
mod round_trips;

use std::{io, net::SocketAddr, time::Duration};

use anyhow::Result;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::wire::{READY, SessionRequest, invalid_data};
use bulk::BulkStreams;
use interactive::InteractiveCallers;

/// Timeout for each connect, each response, and the end of each stream.
const IO_TIMEOUT: Duration = Duration::from_secs(15);
/// Size of an echo request and its response, in bytes.
const MESSAGE_SIZE: usize = 64;

#[derive(Subcommand, Debug)]
pub(crate) enum Load {
    /// Throughput of streams that start together
    Bulk(Bulk),
    /// Request/response, with one request in flight per session
    RoundTrips(RoundTrips),
    /// Sessions that are opened, used for one round trip and closed
    Opens(Opens),
    /// Small messages at a fixed rate, optionally competing with bulk streams or a slow reader
    Interactive(Interactive),
    /// Idle sessions, held open until a line arrives on stdin
    Idle(Idle),
}

#[derive(Args, Debug)]
pub(crate) struct Bulk {
    address: SocketAddr,
    way: Direction,
    streams: usize,
    seconds: f64,
}

#[derive(Args, Debug)]
pub(crate) struct RoundTrips {
    address: SocketAddr,
    sessions: usize,
    seconds: f64,
}

#[derive(Args, Debug)]
pub(crate) struct Opens {
    address: SocketAddr,
    at_once: usize,
    count_max: usize,
    seconds: f64,
}

#[derive(Args, Debug)]
pub(crate) struct Interactive {
    address: SocketAddr,
    callers: usize,
    /// Total messages per second across all callers
    rate: f64,
    seconds: f64,
    /// Number of competing bulk streams
    #[arg(long, default_value_t = 0)]
    bulk: usize,
    /// Direction of the bulk streams
    #[arg(long, default_value = "up")]
    way: Direction,
    /// Total bytes per second across all bulk streams; 0 is unlimited
    #[arg(long, default_value_t = 0)]
    bulk_rate: u64,
    /// Add a caller that reads an unlimited download at 10 KB/s
    #[arg(long)]
    slow_reader: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Idle {
    address: SocketAddr,
    sessions: usize,
}

/// Direction of a bulk transfer. `Up` is from the caller to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Direction {
    Up,
    Down,
}

pub(crate) async fn run(load: Load) -> Result<Value> {
    let seconds = Duration::from_secs_f64;
    match load {
        Load::Bulk(load) => {
            let streams = BulkStreams::open(
                load.address,
                load.streams,
                load.way,
                seconds(load.seconds),
                0,
            )
            .await?;
            Ok(streams.run().await?)
        }
        Load::RoundTrips(load) => {
            Ok(round_trips::run(load.address, load.sessions, seconds(load.seconds)).await?)
        }
        Load::Opens(load) => Ok(opens::run(
            load.address,
            load.at_once,
            load.count_max,
            seconds(load.seconds),
        )
        .await?),
        Load::Interactive(load) => run_interactive(load).await,
        Load::Idle(load) => idle::run(load.address, load.sessions).await,
    }
}

async fn run_interactive(load: Interactive) -> Result<Value> {
    let duration = Duration::from_secs_f64(load.seconds);
    // The callers connect first, so that their opens do not wait behind the bulk data.
    let callers = InteractiveCallers::open(load.address, load.callers).await?;
    if load.slow_reader {
        interactive::spawn_slow_reader(load.address).await?;
    }
    if load.bulk == 0 {
        return Ok(json!({"times": callers.run(load.rate, duration).await?.to_json()}));
    }
    let total_duration = interactive::WARM_UP + duration;
    let rate = load.bulk_rate / load.bulk as u64;
    let streams =
        BulkStreams::open(load.address, load.bulk, load.way, total_duration, rate).await?;
    let (times, bulk) = tokio::join!(callers.run(load.rate, duration), streams.run());
    Ok(json!({"times": times?.to_json(), "bulk": bulk?}))
}

/// Opens a session and sends `request`. For a bulk transfer, also waits for the target's `READY`.
async fn open_session(address: SocketAddr, request: SessionRequest) -> io::Result<TcpStream> {
    with_timeout("opening a session", async {
        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        socket.write_all(&request.encode()).await?;
        if request != SessionRequest::Echo {
            let ready = socket.read_u8().await?;
            if ready != READY {
                return Err(invalid_data(format!("expected READY, got {ready:#04x}")));
            }
        }
        Ok(socket)
    })
    .await
}

/// Opens an echo session, sends the first message right after the request, and waits for the
/// answer.
async fn open_and_echo(address: SocketAddr) -> io::Result<TcpStream> {
    with_timeout("opening an echo session", async {
        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let message = [b'o'; MESSAGE_SIZE];
        socket
            .write_all(&[SessionRequest::Echo.encode().as_slice(), &message].concat())
            .await?;
        expect_echo(&mut socket, &message).await?;
        Ok(socket)
    })
    .await
}

async fn round_trip(socket: &mut TcpStream, message: &[u8; MESSAGE_SIZE]) -> io::Result<()> {
    with_timeout("waiting for a response", async {
        socket.write_all(message).await?;
        expect_echo(socket, message).await
    })
    .await
}

async fn expect_echo(socket: &mut TcpStream, message: &[u8; MESSAGE_SIZE]) -> io::Result<()> {
    let mut reply = [0; MESSAGE_SIZE];
    socket.read_exact(&mut reply).await?;
    if reply == *message {
        Ok(())
    } else {
        Err(invalid_data("the echo does not match the request".into()))
    }
}

async fn with_timeout<T>(
    description: &str,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(IO_TIMEOUT, step).await.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("timed out after {IO_TIMEOUT:?}: {description}"),
        ))
    })
}
