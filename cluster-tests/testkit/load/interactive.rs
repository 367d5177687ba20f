//! Small requests at a steady rate. Each response is verified and its latency is recorded.

use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use super::{
    Conversation, IO_TIMEOUT, SeededRng,
    conversation::{MESSAGE_LEN, encode_request, encode_response, read_u64},
    pattern::splitmix64,
};
use crate::{
    eventually, target,
    thread_group::{StopFlag, ThreadGroup},
    uninterrupted, wait,
};

/// The target of interactive sessions. It verifies each request and sends the matching response.
#[derive(Debug, Clone, Copy)]
pub struct InteractiveTarget {
    pub address: SocketAddr,
}

/// Sessions that send requests until `finish`.
#[derive(Debug)]
pub struct InteractiveLoad {
    responses: Arc<AtomicU64>,
    callers: ThreadGroup<Result<Vec<Duration>, String>>,
}

/// The results of all sessions.
#[derive(Debug)]
pub struct InteractiveSummary {
    /// One error message for each failed session.
    pub failures: Vec<String>,
    /// The latencies of all responses, in ascending order.
    latencies: Vec<Duration>,
}

impl InteractiveTarget {
    #[expect(
        clippy::new_without_default,
        reason = "it binds a port and starts a thread"
    )]
    pub fn new() -> Self {
        let address = target::serve(|mut socket| {
            socket.set_nodelay(true)?;
            let mut received = [0; MESSAGE_LEN];
            let mut expected = 0;
            loop {
                match uninterrupted(|| socket.read(&mut received[..1]))? {
                    0 => return socket.shutdown(Shutdown::Write),
                    _ => socket.read_exact(&mut received[1..])?,
                }
                let seed = read_u64(&received, 0);
                // A lost, duplicated or corrupted request ends the session, which the caller
                // reports.
                if received != encode_request(seed, expected) {
                    return Ok(());
                }
                socket.write_all(&encode_response(seed, expected))?;
                expected += 1;
            }
        });
        Self { address }
    }
}

impl InteractiveLoad {
    /// Opens `count` sessions that each send one request per `interval`. Waits until each has
    /// received a response or failed.
    pub fn start(address: SocketAddr, count: usize, interval: Duration, seed: u64) -> Self {
        let total_responses = Arc::new(AtomicU64::new(0));
        let total_started = Arc::new(AtomicU64::new(0));
        let mut callers = ThreadGroup::default();
        for number in 0..count as u64 {
            let responses = total_responses.clone();
            let started = total_started.clone();
            callers.spawn(move |stop| {
                let seed = splitmix64(seed.wrapping_add(number));
                let start = Instant::now();
                let opened = Conversation::open(address, seed);
                started.fetch_add(1, SeqCst);
                let mut conversation =
                    opened.map_err(|error| format!("session {number}, not opened: {error}"))?;
                let mut latencies = vec![start.elapsed()];
                let result = send_requests(&mut conversation, interval, seed, stop, |latency| {
                    latencies.push(latency);
                    responses.fetch_add(1, SeqCst);
                });
                let ended = result.and_then(|()| {
                    conversation
                        .finish()
                        .map_err(|error| format!("at the end: {error}"))
                });
                ended.map_err(|reason| format!("session {number} with seed {seed}: {reason}"))?;
                Ok(latencies)
            });
        }
        let all_open = || (total_started.load(SeqCst) == count as u64).then_some(());
        eventually("every session is open", IO_TIMEOUT, all_open);
        Self {
            responses: total_responses,
            callers,
        }
    }

    /// Returns the number of responses so far, across all sessions.
    pub fn response_count(&self) -> u64 {
        self.responses.load(SeqCst)
    }

    /// Returns the number of sessions that have not failed.
    pub fn live_sessions(&self) -> usize {
        self.callers.running_count()
    }

    /// Stops the load. Each session waits for its last response, half-closes, and expects EOF.
    pub fn finish(self) -> InteractiveSummary {
        let mut summary = InteractiveSummary {
            failures: Vec::new(),
            latencies: Vec::new(),
        };
        for caller in self.callers.stop_and_join() {
            match caller {
                Ok(Ok(latencies)) => summary.latencies.extend(latencies),
                Ok(Err(reason)) => summary.failures.push(reason),
                Err(_) => summary.failures.push("a caller panicked".to_owned()),
            }
        }
        summary.latencies.sort();
        summary
    }
}

impl InteractiveSummary {
    pub fn response_count(&self) -> usize {
        self.latencies.len()
    }

    /// Returns the highest latency of any response.
    pub fn longest_stall(&self) -> Duration {
        self.latencies.last().copied().unwrap_or_default()
    }

    /// Returns a latency quantile. For example, 0.99 gives the p99.
    pub fn quantile(&self, fraction: f64) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies
            .get((last as f64 * fraction).round() as usize)
            .copied()
            .unwrap_or_default()
    }
}

fn send_requests(
    conversation: &mut Conversation,
    interval: Duration,
    seed: u64,
    stop: &StopFlag,
    mut on_response: impl FnMut(Duration),
) -> Result<(), String> {
    // Stagger the sessions.
    let mut due =
        Instant::now() + interval.mul_f64(SeededRng::new(seed).below(1_000) as f64 / 1_000.0);
    while !stop.is_set() {
        wait::sleep_until(due);
        let sent = Instant::now();
        let number = conversation.sequence();
        conversation
            .round_trip()
            .map_err(|error| format!("request {number}, after {:.1?}: {error}", sent.elapsed()))?;
        on_response(sent.elapsed());
        // After a stall, the session continues at its rate and does not catch up.
        due = (due + interval).max(Instant::now());
    }
    Ok(())
}
