//! Limits the bulk data on a tunnel to what the path delivers in about half a second.
//!
//! Data that has been written cannot be overtaken. A socket or a proxy accepts hundreds of
//! kilobytes, which a slow link needs many seconds to deliver, and requests to open a session would
//! time out behind them. A pong confirms everything that was sent before its ping, so the limit
//! needs no help from the kernel or the peer.
//!
//! A path counts as thin until it has shown otherwise. A thin line holds only a few packets, and TCP
//! stalls for seconds when they overflow, so it gets a shorter queue and no bulk connections.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{bulk::MIN_WAN_RTT, liveness::MAX_OUTSTANDING_PINGS};

/// The limit before the path has been measured, in bytes.
const INITIAL_LIMIT: u64 = 8 * 1024;
/// A path is wide once its limit has reached this many bytes.
const WIDE_LIMIT: u64 = 96 * 1024;
/// The lowest limit on a wide path, in bytes.
const MIN_WIDE_LIMIT: u64 = 32 * 1024;
/// While the sender has little to send, the limit fades to this many bytes, which is a session's
/// first window. The path may have become slower meanwhile.
const IDLE_LIMIT: u64 = 256 * 1024;
/// The data in one packet, in bytes. It is the lowest limit on a thin path.
const PACKET_LEN: u64 = 1_300;
/// A thin path's limit is at most this multiple of what has been in flight, because a shaper passes a
/// short burst at any rate.
const MAX_THIN_GROWTH: u64 = 4;
/// The limit covers this much time plus two round trips: one for the path and one for a
/// retransmission.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// Under sustained load, the minimum RTT comes to include the queue, which would then grow without
/// bound.
const MAX_HORIZON: Duration = Duration::from_secs(2);
/// The same on a thin path, where tunnels take each other's queues for other traffic.
const MAX_THIN_HORIZON: Duration = Duration::from_secs(3);
/// A ping follows each such fraction of the limit, so that room frees up before the sender runs
/// dry.
const PINGS_PER_LIMIT: u64 = 4;
/// Each pong without a queue lowers a wide path's limit by at most the limit divided by this.
const FADE_DIVISOR: u64 = 8;
/// Each pong adds the delivered bytes divided by this to a thin path's limit, up to one packet.
const INCREASE_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(super) struct InFlightLimit {
    /// The total of bytes sent, and how many of them pings and pongs have covered.
    sent: u64,
    pinged: u64,
    confirmed: u64,
    limit: u64,
    /// The unanswered pings that follow unconfirmed data.
    pings: VecDeque<SentPing>,
    /// When the oldest unconfirmed byte was sent.
    unconfirmed_since: Option<Instant>,
    is_wide: bool,
    /// A thin path's RTT without this tunnel's own queue.
    base_rtt: Option<Duration>,
}

#[derive(Debug)]
struct SentPing {
    nonce: u64,
    sent: u64,
    sent_at: Instant,
    /// The unconfirmed bytes ahead of the ping, and how long it took to send them.
    in_flight: u64,
    send_time: Duration,
}

/// The bytes that a pong has confirmed, and the time that the path took for them.
#[derive(Debug, Clone, Copy)]
struct Delivery {
    bytes: u64,
    interval: Duration,
}

impl Delivery {
    /// The bytes that the path delivers in `horizon` at this rate.
    fn bytes_in(self, horizon: Duration) -> u64 {
        (self.bytes as f64 * horizon.div_duration_f64(self.interval)) as u64
    }

    /// The highest limit that this delivery justifies on a thin path.
    fn proven_limit(self) -> u64 {
        self.bytes * MAX_THIN_GROWTH
    }
}

impl Default for InFlightLimit {
    fn default() -> Self {
        Self {
            sent: 0,
            pinged: 0,
            confirmed: 0,
            limit: INITIAL_LIMIT,
            pings: VecDeque::new(),
            unconfirmed_since: None,
            is_wide: false,
            base_rtt: None,
        }
    }
}

impl InFlightLimit {
    /// The number of bytes that the next batch may have.
    pub(super) fn room(&self) -> usize {
        let mut room = self.limit.saturating_sub(self.sent - self.confirmed);
        if !self.is_wide && room > 0 {
            // A batch is one TLS record, of which the peer sees nothing until all has arrived.
            room = room.min(self.limit / PINGS_PER_LIMIT).max(PACKET_LEN);
        }
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    pub(super) fn is_path_wide(&self) -> bool {
        self.is_wide
    }

    /// Whether the path has turned out to be slower than a new tunnel assumes.
    pub(super) fn is_path_slow(&self) -> bool {
        self.limit < INITIAL_LIMIT
    }

    /// Whether pongs have confirmed everything that was sent.
    pub(super) fn is_empty(&self) -> bool {
        self.sent == self.confirmed
    }

    /// Whether enough data has been sent since the last ping to need another.
    pub(super) fn needs_ping(&self) -> bool {
        self.sent - self.pinged >= self.limit / PINGS_PER_LIMIT
    }

    pub(super) fn record_sent(&mut self, len: usize, now: Instant) {
        self.sent += len as u64;
        if len > 0 {
            self.unconfirmed_since.get_or_insert(now);
        }
    }

    pub(super) fn record_ping(&mut self, nonce: u64, now: Instant) {
        self.pinged = self.sent;
        if let Some(since) = self.unconfirmed_since {
            if self.pings.len() == MAX_OUTSTANDING_PINGS {
                self.pings.pop_front();
            }
            self.pings.push_back(SentPing {
                nonce,
                sent: self.sent,
                sent_at: now,
                in_flight: self.sent - self.confirmed,
                send_time: now - since,
            });
        }
    }

    /// Confirms the data ahead of ping `nonce`, which took `rtt`, and adapts the limit to its
    /// delivery rate.
    pub(super) fn handle_pong(&mut self, nonce: u64, rtt: Duration, min_rtt: Duration) {
        let delivery = self.confirm_pings(nonce, rtt);
        let horizon = (min_rtt * 2 + MAX_QUEUE_DELAY).min(MAX_HORIZON);
        self.is_wide |= delivery.bytes_in(horizon).min(delivery.proven_limit()) >= WIDE_LIMIT;

        if self.is_wide {
            self.adapt_to_wide_path(delivery, rtt, horizon);
        } else {
            self.adapt_to_thin_path(delivery, rtt);
        }
    }

    /// Confirms all pings up to `nonce`.
    fn confirm_pings(&mut self, nonce: u64, rtt: Duration) -> Delivery {
        let mut delivery = Delivery {
            bytes: 0,
            interval: rtt.max(MIN_WAN_RTT),
        };
        while let Some(ping) = self.pings.pop_front_if(|ping| ping.nonce <= nonce) {
            self.confirmed = ping.sent;
            self.unconfirmed_since = (!self.is_empty()).then_some(ping.sent_at);
            delivery.bytes = ping.in_flight;

            // A trickle that one ping confirms must not pass for a burst.
            if !self.is_wide {
                delivery.interval = delivery.interval.max(ping.send_time);
            }
        }
        delivery
    }

    fn adapt_to_wide_path(&mut self, delivery: Delivery, rtt: Duration, horizon: Duration) {
        // Without a queue, the sender may just have had little to send, so the old limit only
        // fades.
        let remembered = if rtt <= horizon {
            (self.limit - self.limit / FADE_DIVISOR).max(self.limit.min(IDLE_LIMIT))
        } else {
            0
        };

        self.limit = delivery
            .bytes_in(horizon)
            .max(remembered)
            .max(MIN_WIDE_LIMIT);
    }

    fn adapt_to_thin_path(&mut self, delivery: Delivery, rtt: Duration) {
        // A queue that remains at the lowest limit belongs to other traffic, which must not starve
        // this tunnel.
        let is_at_lowest_limit = self.limit == PACKET_LEN && delivery.bytes <= 2 * PACKET_LEN;
        let base_rtt = match self.base_rtt {
            Some(base_rtt) if !is_at_lowest_limit => base_rtt.min(rtt),
            _ => rtt,
        };
        self.base_rtt = Some(base_rtt);

        let horizon = (base_rtt + MAX_QUEUE_DELAY).min(MAX_THIN_HORIZON);
        let remembered = if rtt <= horizon {
            self.limit
        } else {
            self.limit / 2
        };

        // With a constant added, tunnels and directions converge to equal shares.
        let increase = (delivery.bytes / INCREASE_DIVISOR).min(PACKET_LEN);
        self.limit = (delivery.bytes_in(horizon) + increase)
            .min(delivery.proven_limit())
            .max(remembered)
            .max(PACKET_LEN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(250);

    impl InFlightLimit {
        /// The state after a transfer on a fast path.
        pub(in crate::machine) fn for_fast_path() -> Self {
            Self {
                limit: 1 << 30,
                is_wide: true,
                ..Self::default()
            }
        }
    }

    /// Sends `len` bytes and a ping, whose pong takes `rtt`. Returns the new limit.
    fn exchange(limit: &mut InFlightLimit, len: usize, rtt: Duration) -> u64 {
        let now = Instant::now();
        limit.record_sent(len, now);
        limit.record_ping(1, now);
        limit.handle_pong(1, rtt, RTT);
        limit.limit
    }

    fn wide_path() -> InFlightLimit {
        let mut limit = InFlightLimit::default();
        assert_eq!(
            exchange(&mut limit, 40_000, RTT),
            160_000,
            "four round trips fit the horizon"
        );
        limit
    }

    #[test]
    fn limit_follows_the_delivery_rate() {
        let mut limit = wide_path();
        assert_eq!(exchange(&mut limit, 100_000, RTT), 400_000);
        assert_eq!(
            exchange(&mut limit, 100, RTT),
            350_000,
            "an idle sender's limit fades"
        );
        let faded = (0..50).map(|_| exchange(&mut limit, 0, RTT)).last();
        assert_eq!(faded, Some(IDLE_LIMIT));
        assert_eq!(
            exchange(&mut limit, 70_000, RTT * 8),
            35_000,
            "a queue lowers it at once"
        );
        assert_eq!(exchange(&mut limit, 35_000, RTT * 40), 32 * 1024);
    }

    #[test]
    fn later_pong_confirms_unanswered_pings() {
        let mut limit = wide_path();
        let now = Instant::now();
        for nonce in 2..42 {
            limit.record_sent(40_000, now);
            assert!(limit.needs_ping());
            limit.record_ping(nonce, now);
            assert!(!limit.needs_ping());
        }
        assert_eq!(limit.room(), 0);
        limit.handle_pong(41, RTT * 4, RTT);
        assert_eq!(limit.room(), 40 * 40_000);
    }

    #[test]
    fn inflated_minimum_rtt_does_not_let_the_queue_grow() {
        let mut limit = wide_path();
        let now = Instant::now();
        limit.record_sent(160_000, now);
        limit.record_ping(2, now);
        limit.handle_pong(2, MAX_HORIZON, MAX_HORIZON);
        assert_eq!(limit.room(), 160_000);
    }

    #[test]
    fn queue_of_other_traffic_does_not_starve_a_thin_path() {
        let mut limit = InFlightLimit::default();
        let mut len = exchange(&mut limit, 0, RTT);
        for _ in 0..20 {
            len = exchange(&mut limit, len as usize, RTT * 6);
        }
        assert!(len > MIN_WIDE_LIMIT, "{len}");
    }

    #[test]
    fn neither_a_burst_nor_a_trickle_makes_a_path_wide() {
        let rtt = Duration::from_micros(100);
        let now = Instant::now();
        for (len, send_time) in [(8_000, Duration::ZERO), (100_000, Duration::from_secs(2))] {
            let mut limit = InFlightLimit::default();
            limit.record_sent(len, now);
            limit.record_ping(1, now + send_time);
            limit.handle_pong(1, rtt, rtt);
            assert!(!limit.is_path_wide() && limit.limit <= 32_000, "{limit:?}");
        }
    }
}
