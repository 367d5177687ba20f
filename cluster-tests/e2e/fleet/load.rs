//! Generates short sessions and serves their targets, all on one thread to leave CPU for the
//! gateway.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
    runtime::{Builder, Runtime},
    time::{Instant, sleep_until, timeout},
};
use warren_testkit::load::Latencies;

/// Interval between each caller's sessions. A caller that falls behind does not catch up.
const OPEN_INTERVAL: Duration = Duration::from_millis(50);
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct SessionGenerator {
    runtime: Runtime,
    is_brief: bool,
}

impl SessionGenerator {
    /// With `is_brief`, callers and targets send the FIN in the same packet as their data.
    pub(crate) fn new(is_brief: bool) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        Self { runtime, is_brief }
    }

    /// Starts an echo server and returns its address.
    pub(crate) fn start_echo_server(&self) -> SocketAddr {
        let listener = self
            .runtime
            .block_on(TcpListener::bind("127.0.0.1:0"))
            .expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        if self.is_brief {
            coalesce_packets(&SockRef::from(&listener)).expect("the socket takes its options");
        }
        self.runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (mut from, mut to) = socket.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        address
    }

    /// Tries to open `opens` sessions per second while `work` runs. Prints and returns the rate
    /// achieved.
    pub(super) fn measure_open_rate(
        &self,
        name: &str,
        ports: &[SocketAddr],
        opens: u32,
        work: impl FnOnce(),
    ) -> f64 {
        let started = Instant::now();
        let stop = Arc::new(AtomicBool::new(false));
        let count = (OPEN_INTERVAL * opens).as_secs().max(1) as u32;
        let start = |(number, port): (u32, &SocketAddr)| {
            self.runtime.spawn(run_caller(
                *port,
                self.is_brief,
                started + OPEN_INTERVAL * number / count,
                stop.clone(),
            ))
        };
        let callers: Vec<_> = (0..count).zip(ports.iter().cycle()).map(start).collect();
        work();
        stop.store(true, Relaxed);
        let elapsed = started.elapsed();
        let all: Vec<_> = callers
            .into_iter()
            .flat_map(|caller| {
                self.runtime
                    .block_on(caller)
                    .expect("a caller does not panic")
            })
            .collect();
        let latencies: Latencies = all.iter().flatten().copied().collect();
        let rate = latencies.count() as f64 / elapsed.as_secs_f64();
        let failed = all.len() - latencies.count();
        println!(
            "opens {name}: {rate:.0} a second for {elapsed:.0?}, {latencies}, {failed} failed"
        );
        assert_eq!(failed, 0, "sessions have failed");
        rate
    }
}

/// Opens sessions until `stop` is set. Returns the latency of each, or `None` for one that failed.
async fn run_caller(
    port: SocketAddr,
    is_brief: bool,
    mut due: Instant,
    stop: Arc<AtomicBool>,
) -> Vec<Option<Duration>> {
    let mut latencies = Vec::new();
    loop {
        sleep_until(due).await;
        if stop.load(Relaxed) {
            return latencies;
        }
        let started = Instant::now();
        latencies.push(
            matches!(
                timeout(OPEN_TIMEOUT, echo_once(port, is_brief)).await,
                Ok(Ok(_))
            )
            .then(|| started.elapsed()),
        );
        due = (due + OPEN_INTERVAL).max(Instant::now());
    }
}

async fn echo_once(port: SocketAddr, is_brief: bool) -> io::Result<u64> {
    let socket = TcpSocket::new_v4()?;
    if is_brief {
        coalesce_packets(&SockRef::from(&socket))?;
    }
    let mut socket = socket.connect(port).await?;
    socket.write_u64(7).await?;
    if is_brief {
        socket.shutdown().await?;
    }
    socket.read_u64().await
}

/// Enables delayed ACKs and corking to reduce the packet count. Accepted sockets inherit both
/// options.
#[cfg(target_os = "linux")]
fn coalesce_packets(socket: &SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_quickack(false)?;
    socket.set_tcp_cork(true)
}

#[cfg(not(target_os = "linux"))]
fn coalesce_packets(_: &SockRef<'_>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
