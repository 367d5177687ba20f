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

use warren_core::state::Verdict;

/// Consecutive missed pings after which a peer is suspect.
pub(crate) const MISSES_TO_SUSPECT: u32 = 3;
/// Time without a response after which a suspect peer is down.
pub(crate) const SILENCE_TO_DOWN: Duration = Duration::from_secs(4);
/// Consecutive responses after which a peer is up again.
pub(crate) const ANSWERS_TO_RETURN: u32 = 2;

/// The health of one peer, as this member observes it.
#[derive(Debug, Clone)]
pub(crate) struct Judge {
    verdict: Verdict,
    /// Time of the last response. Initially the time when monitoring began, which gives a new member time to
    /// start.
    silent_since: Instant,
    misses: u32,
    answers: u32,
}

impl Judge {
    pub(crate) fn new(now: Instant) -> Self {
        Self { verdict: Verdict::Up, silent_since: now, misses: 0, answers: 0 }
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.verdict
    }

    pub(crate) fn answered(&mut self, now: Instant) {
        self.silent_since = now;
        self.misses = 0;
        self.answers = self.answers.saturating_add(1);
        if self.answers >= ANSWERS_TO_RETURN {
            self.verdict = Verdict::Up;
        }
    }

    pub(crate) fn missed(&mut self, now: Instant) {
        self.answers = 0;
        self.misses = self.misses.saturating_add(1);
        if self.misses >= MISSES_TO_SUSPECT {
            let silent = now.duration_since(self.silent_since);
            let judged = if silent >= SILENCE_TO_DOWN { Verdict::Down } else { Verdict::Suspect };
            self.verdict = self.verdict.max(judged);
        }
    }

    /// Returns whether the peer is responsive enough to count toward quorum.
    pub(crate) fn in_touch(&self) -> bool {
        self.verdict == Verdict::Up && self.misses < 2
    }
}

/// Combines the leader's `own` observation of a member with the number of other peers that can reach it. One
/// such peer proves that the member is alive, and that only its link to the leader is broken.
pub(crate) fn weigh(own: Verdict, witnesses: usize) -> (Verdict, &'static str) {
    match (own, witnesses) {
        (Verdict::Up, _) => (Verdict::Up, "responding to peers"),
        (Verdict::Suspect, _) => (Verdict::Suspect, "not responding to the leader"),
        (Verdict::Down, 0) => (Verdict::Down, "unreachable from all peers"),
        (Verdict::Down, _) => {
            (Verdict::Suspect, "unreachable from the leader, but reachable from another peer")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(500);

    /// Feeds in responses (`+`) and misses (`-`) half a second apart, and returns one letter for the health
    /// after each.
    fn play(script: &str) -> String {
        let mut now = Instant::now();
        let mut judge = Judge::new(now);
        let verdicts = script.chars().map(|outcome| {
            now += STEP;
            if outcome == '+' {
                judge.answered(now)
            } else {
                judge.missed(now)
            }
            match judge.verdict() {
                Verdict::Up => 'U',
                Verdict::Suspect => 's',
                Verdict::Down => 'D',
            }
        });
        verdicts.collect()
    }

    #[test]
    fn silence_makes_suspect_then_down_and_two_answers_return() {
        assert_eq!(play("++--------++"), "UUUUsssssDDU");
        assert_eq!(play("+---++"), "UUUssU");
    }

    #[test]
    fn alternating_evidence_does_not_flap() {
        assert_eq!(play("+-+-+-+-+-"), "UUUUUUUUUU");
        let after_down = play("----------+-+-+-+-");
        assert!(after_down.ends_with("DDDDDDDD"), "{after_down}");
    }

    #[test]
    fn a_newcomer_has_time_to_start() {
        assert_eq!(play("-------"), "UUsssss");
        assert_eq!(play("--------"), "UUsssssD");
    }

    #[test]
    fn a_witness_turns_down_into_suspect() {
        assert_eq!(weigh(Verdict::Down, 0).0, Verdict::Down);
        assert_eq!(weigh(Verdict::Down, 1).0, Verdict::Suspect);
        assert_eq!(weigh(Verdict::Up, 0).0, Verdict::Up);
    }

    #[test]
    fn a_member_that_missed_twice_is_not_counted_for_a_quorum() {
        let now = Instant::now();
        let mut judge = Judge::new(now);
        judge.missed(now);
        assert!(judge.in_touch());
        judge.missed(now);
        assert!(!judge.in_touch());
    }
}
