//! Resets relayed connections periodically, at random byte offsets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use super::{CloseMode, CutScope, Direction, RelayConnection, RelayInner, lock};
use crate::{load::SeededRng, wait};

/// The cut happens within this many bytes.
const MAX_CUT_OFFSET: u64 = 64 << 10;

/// Resets connections at regular intervals until it is stopped. Each cut happens at a random byte
/// of a random direction, or at the end of the interval if that byte has not passed by then.
#[derive(Debug)]
pub struct Cutter {
    inner: Arc<CutterInner>,
    worker: Option<thread::JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CutterInner {
    stopped: AtomicBool,
    cuts: AtomicUsize,
    mid_transfer_cuts: AtomicUsize,
}

impl Cutter {
    pub(super) fn start(
        relay: Arc<RelayInner>,
        interval: Duration,
        scope: CutScope,
        seed: u64,
    ) -> Self {
        let inner = Arc::new(CutterInner::default());
        let counts = inner.clone();
        let worker = thread::spawn(move || {
            let mut random = SeededRng::new(seed);
            let mut due = Instant::now();
            while !counts.stopped.load(SeqCst) {
                let mut victims = open_connections(&relay);
                if scope == CutScope::One && !victims.is_empty() {
                    let index = random.below(victims.len() as u64) as usize;
                    victims = vec![victims.swap_remove(index)];
                }
                for victim in &victims {
                    let direction = Direction::BOTH[random.below(2) as usize];
                    victim.cut_after(
                        direction,
                        1 + random.below(MAX_CUT_OFFSET),
                        CloseMode::Reset,
                    );
                }
                due += interval;
                wait::sleep_until(due);
                counts.cuts.fetch_add(victims.len(), SeqCst);
                counts.mid_transfer_cuts.fetch_add(
                    victims.iter().filter(|victim| !victim.is_open()).count(),
                    SeqCst,
                );
                victims
                    .iter()
                    .for_each(|victim| victim.cut(CloseMode::Reset));
            }
        });
        Self {
            inner,
            worker: Some(worker),
        }
    }

    /// Connections cut so far.
    pub fn cuts(&self) -> usize {
        self.inner.cuts.load(SeqCst)
    }

    /// How many of the cuts happened at the chosen byte, in the middle of a transfer.
    pub fn mid_transfer_cuts(&self) -> usize {
        self.inner.mid_transfer_cuts.load(SeqCst)
    }

    /// Stops after the current interval. Returns the number of cut connections.
    pub fn stop(mut self) -> usize {
        self.join();
        self.cuts()
    }

    fn join(&mut self) {
        self.inner.stopped.store(true, SeqCst);
        if let Some(worker) = self.worker.take() {
            let _ = worker.join();
        }
    }
}

impl Drop for Cutter {
    fn drop(&mut self) {
        self.join();
    }
}

fn open_connections(relay: &RelayInner) -> Vec<RelayConnection> {
    lock(&relay.connections)
        .iter()
        .filter(|connection| connection.is_open())
        .cloned()
        .collect()
}
