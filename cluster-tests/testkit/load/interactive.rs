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
    Conversation, PATIENCE, Random,
    bytes::mix,
    conversation::{MESSAGE, answer, request, word},
};
use crate::{
    crew::{Crew, Stop},
    eventually, target, wait,
};

/// The target of interactive sessions. It verifies each request and sends the matching response.
#[derive(Debug, Clone, Copy)]
pub struct Answers {
    pub address: SocketAddr,
}

/// Sessions that send requests until `finish`.
#[derive(Debug)]
pub struct Interactive {
    answered: Arc<AtomicU64>,
    callers: Crew<Result<Vec<Duration>, String>>,
}

/// The results of all sessions.
#[derive(Debug)]
pub struct Summary {
    /// One error message for each failed session.
    pub failures: Vec<String>,
    /// The latencies of all responses, in ascending order.
    latencies: Vec<Duration>,
}

impl Answers {
    #[expect(clippy::new_without_default, reason = "it binds a port and starts a thread")]
    pub fn new() -> Self {
        let address = target::serve(|mut socket| {
            socket.set_nodelay(true)?;
            let (mut got, mut expected) = ([0; MESSAGE], 0);
            loop {
                match socket.read(&mut got[..1])? {
                    0 => return socket.shutdown(Shutdown::Write),
                    _ => socket.read_exact(&mut got[1..])?,
                }
                let seed = word(&got, 0);
                // A lost, duplicated or corrupted request ends the session, which the caller reports.
                if got != request(seed, expected) {
                    return Ok(());
                }
                socket.write_all(&answer(seed, expected))?;
                expected += 1;
            }
        });
        Self { address }
    }
}

impl Interactive {
    /// Opens `count` sessions that each send one request per `interval`. Waits until each has received a
    /// response or failed.
    pub fn start(address: SocketAddr, count: usize, every: Duration, seed: u64) -> Self {
        let (all_answered, all_begun) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let mut callers = Crew::default();
        for number in 0..count as u64 {
            let (answered, begun) = (all_answered.clone(), all_begun.clone());
            callers.spawn(move |stop| {
                let seed = mix(seed.wrapping_add(number));
                let start = Instant::now();
                let opened = Conversation::open(address, seed);
                begun.fetch_add(1, SeqCst);
                let mut conversation =
                    opened.map_err(|broken| format!("session {number}, not opened: {broken}"))?;
                let mut latencies = vec![start.elapsed()];
                let conversed = converse(&mut conversation, every, seed, stop, |latency| {
                    latencies.push(latency);
                    answered.fetch_add(1, SeqCst);
                });
                let ended = conversed
                    .and_then(|()| conversation.finish().map_err(|broken| format!("at the end: {broken}")));
                ended.map_err(|why| format!("session {number} with seed {seed}: {why}"))?;
                Ok(latencies)
            });
        }
        let all_open = || (all_begun.load(SeqCst) == count as u64).then_some(());
        eventually("every session is open", PATIENCE, all_open);
        Self { answered: all_answered, callers }
    }

    /// Returns the number of responses so far, across all sessions.
    pub fn answered(&self) -> u64 {
        self.answered.load(SeqCst)
    }

    /// Returns the number of sessions that have not failed.
    pub fn alive(&self) -> usize {
        self.callers.at_work()
    }

    /// Stops the load. Each session waits for its last response, half-closes, and expects EOF.
    pub fn finish(self) -> Summary {
        let mut summary = Summary { failures: Vec::new(), latencies: Vec::new() };
        for caller in self.callers.finish() {
            match caller {
                Ok(Ok(latencies)) => summary.latencies.extend(latencies),
                Ok(Err(why)) => summary.failures.push(why),
                Err(_) => summary.failures.push("a caller panicked".to_owned()),
            }
        }
        summary.latencies.sort();
        summary
    }
}

impl Summary {
    pub fn answers(&self) -> usize {
        self.latencies.len()
    }

    /// Returns the highest latency of any response.
    pub fn longest_stall(&self) -> Duration {
        self.latencies.last().copied().unwrap_or_default()
    }

    /// Returns a latency quantile. For example, 0.99 gives the p99.
    pub fn quantile(&self, share: f64) -> Duration {
        let last = self.latencies.len().saturating_sub(1);
        self.latencies.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
    }
}

fn converse(
    conversation: &mut Conversation,
    every: Duration,
    seed: u64,
    stop: &Stop,
    mut heard: impl FnMut(Duration),
) -> Result<(), String> {
    // Stagger the sessions.
    let mut due = Instant::now() + every.mul_f64(Random::new(seed).below(1_000) as f64 / 1_000.0);
    while !stop.is_set() {
        wait::until(due);
        let sent = Instant::now();
        let number = conversation.sequence();
        conversation
            .ask()
            .map_err(|broken| format!("request {number}, after {:.1?}: {broken}", sent.elapsed()))?;
        heard(sent.elapsed());
        // After a stall, the session continues at its rate and does not catch up.
        due = (due + every).max(Instant::now());
    }
    Ok(())
}
