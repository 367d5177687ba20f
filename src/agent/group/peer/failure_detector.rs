//! A failure detector that derives a peer's health from its responses to pings.
//!
//! ```text
//!            3 misses in a row              4 s without a response
//!   Up ───────────────────────▶ Suspect ─────────────────────────────▶ Down
//!    ▲                             │                                     │
//!    └─── 2 responses in a row ────┴─────────────────────────────────────┘
//! ```
//! Recovery takes two responses in a row, so a peer that answers every other ping does not flap.

use std::time::Duration;

use tokio::time::Instant;

use warren_core::group::state::HealthState;

/// Consecutive missed pings after which a peer is suspect.
pub(crate) const MISSES_TO_SUSPECT: u32 = 3;
/// Time without a response after which a suspect peer is down.
pub(crate) const DOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// Consecutive responses after which a peer is up again.
pub(crate) const RESPONSES_TO_RECOVER: u32 = 2;

/// The health of one peer, as this member observes it.
#[derive(Debug, Clone)]
pub(crate) struct FailureDetector {
    health: HealthState,
    /// Time of the last response. Initially the time when monitoring began, which gives a new
    /// member time to start.
    silent_since: Instant,
    misses: u32,
    responses: u32,
}

impl FailureDetector {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            health: HealthState::Up,
            silent_since: now,
            misses: 0,
            responses: 0,
        }
    }

    pub(crate) fn health(&self) -> HealthState {
        self.health
    }

    pub(crate) fn record_response(&mut self, now: Instant) {
        self.silent_since = now;
        self.misses = 0;
        self.responses = self.responses.saturating_add(1);
        if self.responses >= RESPONSES_TO_RECOVER {
            self.health = HealthState::Up;
        }
    }

    /// Records that the peer was not pinged until `now`, so that its silence does not count.
    pub(crate) fn record_pause(&mut self, now: Instant) {
        self.silent_since = now;
    }

    pub(crate) fn record_miss(&mut self, now: Instant) {
        self.responses = 0;
        self.misses = self.misses.saturating_add(1);
        if self.misses >= MISSES_TO_SUSPECT {
            let silent = now.duration_since(self.silent_since);
            let observed = if silent >= DOWN_TIMEOUT {
                HealthState::Down
            } else {
                HealthState::Suspect
            };
            self.health = self.health.max(observed);
        }
    }

    /// Returns whether the peer is responsive enough to count toward quorum.
    pub(crate) fn is_responsive(&self) -> bool {
        self.health == HealthState::Up && self.misses < 2
    }
}

/// Returns a member's health and the reason for it. `own` is the health that the leader observes,
/// and `reachable_from` is the number of other peers that can reach the member. A member that any
/// peer can reach is never marked down.
pub(crate) fn combine_with_peer_reports(
    own: HealthState,
    reachable_from: usize,
) -> (HealthState, &'static str) {
    match (own, reachable_from) {
        (HealthState::Up, _) => (HealthState::Up, "responding to peers"),
        (HealthState::Suspect, _) => (HealthState::Suspect, "not responding to the leader"),
        (HealthState::Down, 0) => (HealthState::Down, "unreachable from all peers"),
        (HealthState::Down, _) => (
            HealthState::Suspect,
            "unreachable from the leader, but reachable from another peer",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(500);

    /// Feeds in responses (`+`) and misses (`-`) half a second apart, and returns one letter for
    /// the health after each.
    fn run_script(script: &str) -> String {
        let mut now = Instant::now();
        let mut detector = FailureDetector::new(now);
        let states = script.chars().map(|outcome| {
            now += STEP;
            if outcome == '+' {
                detector.record_response(now)
            } else {
                detector.record_miss(now)
            }
            match detector.health() {
                HealthState::Up => 'U',
                HealthState::Suspect => 's',
                HealthState::Down => 'D',
            }
        });
        states.collect()
    }

    #[test]
    fn peer_goes_suspect_then_down_and_recovers_after_two_responses() {
        assert_eq!(run_script("++--------++"), "UUUUsssssDDU");
        assert_eq!(run_script("+---++"), "UUUssU");
    }

    #[test]
    fn alternating_responses_do_not_flap() {
        assert_eq!(run_script("+-+-+-+-+-"), "UUUUUUUUUU");
        let after_down = run_script("----------+-+-+-+-");
        assert!(after_down.ends_with("DDDDDDDD"), "{after_down}");
    }

    #[test]
    fn new_peer_gets_startup_grace_period() {
        assert_eq!(run_script("-------"), "UUsssss");
        assert_eq!(run_script("--------"), "UUsssssD");
    }

    #[test]
    fn peer_reachable_by_others_is_only_suspect() {
        assert_eq!(
            combine_with_peer_reports(HealthState::Down, 0).0,
            HealthState::Down
        );
        assert_eq!(
            combine_with_peer_reports(HealthState::Down, 1).0,
            HealthState::Suspect
        );
        assert_eq!(
            combine_with_peer_reports(HealthState::Up, 0).0,
            HealthState::Up
        );
    }

    #[test]
    fn two_missed_pings_exclude_peer_from_quorum() {
        let now = Instant::now();
        let mut detector = FailureDetector::new(now);
        detector.record_miss(now);
        assert!(detector.is_responsive());
        detector.record_miss(now);
        assert!(!detector.is_responsive());
    }
}
