//! Loads in which both sides know every byte beforehand, so that a lost, repeated, swapped or foreign byte is
//! noticed.
//!
//! [`Bulk`] moves much data in both directions at once. [`Interactive`] sends requests and answers at a
//! steady pace. Both use plain threads: one caller for each session, and targets that the test itself serves.
//! A session's bytes follow from its seed. Another [`seed`] in the environment tests other bytes.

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

/// How long each side waits for the next byte. This is longer than any outage that a session must survive.
const PATIENCE: Duration = Duration::from_secs(75);

/// `SEED` from the environment, or `usual`.
pub fn seed(usual: u64) -> u64 {
    env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(usual)
}
