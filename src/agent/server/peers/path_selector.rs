//! Decides whether traffic to one peer takes the direct path or the gateway's relay. Performs no
//! I/O and does not read the clock.
//!
//! ```text
//!           a request stalls or fails               the relay is up and a probe fails
//!   Direct ───────────────────────────▶ suspect ────────────────────────────────────▶ Relay
//!     ▲ ▲───────── any direct response ────┘                                            │
//!     └───────── several probes pass in a row, or a response while the relay is down ───┘
//! ```
//! While the direct path is suspect, Raft's requests take both paths, so the decision can take its
//! time without causing an election.

use std::time::{Duration, Instant};

use crate::timeouts::PathTimeouts;

/// Number of consecutive probes that the direct path must pass before traffic returns to it.
const PROBES_TO_RETURN: u32 = 3;
const MAX_COUNTED_FLAPS: u32 = 5;

/// The route of traffic to a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PeerPath {
    #[default]
    Direct,
    Relay,
}

/// The state of both paths to one peer.
#[derive(Debug, Default)]
pub(super) struct PathSelector {
    path: PeerPath,
    /// The direct path has stalled or failed since its last response.
    is_suspect: bool,
    is_relay_up: bool,
    /// The peer's port has responded, and the peer has not been seen alive without it since.
    is_port_trusted: bool,
    passed_probes: u32,
    flaps: u32,
    next_probe_at: Option<Instant>,
    /// When the direct path last recovered from a stall or a fallback.
    recovered_at: Option<Instant>,
    /// When traffic last returned from the relay.
    returned_at: Option<Instant>,
    direct_rtt: Duration,
    relay_rtt: Duration,
    timeouts: PathTimeouts,
}

impl PathSelector {
    /// Returns the path that the next request takes.
    pub(super) fn active_path(&self) -> PeerPath {
        if self.is_relay_up {
            self.path
        } else {
            PeerPath::Direct
        }
    }

    /// Returns whether the relay should be connected.
    pub(super) fn wants_relay(&self, now: Instant) -> bool {
        self.is_direct_in_doubt()
            || self
                .recovered_at
                .is_some_and(|at| now < at + self.timeouts.relay_linger)
    }

    /// Returns how long to wait for a direct response before a request is also sent over the relay.
    pub(super) fn hedge_delay(&self) -> Duration {
        if self.is_direct_in_doubt() {
            Duration::ZERO
        } else {
            (self.direct_rtt * 2 + self.timeouts.stall_margin).min(self.timeouts.max_hedge_delay)
        }
    }

    /// Returns the time to add to Raft's timeouts for this peer. It is zero for a LAN peer that has
    /// died, because the relay to it never comes up.
    pub(super) fn relay_delay(&self) -> Duration {
        if self.path == PeerPath::Relay || (self.is_suspect && self.is_relay_up) {
            (self.relay_rtt * 2 + self.timeouts.relay_jitter).min(self.timeouts.max_relay_delay)
        } else {
            Duration::ZERO
        }
    }

    /// Returns whether a refused connection means that the peer's process has exited. Otherwise it
    /// may come from a firewall, or from another host with the same address.
    pub(super) fn is_refusal_an_exit(&self) -> bool {
        self.is_port_trusted
    }

    /// Returns how long to wait before probing the direct path, or `None` if no probe is needed.
    pub(super) fn time_until_probe(&self, now: Instant) -> Option<Duration> {
        let wait = self
            .next_probe_at
            .map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        (self.is_relay_up && self.is_direct_in_doubt()).then_some(wait)
    }

    /// Records that a direct request failed, or is overdue.
    pub(super) fn record_direct_stall(&mut self) {
        self.is_suspect = true;
    }

    /// Records a direct response. `rtt` is given if the request was of a kind that may be hedged.
    pub(super) fn record_direct_response(&mut self, rtt: Option<Duration>, now: Instant) {
        self.direct_rtt = rtt.map_or(self.direct_rtt, |sample| {
            track_peak(self.direct_rtt, sample)
        });
        if self.active_path() == PeerPath::Direct {
            self.use_direct(now);
        }
    }

    /// Records a probe of the direct path: its round-trip time, or `None` if it failed.
    pub(super) fn record_probe(&mut self, rtt: Option<Duration>, now: Instant) {
        if let Some(sample) = rtt {
            self.next_probe_at = Some(now + self.timeouts.probe_interval);
            self.direct_rtt = track_peak(self.direct_rtt, sample);
            self.passed_probes = self.passed_probes.saturating_add(1);
        } else {
            self.next_probe_at = Some(now + self.timeouts.failed_probe_interval);
            self.passed_probes = 0;
        }

        match (self.path, rtt) {
            (PeerPath::Direct, None) if self.is_suspect && self.is_relay_up => {
                let is_flap = self
                    .returned_at
                    .is_some_and(|at| now < at + self.timeouts.flap_window);
                self.flaps = if is_flap {
                    (self.flaps + 1).min(MAX_COUNTED_FLAPS)
                } else {
                    0
                };
                self.path = PeerPath::Relay;
            }
            (PeerPath::Direct, Some(_)) => self.use_direct(now),

            // Each flap doubles the probes that must pass, so that an unstable path is not retried
            // constantly.
            (PeerPath::Relay, Some(_)) if self.passed_probes >= PROBES_TO_RETURN << self.flaps => {
                self.use_direct(now);
            }
            (PeerPath::Direct | PeerPath::Relay, _) => {}
        }
    }

    /// Records that the relay is connected, after a handshake of one round trip.
    pub(super) fn record_relay_up(&mut self, rtt: Duration) {
        self.is_relay_up = true;
        self.relay_rtt = rtt;
    }

    pub(super) fn record_relay_down(&mut self) {
        self.is_relay_up = false;
    }

    /// Records a response over the relay. `rtt` is given if the peer did no work for the request.
    pub(super) fn record_relay_response(&mut self, rtt: Option<Duration>) {
        if let Some(sample) = rtt {
            // Rise at once and decay slowly, because sessions in the same tunnels cause bursts of
            // delay.
            self.relay_rtt = smooth(self.relay_rtt, sample).max(sample);
        }
        self.is_port_trusted &= self.path == PeerPath::Direct;
    }

    /// Records that Raft waited this long for a relayed request, with or without a response.
    /// Otherwise, a round trip that exceeds the timeouts would never be measured.
    pub(super) fn record_relay_wait(&mut self, waited: Duration) {
        self.relay_rtt = self
            .relay_rtt
            .max(waited.min(self.timeouts.max_relay_delay));
    }

    fn is_direct_in_doubt(&self) -> bool {
        self.is_suspect || self.path == PeerPath::Relay
    }

    fn use_direct(&mut self, now: Instant) {
        if self.is_direct_in_doubt() {
            self.recovered_at = Some(now);
        }
        if self.path == PeerPath::Relay {
            self.returned_at = Some(now);
        }
        self.path = PeerPath::Direct;
        self.is_suspect = false;
        self.is_port_trusted = true;
    }
}

/// Follows the recent maximum, so that an overloaded host or a slow disk does not get hedged
/// requests on top.
fn track_peak(estimate: Duration, sample: Duration) -> Duration {
    ((estimate * 15 + sample) / 16).max(sample)
}

/// The smoothed round-trip time of RFC 6298, section 2.
fn smooth(estimate: Duration, sample: Duration) -> Duration {
    (estimate * 7 + sample) / 8
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: PathTimeouts = PathTimeouts::DEFAULT;
    const RTT: Duration = Duration::from_millis(100);

    /// Applies one event per second: a direct response (`d`) or stall (`s`), a probe that passes
    /// (`+`) or fails (`-`), and the relay coming up (`u`), responding (`r`) or going down (`x`).
    /// Also returns one letter for the active path after each event.
    fn run_script(script: &str) -> (PathSelector, String, Instant) {
        let mut selector = PathSelector::default();
        let mut paths = String::new();
        let mut now = Instant::now();
        for event in script.chars() {
            now += Duration::from_secs(1);
            match event {
                'd' => selector.record_direct_response(None, now),
                's' => selector.record_direct_stall(),
                '+' => selector.record_probe(Some(Duration::ZERO), now),
                '-' => selector.record_probe(None, now),
                'u' => selector.record_relay_up(RTT),
                'r' => selector.record_relay_response(Some(RTT)),
                _ => selector.record_relay_down(),
            }
            paths.push(if selector.active_path() == PeerPath::Direct {
                'D'
            } else {
                'R'
            });
        }
        (selector, paths, now)
    }

    #[test]
    fn path_follows_probes_without_flapping() {
        let table = [
            ("dsu-r+++", "DDDRRRRD", "falls back and returns"),
            ("dsur+", "DDDDD", "one stall is not a failure"),
            ("dsud-", "DDDDD", "a response outweighs an older probe"),
            ("su-++-++-", "DDRRRRRRR", "an unreliable path stays unused"),
            ("su-d", "DDRR", "a late response does not end the fallback"),
            ("su-xdu", "DDRDDD", "any working path beats none"),
            ("su-xu", "DDRDR", "the fallback outlasts a reconnect"),
            (
                "su-+++s-++++++",
                "DDRRRDDRRRRRRD",
                "a flap doubles the probes",
            ),
        ];
        for (script, expected, case) in table {
            assert_eq!(run_script(script).1, expected, "{case}");
        }
    }

    #[test]
    fn refusal_means_exit_only_while_the_port_is_known_to_work() {
        let table = [
            ("", false),
            ("ds", true),
            ("su-r", false),
            ("dsu-r", false),
            ("dsu-rx", false),
        ];
        for (script, expected) in table
            .into_iter()
            .chain([("dsur+", true), ("dsu-r+++", true)])
        {
            assert_eq!(
                run_script(script).0.is_refusal_an_exit(),
                expected,
                "{script}"
            );
        }
    }

    #[test]
    fn timeouts_grow_only_while_the_relay_is_in_use() {
        let relayed = RTT * 2 + TIMEOUTS.relay_jitter;
        let table = [
            ("ds", Duration::ZERO),
            ("dsu", relayed),
            ("dsu-x", relayed),
            ("dsud", Duration::ZERO),
        ];
        for (script, expected) in table {
            assert_eq!(run_script(script).0.relay_delay(), expected, "{script}");
        }
    }

    #[test]
    fn relay_delay_rises_at_once_and_decays_slowly() {
        let (mut selector, ..) = run_script("su-");
        selector.record_relay_wait(RTT * 4);
        assert_eq!(selector.relay_delay(), RTT * 8 + TIMEOUTS.relay_jitter);
        selector.record_relay_response(Some(RTT));
        assert!(selector.relay_delay() > RTT * 7);
        (0..50).for_each(|_| selector.record_relay_response(Some(RTT)));
        assert!(selector.relay_delay() < RTT * 4);
        selector.record_relay_response(Some(RTT * 100));
        assert_eq!(selector.relay_delay(), TIMEOUTS.max_relay_delay);
    }

    #[test]
    fn healthy_direct_path_needs_no_relay_and_no_probes() {
        let (selector, _, now) = run_script("dd");
        assert!(!selector.wants_relay(now) && selector.hedge_delay() == TIMEOUTS.stall_margin);
        let (selector, _, now) = run_script("dsud");
        assert!(selector.wants_relay(now) && !selector.wants_relay(now + TIMEOUTS.relay_linger));
        assert_eq!(selector.time_until_probe(now), None);
        let (selector, _, now) = run_script("dsu");
        assert_eq!(selector.time_until_probe(now), Some(Duration::ZERO));
    }
}
