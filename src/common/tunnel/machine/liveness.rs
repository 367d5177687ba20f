//! Keepalive pings, failure detection and RTT measurement.
//!
//! ```text
//!           silent 4 s             silent 8 s
//!   Alive ─────────────▶ Suspect ─────────────▶ Dead
//!     ◀──── any frame ──────┘
//! ```
//! Any frame counts as a sign of life, but only a pong measures the RTT. Pings have their own
//! timer, so traffic neither delays nor replaces them.
//!
//! On a slow path, both periods are extended by [`Keepalive::slack`].
//!
//! One ping and its pong show both sides that the tunnel works. While the gateway's pings arrive,
//! an agent without bulk data in flight therefore sends its own only to measure the RTT.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{Config, Liveness};

/// Maximum number of unanswered pings that are tracked. A pong for an older ping is ignored.
pub(super) const MAX_OUTSTANDING_PINGS: usize = 32;

/// How long a minimum RTT sample stays valid, since network paths change.
const MIN_RTT_WINDOW: Duration = Duration::from_secs(60);

/// Time between the pings of a side that defers to the peer's.
const RTT_SAMPLE_INTERVAL: Duration = Duration::from_secs(20);
/// How many pings a side sends before it defers. The first RTT samples are often too high.
const INITIAL_PINGS: u64 = 5;
/// With more queueing delay than this, both sides keep measuring the RTT.
const MAX_CALM_DELAY: Duration = Duration::from_millis(50);
/// TCP needs about this many round trips for a segment that is lost three times, as happens at a
/// full queue (RFC 6298, section 5).
const RECOVERY_RTTS: u32 = 12;
/// The network delay that every configured timeout allows for.
const INCLUDED_DELAY: Duration = Duration::from_secs(1);
/// Bounds the wait for a peer that delays its pongs on purpose.
const MAX_SLACK: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Keepalive {
    ping_interval: Duration,
    ping_epoch: Option<Instant>,
    ping_tick: Duration,
    suspect_timeout: Duration,
    dead_timeout: Duration,
    last_received: Instant,
    /// When a frame last ended a [stall](Self::is_stalled).
    recovered_at: Option<Instant>,
    next_ping: Option<Instant>,
    last_ping: Instant,
    /// A ping is waiting to be sent. A blocked connection never queues more than one.
    ping_due: bool,
    next_nonce: u64,
    outstanding: VecDeque<(u64, Instant)>,
    liveness: Liveness,
    rtt: Option<Duration>,
    /// The recent minimum RTT, and when it was measured.
    min_rtt: Option<(Duration, Instant)>,
}

impl Keepalive {
    pub(super) fn new(config: &Config, now: Instant) -> Self {
        Self {
            ping_interval: config.ping_interval,
            ping_epoch: config.ping_epoch,
            ping_tick: config.ping_tick(),
            suspect_timeout: config.suspect_timeout,
            dead_timeout: config.dead_timeout,
            last_received: now,
            recovered_at: None,
            next_ping: None,
            last_ping: now,
            ping_due: false,
            next_nonce: 1,
            outstanding: VecDeque::new(),
            liveness: Liveness::Alive,
            rtt: None,
            min_rtt: None,
        }
    }

    /// Starts pinging. The first ping is due immediately.
    pub(super) fn start(&mut self, now: Instant) {
        self.last_received = now;
        self.ping_due = true;
        self.next_ping = Some(now + self.ping_interval);
    }

    /// Records a frame from the peer. Returns whether the peer was suspect.
    pub(super) fn handle_frame_received(&mut self, now: Instant) -> bool {
        if self.is_stalled(now) {
            self.recovered_at = Some(now);
        }
        self.last_received = now;
        std::mem::replace(&mut self.liveness, Liveness::Alive) == Liveness::Suspect
    }

    /// Whether the peer has been silent for longer than a fast path would explain.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.time_since_last_frame(now) >= self.suspect_timeout
    }

    /// The time to add to every wait for the peer, because the path is slow. It grows while frames
    /// arrive and a ping is still queued behind data, but not during a silence.
    pub(super) fn slack(&self) -> Duration {
        let oldest_ping = self
            .outstanding
            .front()
            .map_or(self.last_received, |(_, at)| *at);
        let queued = self.last_received.saturating_duration_since(oldest_ping);
        let delay = self.rtt.unwrap_or_default() * RECOVERY_RTTS + queued;
        delay.saturating_sub(INCLUDED_DELAY).min(MAX_SLACK)
    }

    /// Whether the latest frame may belong to the backlog that built up while the peer was silent.
    pub(super) fn is_receiving_backlog(&self) -> bool {
        self.recovered_at
            .is_some_and(|at| self.last_received < at + self.ping_interval)
    }

    /// Postpones the next ping until the peer's next one is overdue. A ping that is needed for the
    /// RTT shares a packet with the pong.
    pub(super) fn defer_to_peer_ping(&mut self, now: Instant) {
        let is_congested = self.rtt > self.min_rtt().map(|min| min + MAX_CALM_DELAY);
        if self.next_nonce <= INITIAL_PINGS || is_congested {
            return;
        }
        self.next_ping = Some(now + self.ping_interval + self.ping_interval / 4);
        self.ping_due |= now >= self.last_ping + RTT_SAMPLE_INTERVAL;
    }

    /// Returns the RTT sample, or `None` if the nonce matches no outstanding ping.
    pub(super) fn handle_pong(&mut self, nonce: u64, now: Instant) -> Option<Duration> {
        let index = self
            .outstanding
            .iter()
            .position(|(sent, _)| *sent == nonce)?;
        let (_, at) = self.outstanding.remove(index)?;
        self.outstanding.drain(..index);
        let rtt = now.saturating_duration_since(at);

        // An outage does not make a fast path slow, and must not delay the detection of the next one.
        let spans_stall = self.recovered_at.is_some_and(|recovered| at < recovered);
        self.rtt = Some(match self.rtt {
            Some(old) => {
                let sample = if spans_stall { rtt.min(old * 4) } else { rtt };
                (old * 7 + sample) / 8
            }
            None => rtt,
        });

        if self.min_rtt.is_none_or(|(min, at)| {
            rtt <= min || now.saturating_duration_since(at) > MIN_RTT_WINDOW
        }) {
            self.min_rtt = Some((rtt, now));
        }
        Some(rtt)
    }

    /// Updates the state for `now`. Returns the new state if it changed.
    pub(super) fn handle_timeout(&mut self, now: Instant) -> Option<Liveness> {
        let next = self.next_ping?;
        if now >= next {
            self.ping_due = true;
            self.next_ping = Some(self.last_tick(now) + self.ping_interval);
        }
        let silence = self.time_since_last_frame(now).saturating_sub(self.slack());
        let liveness = match silence {
            _ if silence >= self.dead_timeout => Liveness::Dead,
            _ if silence >= self.suspect_timeout => Liveness::Suspect,
            _ => Liveness::Alive,
        };
        (std::mem::replace(&mut self.liveness, liveness) != liveness).then_some(liveness)
    }

    fn last_tick(&self, now: Instant) -> Instant {
        let Some(epoch) = self.ping_epoch else {
            return now;
        };
        let tick_ns = self.ping_tick.as_nanos().max(1);
        let late_ns = now.saturating_duration_since(epoch).as_nanos() % tick_ns;
        now - Duration::from_nanos(late_ns as u64)
    }

    pub(super) fn time_since_last_frame(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_received)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let silence = match self.liveness {
            Liveness::Alive => self.last_received + self.suspect_timeout,
            Liveness::Suspect | Liveness::Dead => self.last_received + self.dead_timeout,
        };
        self.next_ping.map(|ping| ping.min(silence + self.slack()))
    }

    /// Makes a ping due now, unless one is still unanswered.
    pub(super) fn request_ping(&mut self) {
        self.ping_due |= self.outstanding.is_empty();
    }

    /// Makes a ping due now, even if others are unanswered.
    pub(super) fn force_ping(&mut self) {
        self.ping_due = true;
    }

    pub(super) fn unanswered_pings(&self) -> usize {
        self.outstanding.len()
    }

    pub(super) fn next_nonce(&self) -> u64 {
        self.next_nonce
    }

    pub(super) fn is_ping_due(&self) -> bool {
        self.ping_due
    }

    /// Returns the nonce of the ping to send now, if one is due.
    pub(super) fn poll_ping(&mut self, now: Instant) -> Option<u64> {
        if !std::mem::take(&mut self.ping_due) {
            return None;
        }
        let nonce = self.next_nonce;
        self.next_nonce += 1;
        self.last_ping = now;
        if self.outstanding.len() == MAX_OUTSTANDING_PINGS {
            self.outstanding.pop_front();
        }
        self.outstanding.push_back((nonce, now));
        Some(nonce)
    }

    pub(super) fn liveness(&self) -> Liveness {
        self.liveness
    }

    pub(super) fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// The RTT without queueing delay. Sizing windows by the smoothed RTT would fill the very
    /// queues that inflate it.
    pub(super) fn min_rtt(&self) -> Option<Duration> {
        self.min_rtt.map(|(rtt, _)| rtt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_marks_peer_suspect_then_dead() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let mut keepalive = Keepalive::new(&Config::default(), start);
        assert_eq!(keepalive.poll_timeout(), None, "silent until started");
        keepalive.start(start);
        assert_eq!(keepalive.poll_ping(start), Some(1));
        assert_eq!(keepalive.poll_timeout(), Some(at(2)));
        assert_eq!(keepalive.handle_timeout(at(2)), None);
        assert!(keepalive.is_ping_due());
        assert_eq!(keepalive.handle_timeout(at(4)), Some(Liveness::Suspect));
        assert!(keepalive.handle_frame_received(at(5)));
        keepalive.rtt = Some(Duration::from_millis(1));
        keepalive.handle_pong(1, at(5));
        assert_eq!(keepalive.liveness(), Liveness::Alive);
        assert_eq!(keepalive.handle_timeout(at(9)), Some(Liveness::Suspect));
        assert_eq!(keepalive.handle_timeout(at(13)), Some(Liveness::Dead));
    }

    #[test]
    fn pings_move_to_the_shared_tick_and_keep_their_interval() {
        let epoch = Instant::now();
        let at = |ms: u64| epoch + Duration::from_millis(ms);
        let config = Config {
            ping_epoch: Some(epoch),
            ..Config::default()
        };

        for start_ms in [101, 130, 149] {
            let mut keepalive = Keepalive::new(&config, at(start_ms));
            keepalive.start(at(start_ms));
            for (now_ms, next_ms) in [(start_ms + 2_000, 4_100), (4_103, 6_100)] {
                keepalive.handle_frame_received(at(now_ms));
                keepalive.handle_timeout(at(now_ms));
                assert_eq!(keepalive.poll_timeout(), Some(at(next_ms)));
            }
        }
    }

    #[test]
    fn rtt_ignores_unknown_and_duplicate_pongs() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut keepalive = Keepalive::new(&Config::default(), start);
        keepalive.start(start);
        assert_eq!(
            keepalive.poll_ping(at(5)),
            Some(1),
            "the RTT is measured from the send"
        );
        assert_eq!(keepalive.handle_pong(77, at(10)), None);
        assert_eq!(
            keepalive.handle_pong(1, at(15)),
            Some(Duration::from_millis(10))
        );
        assert_eq!(keepalive.handle_pong(1, at(16)), None);
        assert_eq!(keepalive.rtt(), Some(Duration::from_millis(10)));
    }
}
