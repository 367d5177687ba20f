//! Callers that open sessions all the time, also while something fails.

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

/// One session, from connecting until its first answer.
#[derive(Debug, Clone)]
pub struct Opened {
    pub begun: Instant,
    pub took: Duration,
    /// Ok if the answer arrived, else the reason.
    pub outcome: Result<(), String>,
    /// Addresses that were tried.
    pub tried: usize,
    /// The caller's own address, which is also in the gateway's records. Absent without a connection.
    pub from: Option<SocketAddr>,
}

impl Opens {
    /// Starts the callers. Each opens a session `every` so often, or when its last one has ended if that is
    /// later.
    pub fn start(address: SocketAddr, callers: usize, every: Duration) -> Self {
        Self::at_any(&[address], callers, every)
    }

    /// Like [`start`](Self::start), but the callers know several addresses. Each caller begins with another
    /// address. If an address does not serve, the caller tries the next one, as drivers with several hosts
    /// do.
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

    /// How many sessions have ended, with or without an answer.
    pub fn count(&self) -> usize {
        self.done.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// All sessions, in the order in which they began.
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
