//! Keeps BBR from throttling a transfer that follows a quiet period.
//!
//! BBR's minimum RTT expires after 10 seconds. A connection that restarts from idle renews it with
//! its first acknowledgment, unless that is for a single short segment, which Linux assumes to have
//! been delayed. BBR then enters ProbeRTT, and sends four packets per round trip for 200 ms
//! (draft-ietf-ccwg-bbr, "ProbeRTT").
//!
//! Pings are short, and so is the start of most sessions. So the first batch of a caller's traffic
//! is padded to a full segment.

use std::time::{Duration, Instant};

/// More than a TCP segment holds on the internet, in bytes.
const FULL_SEGMENT_LEN: usize = 1_500;
/// The time after a full segment in which no batch is padded. It bounds the cost to 300 bytes per
/// second of light traffic.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Padding {
    /// The batch that is being built has a frame of a resource session.
    has_caller_traffic: bool,
    last_full_segment: Option<Instant>,
}

impl Padding {
    pub(super) fn record_caller_traffic(&mut self) {
        self.has_caller_traffic = true;
    }

    /// Ends a batch of `len` bytes. Returns how many it lacks, if it needs padding.
    pub(super) fn finish_batch(&mut self, len: usize, now: Instant) -> Option<usize> {
        if !std::mem::take(&mut self.has_caller_traffic) {
            return None;
        }

        let is_recent = self
            .last_full_segment
            .is_some_and(|at| now < at + MIN_INTERVAL);
        if is_recent && len < FULL_SEGMENT_LEN {
            return None;
        }

        self.last_full_segment = Some(now);
        FULL_SEGMENT_LEN.checked_sub(len)
    }
}
