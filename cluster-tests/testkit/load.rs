//! Load generators that verify every byte, to detect loss, duplication, reordering and mixed-up
//! sessions.
//!
//! [`SessionLoad`] opens sessions, sends small requests and records the result of each session.
//! [`BulkLoad`] transfers data in both directions at once. Both use one thread per session. A
//! session's data is derived from its [`seed_from_env`].

use std::{env, time::Duration};

mod bulk;
mod pattern;
mod results;
mod sessions;
mod slow_reader;
mod stats;

pub use bulk::{BulkLoad, BulkSession, BulkTarget, TransferSizes};
pub use pattern::{BytePattern, SeededRng};
pub use results::{CallerSession, LoadResults, SessionError};
pub use sessions::{CallerProfile, Lifetime, SessionLoad};
pub use slow_reader::{FloodTarget, SlowReader};
pub use stats::{Latencies, median};

/// Read and write timeout on both sides. Longer than any outage that a session must survive.
const IO_TIMEOUT: Duration = Duration::from_secs(75);

/// Returns the value of the `SEED` environment variable, or `default`.
pub fn seed_from_env(default: u64) -> u64 {
    env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(default)
}
