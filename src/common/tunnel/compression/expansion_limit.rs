//! Limits the work that one customer causes with the bytes that its data gains by decompression.
//!
//! Those bytes cost the sender no bandwidth, and a rate alone does not limit them: one parser needs
//! a hundred times as long for a byte as another. Nor does it help that each reader yields, because
//! the runtime shares a thread between tasks, and a customer chooses its number of sessions. The
//! sessions therefore take turns, and after each round leave the thread alone for as long as they
//! have used it.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, oneshot},
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::MAX_BLOCK_LEN;

/// The sessions let the runtime's other tasks run each time that they have gained this many bytes.
const BYTES_PER_ROUND: usize = MAX_BLOCK_LEN / 2;
/// How much unused time may be made up for. It covers timers that fire late.
const MAX_CATCH_UP: Duration = Duration::from_millis(10);
/// A round that seems to take longer is charged only this much. The process was probably stopped.
const MAX_ROUND_TIME: Duration = Duration::from_millis(250);

/// A limit that sessions share. See [`SessionStream::limit_expansion`](crate::SessionStream).
#[derive(Debug)]
pub struct ExpansionLimit {
    bytes_per_second: u64,
    /// Locked for as long as the sessions must wait. Tokio grants it in the order of the requests.
    round: Mutex<ExpansionRound>,
}

#[derive(Debug)]
struct ExpansionRound {
    gained: usize,
    /// When the limit allowed this round to start.
    start: Instant,
}

impl ExpansionLimit {
    /// `bytes_per_second` must not be 0.
    pub fn new(bytes_per_second: u64) -> Self {
        let round = ExpansionRound {
            gained: 0,
            start: Instant::now(),
        };
        Self {
            bytes_per_second,
            round: Mutex::new(round),
        }
    }

    /// Charges for a block that has gained `gained` bytes. If it may not be read yet, returns what
    /// to wait for.
    pub(crate) fn charge(self: &Arc<Self>, gained: usize) -> Option<oneshot::Receiver<()>> {
        if let Ok(mut round) = self.round.try_lock()
            && round.gained + gained < BYTES_PER_ROUND
        {
            round.gained += gained;
            return None;
        }
        let (grant, turn) = oneshot::channel();
        // A reader may stop polling at any time, so it must never hold the lock itself.
        tokio::spawn(self.clone().grant_in_turn(gained, grant));
        Some(turn)
    }

    async fn grant_in_turn(self: Arc<Self>, gained: usize, grant: oneshot::Sender<()>) {
        let mut round = self.round.lock().await;

        // A reader that has gone away is not charged.
        if grant.send(()).is_err() {
            return;
        }

        round.gained += gained;
        if round.gained < BYTES_PER_ROUND {
            return;
        }

        let unused = round.start.elapsed().saturating_sub(MAX_CATCH_UP);
        let granted_at = Instant::now();
        // The runtime runs the reader and polls its sockets before it resumes this task.
        yield_now().await;

        let by_time = 2 * granted_at.elapsed().min(MAX_ROUND_TIME);
        let by_rate = Duration::from_secs_f64(round.gained as f64 / self.bytes_per_second as f64);
        round.start += unused + by_time.max(by_rate);
        round.gained = 0;
        if round.start > Instant::now() {
            sleep_until(round.start).await;
        }
    }
}
