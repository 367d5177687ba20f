//! A load that opens new sessions continuously, to measure availability during a fault.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use crate::{
    caller,
    thread_group::{ThreadGroup, lock},
    wait,
};

/// Opens sessions to an echo target, each with one round trip, until `finish`.
#[derive(Debug)]
pub struct ConnectLoad {
    attempts: Arc<Mutex<Vec<ConnectAttempt>>>,
    callers: ThreadGroup<()>,
}

/// One attempt to open a session, from connecting to the first response.
#[derive(Debug, Clone)]
pub struct ConnectAttempt {
    pub started: Instant,
    pub elapsed: Duration,
    /// `Ok` if the response arrived, otherwise the last error.
    pub outcome: Result<(), String>,
    /// Number of addresses that were tried.
    pub addresses_tried: usize,
    /// The caller's address, which also appears in the gateway's session record. `None` if it never
    /// connected.
    pub local_addr: Option<SocketAddr>,
}

impl ConnectLoad {
    /// Starts the callers. Each opens one session per `interval`, and never two at once.
    pub fn start(address: SocketAddr, callers: usize, interval: Duration) -> Self {
        Self::start_with_failover(&[address], callers, interval)
    }

    /// Like [`start`](Self::start), but each caller fails over to the next address, as multi-host
    /// database drivers do. The first address rotates.
    pub fn start_with_failover(
        addresses: &[SocketAddr],
        callers: usize,
        interval: Duration,
    ) -> Self {
        let all = Arc::new(Mutex::new(Vec::new()));
        let mut threads = ThreadGroup::default();
        for number in 0..callers {
            let attempts = all.clone();
            let mut addresses = addresses.to_vec();
            let first = number % addresses.len();
            addresses.rotate_left(first);
            threads.spawn(move |stop| {
                let mut due = Instant::now() + interval * number as u32 / callers as u32;
                while !stop.is_set() {
                    wait::sleep_until(due);
                    let attempt = open_session(&addresses);
                    addresses.rotate_left(1);
                    lock(&attempts).push(attempt);
                    due = (due + interval).max(Instant::now());
                }
            });
        }
        Self {
            attempts: all,
            callers: threads,
        }
    }

    /// Returns the number of finished attempts, successful or not.
    pub fn count(&self) -> usize {
        lock(&self.attempts).len()
    }

    /// Stops the callers and returns all attempts, ordered by start time.
    pub fn finish(self) -> Vec<ConnectAttempt> {
        for caller in self.callers.stop_and_join() {
            caller.expect("a caller does not panic");
        }
        let mut attempts = std::mem::take(&mut *lock(&self.attempts));
        attempts.sort_by_key(|attempt| attempt.started);
        attempts
    }
}

fn open_session(addresses: &[SocketAddr]) -> ConnectAttempt {
    let started = Instant::now();
    let mut local_addr = None;
    let mut addresses_tried = 0;
    let mut outcome = Ok(());
    for &address in addresses {
        let mut try_address = || -> io::Result<()> {
            let mut socket = caller::connect(address)?;
            local_addr = Some(socket.local_addr()?);
            caller::round_trip(&mut socket, b"are you there?")
        };
        addresses_tried += 1;
        outcome = try_address().map_err(|error| format!("{address}: {error}"));
        if outcome.is_ok() {
            break;
        }
    }
    ConnectAttempt {
        started,
        elapsed: started.elapsed(),
        outcome,
        addresses_tried,
        local_addr,
    }
}
