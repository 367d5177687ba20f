//! Derives a target's health from consecutive check results, with hysteresis.
//!
//! One failure makes a target suspect, three in a row make it down, and two passes in a row make it
//! up again. A target with alternating results therefore stays suspect. Each time a target fails
//! soon after recovering, the number of passes that it needs doubles, until it has passed
//! [`STABLE_THRESHOLD`] checks in a row.

use crate::group::state::HealthState;

/// The number of consecutive failures after which a target is down.
pub const UNHEALTHY_THRESHOLD: u32 = 3;
/// The number of consecutive passes after which a target is up again.
pub const HEALTHY_THRESHOLD: u32 = 2;

/// The most consecutive passed checks that a flapping target can need before it is up again.
pub const MAX_HEALTHY_THRESHOLD: u32 = 16;
/// The number of consecutive passes after which a target no longer counts as flapping.
pub const STABLE_THRESHOLD: u32 = 20;

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckResult {
    Pass,
    Fail,
    /// A failure that a retry cannot fix, such as a policy denial. The target is down immediately.
    PermanentFail,
}

/// Tracks the health of one target, which starts as up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthTracker {
    status: HealthState,
    consecutive_failures: u32,
    consecutive_passes: u32,
    /// The number of consecutive passes currently needed to be up again.
    healthy_threshold: u32,
    /// The target has recovered, but has not yet been stable for long.
    recently_recovered: bool,
}

impl Default for HealthTracker {
    fn default() -> Self {
        Self::from_status(HealthState::Up)
    }
}

impl HealthTracker {
    /// Starts from a known status, so that restarting the tracker does not change it.
    pub const fn from_status(status: HealthState) -> Self {
        Self {
            status,
            consecutive_failures: 0,
            consecutive_passes: 0,
            healthy_threshold: HEALTHY_THRESHOLD,
            recently_recovered: false,
        }
    }

    /// Records a check result. Returns the new status if it changed.
    pub fn record_check(&mut self, result: CheckResult) -> Option<HealthState> {
        match result {
            CheckResult::Pass => {
                self.consecutive_failures = 0;
                self.consecutive_passes = self.consecutive_passes.saturating_add(1);
            }
            CheckResult::Fail | CheckResult::PermanentFail => {
                self.consecutive_passes = 0;
                self.consecutive_failures = self.consecutive_failures.saturating_add(1);
            }
        }

        let next = match (result, self.status) {
            (CheckResult::PermanentFail, _) => HealthState::Down,
            (CheckResult::Fail, _) if self.consecutive_failures >= UNHEALTHY_THRESHOLD => {
                HealthState::Down
            }
            (CheckResult::Fail, HealthState::Up) => HealthState::Suspect,
            (CheckResult::Pass, _) if self.consecutive_passes >= self.healthy_threshold => {
                HealthState::Up
            }
            (_, unchanged) => unchanged,
        };

        let before = std::mem::replace(&mut self.status, next);
        match (before, next) {
            (HealthState::Up, HealthState::Up) if self.consecutive_passes >= STABLE_THRESHOLD => {
                self.healthy_threshold = HEALTHY_THRESHOLD;
                self.recently_recovered = false;
            }
            (HealthState::Up, HealthState::Suspect | HealthState::Down)
                if self.recently_recovered =>
            {
                self.healthy_threshold = (self.healthy_threshold * 2).min(MAX_HEALTHY_THRESHOLD);
            }
            (HealthState::Suspect | HealthState::Down, HealthState::Up) => {
                self.recently_recovered = true
            }
            _ => {}
        }

        (before != next).then_some(next)
    }

    pub const fn status(&self) -> HealthState {
        self.status
    }

    /// Whether the next check could change the status, in which case it should run early.
    pub const fn may_change_on_next_check(&self) -> bool {
        matches!(self.status, HealthState::Suspect)
            || matches!(self.status, HealthState::Down) && self.consecutive_passes > 0
    }
}

#[cfg(test)]
mod tests {
    use CheckResult::{Fail, Pass, PermanentFail};
    use proptest::prelude::*;

    use super::*;

    fn status_after(results: &[CheckResult]) -> HealthState {
        let mut tracker = HealthTracker::default();
        results
            .iter()
            .for_each(|result| _ = tracker.record_check(*result));
        tracker.status()
    }

    #[test]
    fn down_after_three_failures_and_up_after_two_passes() {
        assert_eq!(status_after(&[]), HealthState::Up);
        assert_eq!(status_after(&[Fail]), HealthState::Suspect);
        assert_eq!(status_after(&[Fail, Fail]), HealthState::Suspect);
        assert_eq!(status_after(&[Fail, Fail, Fail]), HealthState::Down);
        assert_eq!(status_after(&[Fail, Fail, Fail, Pass]), HealthState::Down);
        assert_eq!(
            status_after(&[Fail, Fail, Fail, Pass, Pass]),
            HealthState::Up
        );
        assert_eq!(status_after(&[Fail, Pass]), HealthState::Suspect);
        assert_eq!(status_after(&[Fail, Pass, Pass]), HealthState::Up);
    }

    #[test]
    fn permanent_failure_is_down_immediately() {
        assert_eq!(status_after(&[PermanentFail]), HealthState::Down);
        assert_eq!(
            status_after(&[Pass, PermanentFail, Pass]),
            HealthState::Down
        );
    }

    #[test]
    fn only_status_changes_are_returned() {
        let mut tracker = HealthTracker::default();
        let changes: Vec<_> = [Pass, Fail, Fail, Fail, Fail, Pass, Pass]
            .map(|result| tracker.record_check(result))
            .into();
        let suspect = Some(HealthState::Suspect);
        let down = Some(HealthState::Down);
        let up = Some(HealthState::Up);
        assert_eq!(changes, [None, suspect, None, down, None, None, up]);
    }

    #[test]
    fn restored_status_holds_until_the_threshold() {
        let mut tracker = HealthTracker::from_status(HealthState::Down);
        assert_eq!(tracker.record_check(Pass), None);
        assert!(tracker.may_change_on_next_check());
        assert_eq!(tracker.record_check(Pass), Some(HealthState::Up));
        assert!(!tracker.may_change_on_next_check());
    }

    #[test]
    fn bursty_failures_settle_as_down() {
        let mut tracker = HealthTracker::default();
        let changes = (0..1_000).map(|round| [Fail, Fail, Fail, Pass, Pass, Pass, Pass][round % 7]);
        let changes = changes
            .filter(|result| tracker.record_check(*result).is_some())
            .count();
        assert!(changes <= 9, "{changes} changes");
        assert_eq!(tracker.status(), HealthState::Down);
        let until_up = (1..)
            .find(|_| tracker.record_check(Pass) == Some(HealthState::Up))
            .unwrap();
        assert!(until_up <= MAX_HEALTHY_THRESHOLD, "{until_up}");
        (0..STABLE_THRESHOLD).for_each(|_| _ = tracker.record_check(Pass));
        let again: Vec<_> = [Fail, Fail, Fail, Pass, Pass]
            .map(|result| tracker.record_check(result))
            .into();
        assert_eq!(
            again[4],
            Some(HealthState::Up),
            "calm for long enough, it is trusted as before"
        );
    }

    proptest! {
        #[test]
        fn alternating_results_never_flap(rounds in 1_usize..50) {
            let mut tracker = HealthTracker::default();
            tracker.record_check(Fail);
            for _ in 0..rounds {
                prop_assert_eq!(tracker.record_check(Pass), None);
                prop_assert_eq!(tracker.record_check(Fail), None);
            }
            prop_assert_eq!(tracker.status(), HealthState::Suspect);
        }
    }

    #[test]
    fn each_relapse_doubles_the_passes_that_a_target_needs() {
        let mut tracker = HealthTracker::default();
        for needed in [2, 4, 8, 16, 16] {
            tracker.record_check(PermanentFail);
            assert!(!tracker.may_change_on_next_check());

            let passes = (1..100).find(|_| tracker.record_check(Pass).is_some());
            assert_eq!(passes, Some(needed));
        }
    }
}
