//! Load generators that verify every byte, to detect loss, duplication, reordering and mixed-up sessions.
//!
//! [`Bulk`] transfers data in both directions at once. [`Interactive`] sends small requests at a steady rate.
//! Both use one thread per session and in-process targets. A session's data is derived from its [`seed`].

use std::{env, time::Duration};

mod bulk;
mod bytes;
mod conversation;
mod interactive;
mod slow;

pub use bulk::{Bulk, Exchange, Running, Sizes};
pub use bytes::{Bytes, Random};
pub use conversation::{Broken, Conversation};
pub use interactive::{Answers, Interactive, Summary};
pub use slow::{Flood, SlowReader};

/// Read and write timeout on both sides. Longer than any outage that a session must survive.
const PATIENCE: Duration = Duration::from_secs(75);

/// Returns the value of the `SEED` environment variable, or `default`.
pub fn seed(usual: u64) -> u64 {
    env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(usual)
}
