//! A load that opens new sessions continuously, to measure availability during a fault.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{caller, crew::Crew, wait};

/// Opens sessions to an echo target, each with one round trip, until `finish`.
#[derive(Debug)]
pub struct Opens {
    done: Arc<Mutex<Vec<Opened>>>,
    callers: Crew<()>,
}

/// One attempt to open a session, from connecting to the first response.
#[derive(Debug, Clone)]
pub struct Opened {
    pub begun: Instant,
    pub took: Duration,
    /// `Ok` if the response arrived, otherwise the last error.
    pub outcome: Result<(), String>,
    /// Number of addresses that were tried.
    pub tried: usize,
    /// The caller's address, which also appears in the gateway's session record. `None` if it never
    /// connected.
    pub from: Option<SocketAddr>,
}

impl Opens {
    /// Starts the callers. Each opens one session per `interval`, and never two at once.
    pub fn start(address: SocketAddr, callers: usize, every: Duration) -> Self {
        Self::at_any(&[address], callers, every)
    }

    /// Like [`start`](Self::start), but each caller fails over to the next address, as multi-host database
    /// drivers do. The first address rotates.
    pub fn at_any(addresses: &[SocketAddr], callers: usize, every: Duration) -> Self {
        let (all, mut crew) = (Arc::new(Mutex::new(Vec::new())), Crew::default());
        for number in 0..callers {
            let (done, mut addresses) = (all.clone(), addresses.to_vec());
            let first = number % addresses.len();
            addresses.rotate_left(first);
            crew.spawn(move |stop| {
                let mut due = Instant::now() + every * number as u32 / callers as u32;
                while !stop.is_set() {
                    wait::until(due);
                    let opened = open(&addresses);
                    addresses.rotate_left(1);
                    done.lock().unwrap_or_else(PoisonError::into_inner).push(opened);
                    due = (due + every).max(Instant::now());
                }
            });
        }
        Self { done: all, callers: crew }
    }

    /// Returns the number of finished attempts, successful or not.
    pub fn count(&self) -> usize {
        self.done.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Stops the callers and returns all attempts, ordered by start time.
    pub fn finish(self) -> Vec<Opened> {
        for caller in self.callers.finish() {
            caller.expect("a caller does not panic");
        }
        let mut done = std::mem::take(&mut *self.done.lock().unwrap_or_else(PoisonError::into_inner));
        done.sort_by_key(|opened| opened.begun);
        done
    }
}

fn open(addresses: &[SocketAddr]) -> Opened {
    let begun = Instant::now();
    let (mut from, mut tried, mut outcome) = (None, 0, Ok(()));
    for &address in addresses {
        let mut talk = || -> io::Result<()> {
            let mut socket = caller::connect(address)?;
            from = Some(socket.local_addr()?);
            caller::round_trip(&mut socket, b"are you there?")
        };
        tried += 1;
        outcome = talk().map_err(|error| format!("{address}: {error}"));
        if outcome.is_ok() {
            break;
        }
    }
    Opened { begun, took: begun.elapsed(), outcome, tried, from }
}
