//! Limits the bulk data on a tunnel to what the path delivers in about half a second.
//!
//! Data that has been written cannot be overtaken. A socket or a proxy accepts hundreds of
//! kilobytes, which a slow link needs many seconds to deliver, and requests to open a session would
//! time out behind them. A pong confirms everything that was sent before its ping, so the limit
//! needs no help from the kernel or the peer.

use std::{collections::VecDeque, time::Duration};

use super::{bulk::MIN_WAN_RTT, liveness::MAX_OUTSTANDING_PINGS};

/// The limit before the path has been measured, and on the slowest paths, in bytes.
const MIN_LIMIT: u64 = 32 * 1024;
/// The limit covers this much time plus two round trips: one for the path and one for a
/// retransmission.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// Under sustained load, the minimum RTT comes to include the queue, which would then grow without
/// bound.
const MAX_HORIZON: Duration = Duration::from_secs(2);
/// A ping follows each such fraction of the limit, so that room frees up before the sender runs
/// dry.
const PINGS_PER_LIMIT: u64 = 4;

#[derive(Debug)]
pub(super) struct InFlightLimit {
    /// The total of bytes sent, and how many of them pings and pongs have covered.
    sent: u64,
    pinged: u64,
    confirmed: u64,
    limit: u64,
    /// The unanswered pings that follow unconfirmed data.
    pings: VecDeque<SentPing>,
    /// `false` if the path is too short to need a limit, or has not been measured.
    is_enabled: bool,
}

#[derive(Debug)]
struct SentPing {
    nonce: u64,
    sent: u64,
    /// The unconfirmed bytes ahead of the ping.
    in_flight: u64,
}

impl Default for InFlightLimit {
    fn default() -> Self {
        Self {
            sent: 0,
            pinged: 0,
            confirmed: 0,
            limit: MIN_LIMIT,
            pings: VecDeque::new(),
            is_enabled: false,
        }
    }
}

impl InFlightLimit {
    /// The number of bytes that may be sent now.
    pub(super) fn room(&self) -> usize {
        if !self.is_enabled {
            return usize::MAX;
        }
        usize::try_from(self.limit.saturating_sub(self.sent - self.confirmed)).unwrap_or(usize::MAX)
    }

    /// Whether pongs have confirmed everything that was sent.
    pub(super) fn is_empty(&self) -> bool {
        self.sent == self.confirmed
    }

    /// Whether enough data has been sent since the last ping to need another.
    pub(super) fn needs_ping(&self) -> bool {
        self.sent - self.pinged >= self.limit / PINGS_PER_LIMIT
    }

    pub(super) fn record_sent(&mut self, len: usize) {
        if self.is_enabled {
            self.sent += len as u64;
        }
    }

    pub(super) fn record_ping(&mut self, nonce: u64) {
        self.pinged = self.sent;
        if self.sent > self.confirmed {
            if self.pings.len() == MAX_OUTSTANDING_PINGS {
                self.pings.pop_front();
            }
            self.pings.push_back(SentPing {
                nonce,
                sent: self.sent,
                in_flight: self.sent - self.confirmed,
            });
        }
    }

    /// Confirms the data ahead of ping `nonce`, which took `rtt`, and adapts the limit to its
    /// delivery rate.
    pub(super) fn handle_pong(&mut self, nonce: u64, rtt: Duration, min_rtt: Duration) {
        self.is_enabled = min_rtt >= MIN_WAN_RTT;
        let mut delivered = 0;
        while let Some(ping) = self.pings.pop_front_if(|ping| ping.nonce <= nonce) {
            self.confirmed = ping.sent;
            delivered = ping.in_flight;
        }
        let horizon = (min_rtt * 2 + MAX_QUEUE_DELAY).min(MAX_HORIZON);
        let measured = (delivered as f64 * horizon.div_duration_f64(rtt.max(MIN_WAN_RTT))) as u64;
        // Without a queue, the sender may just have had little to send, so the old limit only
        // fades.
        let remembered = if rtt <= horizon {
            self.limit - self.limit / 8
        } else {
            0
        };
        self.limit = measured.max(remembered).max(MIN_LIMIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(250);

    /// Sends `len` bytes and a ping, whose pong takes `rtt`. Returns the new room.
    fn exchange(limit: &mut InFlightLimit, len: usize, rtt: Duration) -> usize {
        limit.record_sent(len);
        limit.record_ping(1);
        limit.handle_pong(1, rtt, RTT);
        limit.room()
    }

    #[test]
    fn limit_follows_the_delivery_rate() {
        let mut limit = InFlightLimit::default();
        assert_eq!(exchange(&mut limit, 0, RTT), 32 * 1024);
        assert_eq!(
            exchange(&mut limit, 20_000, RTT),
            80_000,
            "four round trips fit the horizon"
        );
        assert_eq!(
            exchange(&mut limit, 100, RTT),
            70_000,
            "an idle sender's limit fades"
        );
        assert_eq!(
            exchange(&mut limit, 70_000, RTT * 8),
            35_000,
            "a queue lowers it at once"
        );
        assert_eq!(exchange(&mut limit, 35_000, RTT * 40), 32 * 1024);
    }

    #[test]
    fn later_pong_confirms_unanswered_pings() {
        let mut limit = InFlightLimit::default();
        exchange(&mut limit, 0, RTT);
        for nonce in 2..22 {
            limit.record_sent(8192);
            assert!(limit.needs_ping());
            limit.record_ping(nonce);
            assert!(!limit.needs_ping());
        }
        assert_eq!(limit.room(), 0);
        limit.handle_pong(21, RTT * 4, RTT);
        assert_eq!(limit.room(), 20 * 8192);
    }

    #[test]
    fn inflated_minimum_rtt_does_not_let_the_queue_grow() {
        let mut limit = InFlightLimit::default();
        exchange(&mut limit, 0, RTT);
        limit.record_sent(100_000);
        limit.record_ping(2);
        limit.handle_pong(2, MAX_HORIZON, MAX_HORIZON);
        assert_eq!(limit.room(), 100_000);
    }

    #[test]
    fn short_path_has_no_limit() {
        let mut limit = InFlightLimit::default();
        limit.handle_pong(1, MIN_WAN_RTT / 2, MIN_WAN_RTT / 2);
        limit.record_sent(1 << 30);
        assert_eq!((limit.room(), limit.needs_ping()), (usize::MAX, false));
    }
}
