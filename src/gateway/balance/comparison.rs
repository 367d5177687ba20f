//! Decides whether a member's failures are its own, by a randomized comparison with its peers.
//!
//! A run of failures proves nothing: a caller may be sending bad requests, or the target may be
//! down for everyone. While a member is suspected, chance therefore decides whether a session goes
//! to it (a probe) or to another member (a control). If the member is not the cause, the outcomes
//! are independent of that draw, whatever the callers and the target do.
//!
//! Each outcome multiplies a likelihood ratio whose expected factor is then 1. By Ville's
//! inequality, the ratio ever reaches 2^n with a probability of at most 2^-n.

use std::{
    fmt,
    time::{Duration, Instant},
};

use warren_core::id::AgentId;

use super::PathFault;

/// The base 2 logarithm of the likelihood ratio at which the suspect is an outlier.
const OUTLIER_BITS: f64 = 20.0;
/// The same for a suspect that does not answer. Each probe then costs a caller its whole timeout.
const UNRESPONSIVE_OUTLIER_BITS: f64 = 13.0;
/// The logarithm below which the suspect is cleared.
const CLEARED_BITS: f64 = -1.0;
const MIN_FAILED_PROBES: u32 = 2;
const MIN_SERVED_CONTROLS: u32 = 3;
/// The probability that a session is a probe.
const PROBE_SHARE: f64 = 0.25;
/// The mean time between the probes of a suspect that does not answer.
const UNRESPONSIVE_PROBE_INTERVAL: Duration = Duration::from_secs(8);
/// The assumed chance that a faulty member serves a session, relative to that of a healthy one.
const FAULTY_SUCCESS_RATE: f64 = 0.2;
/// A comparison ends if no outcome arrives for this long.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(600);

/// A session's part in a comparison. Pass it back with the session's outcome.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Assignment {
    /// Identifies the comparison.
    started: Instant,
    pub(super) is_probe: bool,
    /// The probability with which the session became a probe.
    probe_share: f64,
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ComparisonResult {
    Undecided,
    Cleared,
    Outlier(OutlierEvidence),
}

/// The comparison of one suspect with its peers, for one resource.
#[derive(Debug)]
pub(super) struct Comparison {
    pub(super) suspect: AgentId,
    /// The suspect's sessions include those that raised the suspicion.
    evidence: OutlierEvidence,
    /// Whether probes are rare, because the suspect does not answer.
    pub(super) is_unresponsive: bool,
    /// The share of sessions that failed before the suspicion.
    failure_rate: f64,
    bits: f64,
    failed_probes: u32,
    started: Instant,
    last_assignment: Instant,
    last_outcome: Instant,
}

impl Comparison {
    /// Starts a comparison after `failures` consecutive failures, of which the last was `fault`.
    pub(super) fn new(
        suspect: AgentId,
        fault: PathFault,
        failures: u32,
        failure_rate: f64,
        now: Instant,
    ) -> Self {
        Self {
            suspect,
            evidence: OutlierEvidence {
                fault,
                failed: failures,
                sessions: failures,
                peers_served: 0,
                peers_sessions: 0,
            },
            is_unresponsive: fault == PathFault::Timeout,
            failure_rate,
            bits: 0.0,
            failed_probes: 0,
            started: now,
            last_assignment: now,
            last_outcome: now,
        }
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_outcome) > OUTCOME_TIMEOUT
    }

    /// Decides whether a session is a probe. `draw` is uniform in `[0, 1)`. If the session
    /// `is_pinned` to the suspect by its policy, probes are never rare, so that a false suspicion
    /// moves few sessions.
    pub(super) fn assign(&mut self, is_pinned: bool, draw: f64, now: Instant) -> Assignment {
        let gap = now.saturating_duration_since(self.last_assignment);
        self.last_assignment = now;
        let mut probe_share = PROBE_SHARE;
        if self.is_unresponsive && !is_pinned {
            // Scaling by the gap keeps the number of callers that wait for a timeout from growing
            // with the traffic.
            probe_share = gap
                .div_duration_f64(UNRESPONSIVE_PROBE_INTERVAL)
                .min(PROBE_SHARE);
        }
        Assignment {
            started: self.started,
            is_probe: draw < probe_share,
            probe_share,
        }
    }

    /// Records the outcome of an assigned session: its fault, or `None` if it was served.
    pub(super) fn record(
        &mut self,
        assignment: Assignment,
        fault: Option<PathFault>,
        now: Instant,
    ) -> ComparisonResult {
        // The session belongs to an earlier comparison, perhaps of another suspect.
        if assignment.started != self.started {
            return ComparisonResult::Undecided;
        }

        self.last_outcome = now;
        self.bits += self.likelihood_ratio(assignment, fault.is_some()).log2();
        match (assignment.is_probe, fault) {
            (true, Some(fault)) => {
                self.failed_probes += 1;
                self.evidence.fault = fault;
                self.evidence.failed += 1;
            }
            // A served first probe ends the run of failures. Stopping early cannot cause a false
            // ejection, and moves fewer sessions.
            (true, None) if self.failed_probes == 0 => return ComparisonResult::Cleared,
            (false, None) => self.evidence.peers_served += 1,
            (true, None) | (false, Some(_)) => {}
        }
        self.evidence.sessions += u32::from(assignment.is_probe);
        self.evidence.peers_sessions += u32::from(!assignment.is_probe);

        let needed_bits = if self.is_unresponsive {
            UNRESPONSIVE_OUTLIER_BITS
        } else {
            OUTLIER_BITS
        };
        // One side alone could reach the threshold: failed probes while the target is down for
        // everyone, or served controls while no probe has finished.
        let has_both_sides = self.failed_probes >= MIN_FAILED_PROBES
            && self.evidence.peers_served >= MIN_SERVED_CONTROLS;
        if self.bits < CLEARED_BITS {
            ComparisonResult::Cleared
        } else if self.bits >= needed_bits && has_both_sides {
            ComparisonResult::Outlier(self.evidence)
        } else {
            ComparisonResult::Undecided
        }
    }

    /// How much likelier the session's draw is, given its outcome, if the suspect is faulty than if
    /// it is not.
    fn likelihood_ratio(&self, assignment: Assignment, has_failed: bool) -> f64 {
        let (probe_rate, control_rate) = if has_failed {
            (1.0, self.failure_rate)
        } else {
            (FAULTY_SUCCESS_RATE, 1.0)
        };
        let share = assignment.probe_share;
        let overall_rate = share * probe_rate + (1.0 - share) * control_rate;
        if assignment.is_probe {
            probe_rate / overall_rate
        } else {
            control_rate / overall_rate
        }
    }
}

/// Why a member was ejected for a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutlierEvidence {
    /// How the latest session failed.
    pub fault: PathFault,
    /// How many of the member's recent sessions failed.
    pub failed: u32,
    pub sessions: u32,
    /// How many of the sessions that went to other members instead were served.
    pub peers_served: u32,
    pub peers_sessions: u32,
}

impl fmt::Display for OutlierEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            fault,
            failed,
            sessions,
            peers_served,
            peers_sessions,
        } = self;
        let what = fault.describe();
        write!(
            f,
            "{failed} of {sessions} sessions {what}, while other agents served {peers_served} of {peers_sessions}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ComparisonResult::{Cleared, Outlier, Undecided};

    const PROBE: f64 = 0.0;
    const CONTROL: f64 = 0.9;
    const RESET: Option<PathFault> = Some(PathFault::Reset);

    /// Returns the comparison of a member that has failed three times, where 5% of all sessions do.
    fn comparison(fault: PathFault) -> Comparison {
        Comparison::new(AgentId::from_random(1), fault, 3, 0.05, Instant::now())
    }

    /// Runs `count` equal sessions, of which only the last may decide the comparison.
    #[track_caller]
    fn run(
        comparison: &mut Comparison,
        count: u32,
        draw: f64,
        fault: Option<PathFault>,
    ) -> ComparisonResult {
        let now = comparison.started;
        let mut result = Undecided;
        for _ in 0..count {
            assert_eq!(result, Undecided);
            let assignment = comparison.assign(true, draw, now);
            result = comparison.record(assignment, fault, now);
        }
        result
    }

    /// The guarantee in the module's documentation rests on this.
    #[test]
    fn expected_ratio_is_one_if_outcomes_do_not_depend_on_the_draw() {
        let mut comparison = comparison(PathFault::Reset);
        let now = comparison.started;
        let probe = comparison.assign(false, PROBE, now);
        let control = comparison.assign(false, CONTROL, now);

        for has_failed in [false, true] {
            let expected = PROBE_SHARE * comparison.likelihood_ratio(probe, has_failed)
                + (1.0 - PROBE_SHARE) * comparison.likelihood_ratio(control, has_failed);
            assert!((expected - 1.0).abs() < 1e-9, "{expected}");
        }
    }

    #[test]
    fn failed_probes_and_served_controls_make_an_outlier() {
        // A served control is worth 0.32 bits, and a failed probe 1.8.
        let mut comparison = comparison(PathFault::Refused);
        assert_eq!(run(&mut comparison, 3, CONTROL, None), Undecided);
        let Outlier(evidence) = run(&mut comparison, 11, PROBE, RESET) else {
            panic!("{comparison:?}");
        };

        assert_eq!(
            evidence.to_string(),
            "14 of 14 sessions were reset before a response, while other agents served 3 of 3"
        );
    }

    #[test]
    fn unresponsive_suspect_takes_fewer_probes() {
        let mut comparison = comparison(PathFault::Timeout);
        run(&mut comparison, 3, CONTROL, None);
        assert!(matches!(run(&mut comparison, 7, PROBE, RESET), Outlier(_)));
    }

    #[test]
    fn one_side_alone_proves_nothing() {
        let mut target_is_down = comparison(PathFault::Reset);
        assert_eq!(run(&mut target_is_down, 100, PROBE, RESET), Undecided);
        assert!(matches!(
            run(&mut target_is_down, 3, CONTROL, None),
            Outlier(_)
        ));

        let mut probes_are_pending = comparison(PathFault::Reset);
        assert_eq!(run(&mut probes_are_pending, 100, CONTROL, None), Undecided);
        assert!(matches!(
            run(&mut probes_are_pending, 2, PROBE, RESET),
            Outlier(_)
        ));
    }

    #[test]
    fn served_probe_clears_the_suspect_at_once_only_if_it_is_the_first() {
        let mut recovered = comparison(PathFault::Reset);
        run(&mut recovered, 20, CONTROL, None);
        assert_eq!(run(&mut recovered, 1, PROBE, None), Cleared);

        let mut intermittent = comparison(PathFault::Reset);
        run(&mut intermittent, 1, PROBE, RESET);
        assert_eq!(run(&mut intermittent, 2, PROBE, None), Cleared);
    }

    #[test]
    fn failed_control_clears_the_suspect() {
        assert_eq!(
            run(&mut comparison(PathFault::Reset), 1, CONTROL, RESET),
            Cleared
        );
    }

    #[test]
    fn probes_are_rare_only_for_an_unresponsive_suspect_without_pinned_sessions() {
        for (fault, is_pinned, share) in [
            (PathFault::Reset, false, PROBE_SHARE),
            (PathFault::Timeout, true, PROBE_SHARE),
            (PathFault::Timeout, false, 0.125),
        ] {
            for (draw, is_probe) in [(share - 0.001, true), (share, false)] {
                let mut comparison = comparison(fault);
                let now = comparison.started + Duration::from_secs(1);
                let assignment = comparison.assign(is_pinned, draw, now);
                assert_eq!(
                    assignment.is_probe, is_probe,
                    "{fault:?} {is_pinned} {draw}"
                );
            }
        }
    }

    #[test]
    fn comparison_expires_without_outcomes() {
        let comparison = comparison(PathFault::Reset);
        let deadline = comparison.started + OUTCOME_TIMEOUT;
        assert!(!comparison.is_expired(deadline));
        assert!(comparison.is_expired(deadline + Duration::from_millis(1)));
    }
}
